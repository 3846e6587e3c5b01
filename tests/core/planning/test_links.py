"""Simulated friends in different homes: where their links put them, and what a move would cost their caches."""

from dataclasses import replace
from itertools import permutations

import pytest

from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from dsd_core.planning.partition.placement import OfferedResources, choose_span
from dsd_core.planning.partition.rebalancing import Rebalancer
from tests.core.planning.rounds import Computer, Home, planner_of
from tests.core.planning.test_rebalancing import CPU, home_of, lie, moves, widths

SIZE = ModelSize((1,) * 12)
FAST, USUAL, SLOW = 0.0004, 0.002, 0.009
"""A 70B model's row at about 100, 20 and 5 Mbit/s, in seconds."""
CORNERS = 0j, 0.025 + 0j, 0.0125 + 0.0217j
"""Three homes, 25 ms from each other."""


def friend(name, place, row_seconds=USUAL, layers=4, **more):
    return Computer(name, layers, Speed(0.0046), gpu=name, place=place, row_seconds=row_seconds, **more)


def order(home):
    [stages] = home.pipelines()
    return "".join(stages)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("arrival", ["".join(each) for each in permutations("abs")])
def test_the_slowest_uplink_goes_last_whenever_it_joins(arrival):
    rows = {"a": FAST, "b": USUAL, "s": SLOW}
    friends = (friend(name, place, rows[name]) for name, place in zip(arrival, CORNERS, strict=True))
    home = home_of(*friends, size=SIZE, apart=10)
    if arrival[0] == "s":  # A founder takes its layers before it can measure any link.
        home.run(int(SLOWDOWN_ROUNDS))
    assert order(home)[-1] == "s"


def test_a_founder_with_a_gpu_gives_the_last_place_to_a_slower_uplink():
    founder = replace(friend("a", CORNERS[0], FAST, has_user=True), takes_head=True)
    home = home_of(founder, friend("s", CORNERS[1], SLOW), friend("b", CORNERS[2], USUAL), size=SIZE, apart=10)
    home.run_quickly(2 * int(SLOWDOWN_ROUNDS))
    assert order(home) == "abs"


@pytest.mark.parametrize("user", "abc")
def test_the_users_own_machine_goes_first_if_no_node_has_layers_yet(user):
    friends = [friend(name, place, has_user=name == user) for name, place in zip("abc", CORNERS, strict=True)]
    unplaced = [replace(node.record, span=range(0)) for node in home_of(*friends, size=SIZE, apart=0).nodes.values()]
    assert Rebalancer(user, planner_of(SIZE, 4)).first_span(unplaced) == range(4)


def test_a_user_in_the_middle_of_a_pipeline_moves_to_one_of_its_ends():
    home, before, _ = settled_friends()
    lie(home, before[1], has_user=True)
    home.run(int(SLOWDOWN_ROUNDS) + 40)
    assert order(home)[1] != before[1]


def test_a_user_with_the_slowest_uplink_goes_last():
    friends = friend("u", CORNERS[0], SLOW, has_user=True), friend("a", CORNERS[1], FAST), friend("b", CORNERS[2], FAST)
    home = home_of(*friends, size=SIZE, apart=10)
    home.run(int(SLOWDOWN_ROUNDS))
    assert order(home)[-1] == "u"


@pytest.mark.parametrize("arrival", ["aAbB", "abAB", "AabB"])
def test_a_pipeline_crosses_an_ocean_only_twice(arrival):
    places = {"a": 0j, "b": 0.006j, "A": 0.024 + 0j, "B": 0.024 + 0.006j}
    home = home_of(*(friend(name, places[name], FAST, layers=3) for name in arrival), size=SIZE, apart=10)
    ring = order(home) + order(home)[0]
    assert sum(ring[index].islower() != ring[index + 1].islower() for index in range(4)) == 2


def settled_friends():
    home = home_of(*(friend(name, place) for name, place in zip("abc", CORNERS, strict=True)), size=SIZE, apart=10)
    return home, order(home), moves(home)


def test_a_link_that_seems_half_as_fast_moves_no_layers():
    home, before, moved = settled_friends()
    home.nodes[before[0]].link_errors = dict.fromkeys("abc", 1.4)
    home.nodes[before[-1]].link_errors = dict.fromkeys("abc", 0.7)
    home.run(2 * int(SLOWDOWN_ROUNDS) + 40)
    assert (order(home), moves(home)) == (before, moved)


@pytest.mark.faults("core")
def test_an_uplink_that_collapses_goes_last_only_once_that_has_lasted():
    home, before, _ = settled_friends()
    home.nodes[before[0]].link_errors = dict.fromkeys("abc", 10.0)
    home.run(2 * int(SLOWDOWN_ROUNDS) - 10)
    assert order(home) == before
    home.run(50)
    assert order(home)[-1] == before[0]


@pytest.mark.parametrize("user", ["cpu", "gpu", "wifi"])
def test_a_lan_is_placed_alike_wherever_its_user_is(user):
    speeds = {"cpu": CPU, "gpu": Speed(0.0004), "wifi": Speed(0.001)}
    lan = [Computer(name, 5, speeds[name], 0.008 if name == "wifi" else 0.0005, has_user=name == user) for name in speeds]
    without_user = [replace(each, has_user=False) for each in lan]
    assert home_of(*lan, size=SIZE, apart=10).spans == home_of(*without_user, size=SIZE, apart=10).spans


def test_a_slow_uplink_in_a_large_swarm_takes_the_last_layers():
    held = [HeldSpan(range(12), 50.0), HeldSpan(range(8), 30.0), HeldSpan(range(4, 12), 40.0)]
    fast, slow = (OfferedResources("a", planner_of(SIZE, 4), 0.004, send_seconds) for send_seconds in (0.0, 0.1))
    assert (choose_span(fast, held), choose_span(slow, held)) == (range(4), range(8, 12))


@pytest.mark.parametrize(("cache_seconds", "is_moved"), [(0.0, True), (32.0, True), (1024.0, False)])
def test_a_move_is_made_only_if_its_gain_outweighs_the_prefix_cache_that_it_loses(cache_seconds, is_moved):
    home = Home(ModelSize((1,) * 36))
    home.join(Computer("a", 26, CPU, gpu="one"))
    home.run(40)
    home.join(Computer("b", 26, CPU.scaled(2), gpu="other"))
    home.run(60)
    for name in "ab":
        lie(home, name, cache_seconds=cache_seconds)
    home.nodes["b"].computer = replace(home.nodes["b"].computer, speed=CPU.scaled(1 / 1.5))
    lie(home, "b", speed=CPU.scaled(1 / 1.5))
    home.run(40)
    assert (widths(home) != {"a": 26, "b": 10}) == is_moved
