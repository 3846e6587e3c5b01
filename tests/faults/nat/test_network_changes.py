"""Requests through relayed nodes, while a NAT forgets connections and a laptop sleeps or moves."""

import signal
import time

import pytest

from dsd_core.network.punching.puncher import STEP_SECONDS
from tests.faults.nat.network import NAT_TIMEOUT_SECONDS
from tests.faults.nat.programs import wait_until
from tests.faults.nat.relayed_swarm import MAX_STALL_SECONDS, assert_survives, start_swarm


@pytest.mark.waits
def test_idle_connections_outlast_the_nat_timeout(internet, programs):
    swarm = start_swarm(internet, programs, relays=1)
    expected = swarm.client.complete(16)["tokens"]

    def connections():
        listed = swarm.client.host.run("ss", "--no-header", "--tcp", "--numeric", "state", "established")
        return {tuple(line.split()[2:]) for line in listed.splitlines()}

    # A request also tries to punch holes. Through these NATs that fails after at most two steps, and its connections end.
    before = connections()
    time.sleep(2 * STEP_SECONDS + 1)
    before &= connections()
    time.sleep(1.5 * NAT_TIMEOUT_SECONDS)
    result = swarm.client.complete(16)
    assert (result["tokens"], result["reroutes"]) == (expected, 0)
    assert len(before) > len(swarm.nodes)
    wait_until(lambda: connections() == before)
    assert not any("looking for another relay" in node.log for node in swarm.nodes)


def test_a_request_survives_a_laptops_sleep(internet, programs):
    swarm = start_swarm(internet, programs)
    laptop = swarm.nodes[1]

    def sleep():
        laptop.host.filter("drop")
        laptop.process.send_signal(signal.SIGSTOP)
        time.sleep(NAT_TIMEOUT_SECONDS + 2)
        laptop.host.run("nft", "delete table inet faults")
        laptop.process.send_signal(signal.SIGCONT)

    assert_survives(swarm, sleep)
    assert "the network has changed" in laptop.log


def test_a_request_follows_a_laptop_into_another_network(internet, programs):
    swarm = start_swarm(internet, programs)
    laptop, cafe = swarm.nodes[1], internet.home()
    cafe.host()  # The laptop gets another address than it had at home.

    def move():
        laptop.host.configure("link delete wan")
        time.sleep(2)
        cafe.admit(laptop.host)

    assert assert_survives(swarm, move)["stall"] < MAX_STALL_SECONDS
