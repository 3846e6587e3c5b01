"""A swarm's throughput as a maximum flow, and its bottlenecks."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsd_core.planning.partition.flow import Flow, HeldSpan

LAYERS = 4

spans = st.tuples(st.integers(0, LAYERS - 1), st.integers(1, LAYERS)).filter(lambda ends: ends[0] < ends[1])
swarms = st.lists(st.builds(lambda ends, rate: HeldSpan(range(*ends), rate), spans, st.integers(1, 9).map(float)), max_size=7)


def flow(*held: tuple[int, int, float]) -> Flow:
    return Flow(LAYERS, [HeldSpan(range(start, stop), rate) for start, stop, rate in held])


def narrowest_cut(held: list[HeldSpan]) -> float:
    """Return the minimum cut between the first boundary and the last, which equals the maximum flow."""
    inner = range(1, LAYERS)
    sides = [{0, *some} for count in range(LAYERS) for some in itertools.combinations(inner, count)]
    return min(sum(one.rate for one in held if one.span.start in side and one.span.stop not in side) for side in sides)


def test_the_rates_of_parallel_pipelines_add_up() -> None:
    assert flow((0, 4, 2.0), (0, 2, 1.0), (2, 4, 3.0)).rate == 3.0


def test_overlapping_spans_that_share_no_boundary_carry_no_flow() -> None:
    assert flow((0, 3, 1.0), (2, 4, 1.0)).rate == 0.0


def test_the_maximum_flow_is_found_when_spans_can_combine_in_several_ways() -> None:
    assert flow((0, 1, 1.0), (1, 4, 1.0), (0, 2, 1.0), (2, 4, 1.0), (1, 2, 1.0)).rate == 2.0


def test_missing_layers_are_counted_from_either_end() -> None:
    swarm = flow((1, 3, 1.0))
    assert swarm.missing_layers() == [0, 1, 2, 1, 2]
    assert swarm.missing_layers(backward=True) == [2, 1, 2, 1, 0]


def test_a_saturated_span_counts_as_missing_layers() -> None:
    assert flow((0, 1, 1.0), (1, 4, 9.0)).missing_layers()[LAYERS] == 1


@given(swarms)
def test_the_flow_equals_the_minimum_cut(held: list[HeldSpan]) -> None:
    assert Flow(LAYERS, held).rate == pytest.approx(narrowest_cut(held))


@given(swarms, spans, st.integers(1, 9))
def test_a_spans_gain_equals_the_increase_of_the_minimum_cut(held: list[HeldSpan], span: tuple[int, int], rate: int) -> None:
    new = HeldSpan(range(*span), float(rate))
    assert Flow(LAYERS, held).gain(new) == pytest.approx(narrowest_cut([*held, new]) - narrowest_cut(held))


@given(swarms)
def test_missing_layers_is_the_fewest_added_layers_that_increase_the_flow(held: list[HeldSpan]) -> None:
    needed = Flow(LAYERS, held).missing_layers()[LAYERS]
    layers = [HeldSpan(range(layer, layer + 1), 100.0) for layer in range(LAYERS)]
    now = Flow(LAYERS, held).rate
    assert any(Flow(LAYERS, [*held, *some]).rate > now for some in itertools.combinations(layers, needed))
    fewer = itertools.combinations(layers, needed - 1) if needed else ()
    assert not any(Flow(LAYERS, [*held, *some]).rate > now for some in fewer)
