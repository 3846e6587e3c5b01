"""The workers' link between two PCs of a home, and a firewall that lets only the nodes' port through."""

import subprocess
import sys

from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.home.test_up_running import ASK
from tests.faults.nat.programs import SECONDS, wait_until

# ruff: noqa: F811


def output_of(machine, *command):
    return machine.start(*command, stdout=subprocess.PIPE).communicate(timeout=SECONDS)[0]


def sockets_on_the_links_port(machines, state):
    found = (output_of(machine, "ss", "-Htn", "state", state, "sport", "=", ":4110") for machine in machines)
    return [line.split()[2] for output in found for line in output.splitlines()]


def test_a_blocked_port_is_named_and_costs_no_answer_and_one_open_direction_links_the_workers(lan):
    machines = desk, laptop = lan.machine("desk"), lan.machine("laptop")
    for machine in machines:
        machine.host.filter("oifname wan tcp dport 4110 drop")
    first = desk.up(MODEL)
    laptop.up(*first.invitations[1])
    first.wait_for("^ready: ")
    assert output_of(desk, sys.executable, "-c", ASK) == "24\n"

    advice = f"nothing answers at {laptop.host.ip}:4110; allow TCP port 4110 in that machine's firewall"
    wait_until(lambda: advice in laptop.dsd("status").stdout)
    doctor = laptop.dsd("doctor")
    assert (advice in " ".join(doctor.stdout.split()), doctor.returncode) == (True, 0), doctor.stdout

    desk.host.run("nft", "flush ruleset")

    def is_linked_after_a_request():
        assert output_of(desk, sys.executable, "-c", ASK) == "24\n"
        return sockets_on_the_links_port(machines, "established") == [f"{laptop.host.ip}:4110"]

    wait_until(is_linked_after_a_request)
    wait_until(lambda: not sockets_on_the_links_port(machines, "listening"))
    wait_until(lambda: "4110" not in laptop.dsd("status").stdout)
