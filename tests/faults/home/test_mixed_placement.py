"""Simulated swarms in which every other node decides with the code of a release. They settle, and stay so."""

import pickle
import random
import subprocess
import sys
from dataclasses import astuple, replace
from itertools import product

import pytest

from dsd_core.pipelines.memory.model_parts import ModelSize
from dsd_core.pipelines.memory.objective import AGENT_CONTEXT
from dsd_core.pipelines.partition.members import Speed
from dsd_core.pipelines.partition.rebalancing import Decision, Rebalancer
from testbed.processes import spawn
from tests.core.pipelines.rounds import Computer, Home, planner_of
from tests.releases import RELEASES, environment, released

pytestmark = pytest.mark.rotating

__all__ = ["released"]

SIZE = ModelSize((1,) * 12)
WITHOUT_TRAFFIC = "0d49802", "5111c3e3"
WITHOUT_VALUED_CONTEXT = *WITHOUT_TRAFFIC, "60bcc9ec"
BEFORE_OBJECTIVE, VALUED_BEFORE_OBJECTIVE = "51a1bf0e", 131_072
BEFORE_SCORE = "71a823b3"
DECIDER = """
import dataclasses, pickle, sys
try:
    try:
        from benchmarks.placement.simulation import ModelSize, planner_of
    except ImportError:
        from tests.core.pipelines.rounds import ModelSize, planner_of
    from dsd_core.pipelines.partition.members import SpanHolder as Member, Speed
    from dsd_core.pipelines.partition.rebalancing import Rebalancer
    resources = lambda *given: [planner_of(*given)]
except ImportError:
    from dsd_core.pipelines.members import Member, Speed
    from dsd_core.pipelines.placement import ModelSize
    from dsd_core.pipelines.rebalancing import Rebalancer
    resources = lambda *given: given

def member(record):
    known = {field.name: record[field.name] for field in dataclasses.fields(Member) if field.name in record}
    if "profile" in known:
        known["profile"] = pickle.loads(known["profile"])
    return Member(**known | {"speed": Speed(*record["speed"])})

nodes = {}
while sys.stdin.buffer.peek(1):
    peer, memory, method, records, argument = pickle.load(sys.stdin.buffer)
    if peer not in nodes:
        nodes[peer] = Rebalancer(peer, *resources(ModelSize((1,) * 12), memory))
    result = getattr(nodes[peer], method)(list(map(member, records)), argument)
    pickle.dump(dataclasses.astuple(result) if method == "step" else result, sys.stdout.buffer)
    sys.stdout.buffer.flush()
"""


class ReleasedRebalancer:
    def __init__(self, process, computer, *, trusts_new_speeds):
        self._process, self._computer, self._trusts_new_speeds = process, computer, trusts_new_speeds

    def first_span(self, members, elders, on_gpu):
        return self._call("first_span", members, elders)

    def step(self, members, now, quiet):
        return Decision(*self._call("step", members, now))

    def _call(self, method, members, argument):
        records = [{name: getattr(each, name) for name in each.__slots__} for each in members]
        for record in records:  # Up to 0.5.0, the speed of a new node that serves counts as measured, even without requests.
            is_new, speed = self._trusts_new_speeds and record["profile"].valued_context, astuple(record["speed"])
            is_provisional = record["is_provisional"] and not (is_new and record["is_serving"])
            record.update(speed=speed, profile=pickle.dumps(record["profile"]), is_provisional=is_provisional)
        pickle.dump((self._computer.name, self._computer.memory, method, records, argument), self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)


@pytest.fixture
def join(released):
    """A function that adds a computer to a home, with the release's code if `is_old`."""
    is_early = released.name.startswith(WITHOUT_VALUED_CONTEXT)

    def join(home, computer, is_old):
        node = home.join(replace(computer, reports_traffic=not (is_old and released.name.startswith(WITHOUT_TRAFFIC))))
        if is_old:
            node.rebalancer = ReleasedRebalancer(process, computer, trusts_new_speeds=is_early)
            rule = int(released.name.startswith(BEFORE_SCORE))
            node.record = replace(node.record, profile=replace(node.record.profile, rule=rule))
        if is_old and released.name.startswith(RELEASES[: RELEASES.index(BEFORE_OBJECTIVE) + 1]):
            valued = 0 if is_early else VALUED_BEFORE_OBJECTIVE
            node.record = replace(node.record, profile=replace(node.record.profile, valued_context=valued))

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with spawn([sys.executable, "-s", "-c", DECIDER], stop=None, cwd=released, env=environment(released), **pipes) as process:
        yield join


@pytest.mark.parametrize("released", RELEASES[3:], indirect=True)
@pytest.mark.parametrize(("count", "seed"), [(6, 0), (10, 1), (12, 2)])
def test_old_and_new_nodes_do_not_fight_over_layers(join, count, seed):
    draw, home = random.Random(seed), Home(SIZE, seed)
    for number in range(count):
        speed = Speed(draw.choice((0.001, 0.002, 0.003)))
        join(home, Computer(f"node{number:02}", draw.randint(4, 7), speed, gpu=str(number)), is_old=number % 2)
        home.run_quickly(20)
    home.run_quickly(1500)
    settled, home.unserved_rounds = home.changed_at, 0
    home.run_quickly(4000)  # longer than the longest rest between two moves
    assert (home.changed_at, home.unserved_rounds) == (settled, 0)
    assert max(node.moves for node in home.nodes.values()) <= 4


@pytest.mark.parametrize("released", RELEASES[5:], indirect=True)
def test_an_old_and_a_new_node_agree_on_a_first_split_whatever_their_speed_tests_say(join):
    for number, (old, lucky, apart) in enumerate(product("ab", "ab", (0, 30))):
        home = Home(SIZE)
        for name in "ab":
            error = 1 / 3 if name == lucky else 3
            join(home, Computer(f"{name}{number}", 9, Speed(0.004), gpu="RTX", estimate_error=error), is_old=name == old)
            home.run(apart)
        home.run(30)
        home.unserved_rounds = 0
        home.run(200)
        assert home.unserved_rounds == 0, (old, lucky, apart)
        assert max(node.moves for node in home.nodes.values()) <= 1, (old, lucky, apart)


@pytest.mark.parametrize("released", [BEFORE_OBJECTIVE], indirect=True)
@pytest.mark.parametrize("seed", range(6))
def test_a_swarm_settles_after_each_upgrade_from_the_rule_before_the_objective(join, seed):
    """Memory limits the context here, so the two rules want different splits."""
    draw, home = random.Random(seed), Home(SIZE, seed)
    for number in range(2 + seed % 2):
        speed = Speed(draw.choice((0.001, 0.002, 0.004)))
        join(home, Computer(f"node{number}", draw.randint(8, 14), speed, gpu=str(number), kv_bytes=5e-6), is_old=True)
        home.run(20)
    for node in (None, *home.nodes.values()):
        if node:
            node.rebalancer = Rebalancer(node.computer.name, planner_of(SIZE, node.computer.memory), node.record.span)
            node.record = replace(node.record, profile=replace(node.record.profile, valued_context=AGENT_CONTEXT))
        moves = {name: each.moves for name, each in home.nodes.items()}
        home.run_quickly(1000)
        settled, home.unserved_rounds = home.changed_at, 0
        home.run_quickly(4000)
        assert (home.changed_at, home.unserved_rounds) == (settled, 0)
        assert not node or all(each.moves <= moves[name] + 1 for name, each in home.nodes.items())
