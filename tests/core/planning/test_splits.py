"""The fastest split of a model over a few machines, and the memory that they lack."""

import math
import random
from dataclasses import replace

import pytest

from dsd_core.membership.record import Capacity, PlacementInfo, State
from dsd_core.network.identity import Identity
from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition.members import MIN_LAYER_SECONDS, SpanHolder, Speed, members_of
from dsd_core.planning.partition.own_speed import MIN_SAMPLES, SLOWDOWN_SAMPLES, OwnSpeed
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.partition.splits import SplitSearch
from testbed.placement.best_split import best_seconds, true_seconds
from testbed.placement.homes import random_home
from tests.core.membership.conftest import HOLDING, record_of
from tests.core.planning.rounds import reach_of

SIZE = ModelSize((100,) * 12, Ends(200, 200))
MODEL = replace(HOLDING, num_layers=12)


def member(peer, memory, layer_seconds, size=SIZE, **changes):
    return SpanHolder(peer, range(0), Speed(layer_seconds), reach_of(size, memory), **changes)


@pytest.mark.parametrize("seed", range(8))
def test_the_search_agrees_with_an_exhaustive_one(seed):
    size, computers = random_home(random.Random(seed))
    computers = computers[:4]
    members = []
    for each in computers:
        round_trips = {other.name: each.link_seconds + other.link_seconds for other in computers if other is not each}
        members.append(SpanHolder(each.name, range(0), each.speed, reach_of(size, each.memory), round_trips=round_trips))
    split = SplitSearch(len(size.layers)).fastest(members)
    assert (split.seconds if split else math.inf) == pytest.approx(best_seconds(size, computers))
    if split:
        assert true_seconds({each.name: each for each in computers}, split.spans) == pytest.approx(split.seconds)
        assert [layer for span in split.spans.values() for layer in span] == list(range(len(size.layers)))


@pytest.mark.parametrize(("round_trip", "stages"), [(0.001, 2), (0.1, 1)])
def test_a_fast_machine_is_used_only_if_it_saves_more_than_its_hops_cost(round_trip, stages):
    members = [member("cpu", 1600, 0.005), member("gpu", 800, 0.0001, round_trips={"cpu": round_trip})]
    assert len(SplitSearch(12).fastest(members).spans) == stages


def test_a_model_is_cut_only_where_it_allows():
    spans = (range(start, stop) for start in range(12) for stop in range(start + 1, 13))
    size = replace(SIZE, refused=frozenset(span for span in spans if span.start % 4 or span.stop % 4))
    split = SplitSearch(12, size.refused).fastest([member("cpu", 1600, 0.01, size), member("gpu", 900, 0.001, size)])
    assert (len(split.spans["cpu"]), len(split.spans["gpu"])) == (8, 4)


def test_a_node_that_claims_to_fit_more_layers_than_exist_gets_the_whole_model():
    liar = SpanHolder("liar", range(0), Speed(0.001), bytes([255] * 12))
    assert SplitSearch(12).fastest([liar]).spans == {"liar": range(12)}


# -- records -----------------------------------------------------------------------------------------------------------


def record(span, memory=None, **changes):
    placement = PlacementInfo(reach=reach_of(SIZE, memory) if memory else b"", layer_bytes=100, end_bytes=200)
    return record_of(Identity.ephemeral(), **{"holding": replace(MODEL, span=span), "placement": placement} | changes)


def test_a_node_with_fixed_layers_has_a_speed_from_its_capacity():
    [fixed] = members_of([record(range(4), placement=PlacementInfo(), capacity=Capacity(1, 1, 0.03, 0.01))])
    assert (fixed.reach, fixed.speed) == (b"", Speed(0.01))


def test_an_impossible_speed_is_clamped():
    [liar] = members_of([record(range(4), placement=PlacementInfo(layer_seconds=1e-45))])
    assert liar.speed.layer_seconds == MIN_LAYER_SECONDS


def test_one_more_machine_with_the_missing_memory_completes_the_model():
    founder = record(range(5), memory=700)
    missing = missing_memory([founder], MODEL)
    assert missing == 900
    assert missing_memory([founder, record(range(5), memory=missing, state=State.JOINING)], MODEL) == 0
    assert missing_memory([founder, record(range(5), memory=missing - 1)], MODEL) > 0


def test_fixed_and_leaving_nodes_do_not_count_as_movable_memory():
    leaving = record(range(8, 12), state=State.DRAINING)
    assert missing_memory([record(range(8)), record(range(8)), leaving], MODEL) == 600


def test_the_missing_memory_is_unknown_if_no_node_states_the_size():
    assert missing_memory([], MODEL) is None
    assert missing_memory([record(range(5), placement=PlacementInfo())], MODEL) is None


def test_a_node_advertises_a_slowdown_only_once_it_has_lasted():
    own = OwnSpeed(12, head_layers=2.0)
    own.observe(range(4, 12), 0.1)
    for _ in range(SLOWDOWN_SAMPLES):
        own.observe(range(4, 12), 0.5)
    assert own.speed == Speed(0.01, 0.02)
    own.observe(range(4, 12), 0.5)
    assert own.speed == Speed(0.05, 0.1)


def test_requests_replace_an_estimate_and_measure_only_the_span_that_they_ran_on():
    own = OwnSpeed(12, head_layers=0.0)
    for _ in range(MIN_SAMPLES):
        assert not own.is_measured(range(10))
        own.estimate(range(10), 0.03)
        own.observe(range(10), 0.1)
    own.estimate(range(10), 0.5)
    assert (own.speed, own.is_measured(range(10)), own.is_measured(range(8))) == (Speed(0.01), True, False)
