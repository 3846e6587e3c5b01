"""The workers' link follows the nodes: after a break it is back for the second answer, and it moves to a faster path."""

import json
import sys

from tests.engine.llama_cpp.heads.tiny_heads import tiny_target
from tests.faults.home.machines import lan  # noqa: F401
from tests.faults.home.test_links import connect
from tests.faults.home.test_worker_link import output_of
from tests.faults.nat.programs import wait_until

# ruff: noqa: F811

ASK = """
import asyncio, json, sys
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
async def main(code, model):
    async with SwarmClient(ClientConfig([code], model, audit=None)) as client:
        result = await client.generate(list(range(40, 100)), max_new_tokens=40, speculation="off")
        print(json.dumps([list(result.token_ids), result.stats.late_frames]))
asyncio.run(main(*sys.argv[1:]))
"""
ON_THE_LINKS_PORT = "( sport = :4110 or dport = :4110 )"
FIREWALL = "table inet wall { chain input { type filter hook input priority filter; tcp dport 4110 drop; }; }"


class Pair:
    """Two PCs with a tiny model."""

    def __init__(self, lan, folder):
        self._model = str(tiny_target("glm4moe", folder).write(folder / "tiny-F32.gguf"))
        self.first, self.last = self.machines = lan.machine("first", "0.3"), lan.machine("last", "0.3")
        for machine, layers in (self.first, "0:4"), (self.last, "4:6"):
            machine.environment |= {"DSD_LAYERS": layers, "DSD_DETERMINISTIC": "1", "OMP_NUM_THREADS": "1"}
            machine.environment |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(machine.directory / "hf")}
        self._expected = None

    def start(self):
        first_up = self.first.up(self._model, "--no-browser")
        self._code = first_up.invitations[1][-1]
        self.last_up = self.last.up(self._model, "--join", self._code, "--no-browser")
        self.last_up.wait_for("^ready: ")
        return self

    def late_frames(self):
        """Ask the same question again, and return how many frames of its answer have had late inputs."""
        tokens, late_frames = json.loads(output_of(self.first, sys.executable, "-c", ASK, self._code, self._model))
        self._expected = self._expected or tokens
        assert tokens == self._expected
        return late_frames

    def status(self):
        return " ".join(self.first.dsd("status", "--details").stdout.split())

    def link_hosts(self):
        """Return the hosts of the link's two ends, once both PCs have the same connection and no other."""
        found = (output_of(machine, "ss", "-Htn", "state", "established", ON_THE_LINKS_PORT) for machine in self.machines)
        here, there = ([line.split()[2:4] for line in output.splitlines()] for output in found)
        is_one_link = len(here) == 1 and there == [here[0][::-1]]
        return [address.partition(":")[0] for address in here[0]] if is_one_link else None

    def require_link_by_second_answer(self):
        self.late_frames()
        wait_until(self.link_hosts)
        assert self.late_frames() > 20

    def lose_link_silently(self, machine):
        """Abort the connection while no packet gets through, as a system does that loses its adapter's address."""
        machine.host.filter("oifname wan drop")
        machine.host.run("ss", "-K", ON_THE_LINKS_PORT)
        machine.host.run("nft", "flush ruleset")
        assert not self.link_hosts()


def test_the_link_is_back_after_a_setting_a_pause_and_a_lost_connection(lan, tmp_path):
    pcs = Pair(lan, tmp_path).start()
    assert "first and last have no link between their workers: the next request makes one" in pcs.status()
    pcs.require_link_by_second_answer()
    assert "late inputs are on: " in pcs.status()

    assert pcs.last.dsd("up", "--memory", "0.29").returncode == 0
    pcs.require_link_by_second_answer()

    served = pcs.last_up.output.count("serving: ")
    pcs.last.dsd("pause")
    pcs.last.dsd("resume")
    pcs.last_up.wait_for("^serving: ", times=served + 1)
    pcs.require_link_by_second_answer()

    for machine in pcs.machines:
        pcs.lose_link_silently(machine)
        pcs.require_link_by_second_answer()


def test_the_last_stage_dials_through_its_own_firewall_also_after_the_first_has_lost_the_link(lan, tmp_path):
    pcs = Pair(lan, tmp_path)
    pcs.last.host.run("nft", FIREWALL)
    pcs.start().require_link_by_second_answer()
    pcs.lose_link_silently(pcs.first)
    pcs.require_link_by_second_answer()


def test_the_link_moves_to_a_cable_and_back(lan, tmp_path):
    pcs = Pair(lan, tmp_path).start()
    pcs.require_link_by_second_answer()
    assert pcs.link_hosts() == [machine.host.ip for machine in pcs.machines]

    connect(pcs.first.host, pcs.last.host)
    wait_until(lambda: pcs.status().count("Thunderbolt") == 2)
    pcs.late_frames()
    wait_until(lambda: pcs.link_hosts() == ["169.254.7.1", "169.254.7.2"])
    assert pcs.late_frames() > 20

    pcs.last.host.configure("link set thunderbolt0 down")
    wait_until(lambda: "Thunderbolt" not in pcs.status())
    pcs.late_frames()
    wait_until(lambda: pcs.link_hosts() == [machine.host.ip for machine in pcs.machines])
    assert pcs.late_frames() > 20
