"""Simulated swarms in which every other node decides with the code of the last release. They settle, and stay so."""

import pickle
import random
import subprocess
import sys
from dataclasses import replace

import pytest

from benchmarks.placement.simulation import Computer, Home
from dsd_core.pipelines.memory.model_parts import ModelSize
from dsd_core.pipelines.partition.members import Speed
from dsd_core.pipelines.partition.rebalancing import Decision
from tests.releases import RELEASES, environment, released

__all__ = ["released"]

SIZE = ModelSize((1,) * 12)
DECIDER = """
import dataclasses, pickle, sys
from dsd_core.pipelines.members import Member, Speed
from dsd_core.pipelines.placement import ModelSize
from dsd_core.pipelines.rebalancing import Rebalancer

nodes, names = {}, [field.name for field in dataclasses.fields(Member)]
while sys.stdin.buffer.peek(1):
    peer, memory, records, now = pickle.load(sys.stdin.buffer)
    members = [Member(**{name: each[name] for name in names} | {"speed": Speed(*each["speed"])}) for each in records]
    if peer not in nodes:
        nodes[peer] = Rebalancer(peer, ModelSize((1,) * 12), memory)
    pickle.dump(dataclasses.astuple(nodes[peer].step(members, now)), sys.stdout.buffer)
    sys.stdout.buffer.flush()
"""


class ReleasedRebalancer:
    def __init__(self, process, computer, first_span):
        self._process, self._computer, self.first_span = process, computer, first_span

    def step(self, members, now):
        speeds = ((each, (each.speed.layer_seconds, each.speed.head_seconds)) for each in members)
        records = [{name: getattr(each, name) for name in each.__slots__} | {"speed": speed} for each, speed in speeds]
        pickle.dump((self._computer.name, self._computer.memory, records, now), self._process.stdin)
        self._process.stdin.flush()
        return Decision(*pickle.load(self._process.stdout))


@pytest.mark.parametrize("released", RELEASES[-2:], indirect=True)
@pytest.mark.parametrize(("count", "seed"), [(6, 0), (10, 1), (12, 2)])
def test_old_and_new_nodes_do_not_fight_over_layers(released, count, seed):
    draw, home = random.Random(seed), Home(SIZE, seed)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-s", "-c", DECIDER], cwd=released, env=environment(released), **pipes) as process:
        for number in range(count):
            speed = Speed(draw.choice((0.001, 0.002, 0.003)))
            computer = Computer(f"node{number:02}", draw.randint(4, 7), speed, gpu=str(number))
            node = home.join(replace(computer, reports_traffic=number % 2 == 0))
            if number % 2:
                node.rebalancer = ReleasedRebalancer(process, computer, node.rebalancer.first_span)
            home.run_quickly(20)
        home.run_quickly(1500)
        settled, home.unserved_rounds = home.changed_at, 0
        home.run_quickly(4000)  # longer than the longest rest between two moves
    assert (home.changed_at, home.unserved_rounds) == (settled, 0)
    assert max(node.moves for node in home.nodes.values()) <= 4
