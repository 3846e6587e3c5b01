"""Layer placement for machines that join one by one or all at once, and that move as the swarm changes."""

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition import placement
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.partition.placement import (
    LayerClaim,
    OfferedResources,
    fixed_spans,
    throughput,
    uncovered_layers,
)
from tests.core.planning.rounds import planner_of


def plain(layers: int) -> ModelSize:
    return ModelSize((1,) * layers)


@dataclass(frozen=True)
class Machine:
    memory: int
    peer: str = "me"
    layer_seconds: float = 1.0

    def holding(self, span: range) -> HeldSpan:
        return HeldSpan(span, 1 / (self.layer_seconds * len(span)))


@lru_cache
def resources(one: Machine, size: ModelSize) -> OfferedResources:
    return OfferedResources(one.peer, planner_of(size, one.memory), one.layer_seconds)


def choose_span(one: Machine, size: ModelSize, others: Sequence[HeldSpan]) -> range:
    return placement.choose_span(resources(one, size), others)


def better_span(one: Machine, size: ModelSize, current: HeldSpan, others: Sequence[HeldSpan]) -> range | None:
    return placement.better_span(resources(one, size), current, others)


def in_steps(layers: int, step: int) -> ModelSize:
    """May be cut at multiples of `step` alone."""
    ends = itertools.combinations(range(layers + 1), 2)
    refused = frozenset(range(*pair) for pair in ends if any(end % step and end != layers for end in pair))
    return ModelSize((1,) * layers, refused=refused)


def held(*spans: tuple[int, int]) -> list[HeldSpan]:
    """At one second a layer."""
    return [HeldSpan(range(start, stop), 1 / (stop - start)) for start, stop in spans]


def fitting(one: Machine, size: ModelSize) -> list[range]:
    cuts = itertools.combinations(range(len(size.layers) + 1), 2)
    return [range(*ends) for ends in cuts if size.span_bytes(range(*ends)) <= one.memory]


def fewest_layers(one: Machine, size: ModelSize) -> int:
    """How many layers fit wherever the machine may be sent."""
    fits = fitting(one, size)
    return min(max((len(span) for span in fits if layer in span), default=0) for layer in range(len(size.layers)))


# -- a single choice ---------------------------------------------------------------------------------------------------


def test_the_first_machine_takes_the_whole_model_if_it_can() -> None:
    assert choose_span(Machine(8), plain(8), []) == range(8)


def test_the_first_machine_takes_one_of_the_ends_if_it_cannot() -> None:
    assert choose_span(Machine(3), plain(8), []) in (range(3), range(5, 8))


def test_where_only_middle_layers_fit_a_machine_alone_takes_as_many_as_it_can() -> None:
    size = ModelSize((1,) * 8, Ends(5, 5))
    alone = choose_span(Machine(3), size, [])
    assert len(alone) == 3
    assert better_span(Machine(3), size, Machine(3).holding(alone), []) is None


def test_simultaneous_joiners_spread_by_their_ids() -> None:
    chosen = {choose_span(Machine(3, f"peer {number}"), plain(8), []) for number in range(20)}
    assert chosen == {range(3), range(5, 8)}


def test_uncovered_layers_come_first() -> None:
    assert choose_span(Machine(3), plain(8), held((0, 4), (6, 8), (6, 8))) == range(4, 6)


def test_ties_go_to_the_widest_span_for_a_shorter_pipeline() -> None:
    assert choose_span(Machine(8), plain(8), held((0, 4), (6, 8))) == range(4, 8)


def test_two_gaps_are_closed_by_one_machine_if_it_can() -> None:
    assert choose_span(Machine(6), plain(8), held((0, 2), (4, 6))) == range(2, 8)


def test_a_joiner_takes_the_bottleneck_layers() -> None:
    assert choose_span(Machine(4), plain(8), held((0, 4), (4, 8), (4, 8))) == range(4)


def test_a_joiner_too_small_to_add_throughput_builds_towards_a_second_pipeline() -> None:
    assert choose_span(Machine(3), plain(8), held((0, 8))) in (range(3), range(5, 8))
    assert choose_span(Machine(5), plain(8), held((0, 8), (0, 3))) == range(3, 8)


def test_a_joiner_completes_a_pipeline_if_overlapping_spans_share_no_boundary() -> None:
    """Every layer is covered, but one span ends at layer 5 and the other starts at layer 4."""
    assert choose_span(Machine(4), plain(8), held((0, 5), (4, 8))) in (range(4), range(5, 8))


def test_the_embedding_reduces_the_layers_that_fit_the_first_span() -> None:
    size = ModelSize((10,) * 6, Ends(20, 20))
    assert choose_span(Machine(39), size, held((1, 6))) == range(1)
    assert choose_span(Machine(40), size, held((2, 6))) == range(2)
    assert choose_span(Machine(39), size, held((2, 6))) in (range(1), range(1, 2))


def test_a_tied_head_is_held_once() -> None:
    size = ModelSize((10, 10), Ends(5, 5, shared=5))
    assert (size.span_bytes(range(2)), size.span_bytes(range(1, 2))) == (25, 15)


def test_a_model_is_cut_only_where_it_allows_it() -> None:
    size = in_steps(12, 4)
    assert choose_span(Machine(7), size, []) in (range(4), range(8, 12))
    assert choose_span(Machine(11), size, held((0, 4))) == range(4, 12)
    with pytest.raises(OutOfCapacity, match="the smallest part, 4 layers, of the model needs 4 bytes of memory and 3"):
        choose_span(Machine(3), size, [])


def test_a_span_never_leaves_a_remainder_that_cannot_be_served() -> None:
    """Seven of eight layers would fit, and nobody could serve the eighth alone."""
    size = ModelSize((1,) * 8, refused=frozenset(range(layer, layer + 1) for layer in range(8)))
    assert choose_span(Machine(7), size, []) in (range(6), range(2, 8))


def test_an_unservable_gap_counts_as_the_smallest_span_that_closes_it() -> None:
    """Layer 3 cannot be served alone, so the pipeline lacks layers 0 to 3."""
    size = ModelSize((1,) * 8, refused=frozenset({range(3, 4)}))
    swarm = held((0, 3), (4, 8))
    assert uncovered_layers(8, swarm, planner_of(size, 0).allowed) == 4
    assert choose_span(Machine(4), size, swarm) == range(4)


def test_a_machine_too_small_for_a_layer_is_refused() -> None:
    with pytest.raises(OutOfCapacity, match="needs 10 bytes of memory and 9"):
        choose_span(Machine(9), ModelSize((10, 10)), [])


# -- many machines -----------------------------------------------------------------------------------------------------


@st.composite
def models(draw: st.DrawFn) -> ModelSize:
    layers = draw(st.lists(st.integers(8, 12), min_size=1, max_size=12))
    return ModelSize(tuple(layers), Ends(draw(st.integers(0, 20)), draw(st.integers(0, 20))))


@st.composite
def crowds(draw: st.DrawFn) -> tuple[ModelSize, list[Machine]]:
    """A model, and just as many machines as it takes to hold it however they come to lie."""
    size = draw(models())
    machines: list[Machine] = []
    while sum(fewest_layers(one, size) for one in machines) < len(size.layers):
        seconds = draw(st.sampled_from([0.001, 0.002, 0.01]))
        machines.append(Machine(draw(st.integers(52, 200)), f"peer {draw(st.integers(0, 1 << 30))} {len(machines)}", seconds))
    return size, machines


def one_after_another(size: ModelSize, machines: Sequence[Machine]) -> list[HeldSpan]:
    swarm: list[HeldSpan] = []
    for one in machines:
        swarm.append(one.holding(choose_span(one, size, swarm)))
    return swarm


def all_at_once(size: ModelSize, machines: Sequence[Machine]) -> list[HeldSpan]:
    """In each round everybody hears what all others claimed in the last, and chooses anew; until nobody changes."""
    claims: dict[str, LayerClaim] = {}
    for _ in range(len(machines) + 1):
        heard = list(claims.values())
        chosen = {one.peer: choose_span(one, size, fixed_spans(heard, one.peer)) for one in machines}
        claimed = {one.peer: LayerClaim(one.peer, one.holding(chosen[one.peer]), is_joining=True) for one in machines}
        if claimed == claims:
            return [claim.held for claim in claims.values()]
        claims = claimed
    raise AssertionError("they did not come to rest in as many rounds as there are machines")


@pytest.mark.faults("core")
@given(crowds())
def test_machines_that_join_one_after_another_cover_the_model(crowd: tuple[ModelSize, list[Machine]]) -> None:
    size, machines = crowd
    assert uncovered_layers(len(size.layers), one_after_another(size, machines)) == 0


@pytest.mark.faults("core")
@given(crowds())
def test_machines_that_join_all_at_once_cover_the_model(crowd: tuple[ModelSize, list[Machine]]) -> None:
    size, machines = crowd
    assert uncovered_layers(len(size.layers), all_at_once(size, machines)) == 0


@pytest.mark.faults("core")
@given(st.integers(1, 12), st.integers(2, 4), st.lists(st.integers(4, 14), min_size=6, max_size=6))
def test_machines_cover_a_model_that_is_cut_in_steps(layers: int, step: int, memories: list[int]) -> None:
    size = in_steps(layers, step)
    machines = [Machine(memory, f"peer {number}") for number, memory in enumerate(memories)]
    assert uncovered_layers(layers, one_after_another(size, machines), planner_of(size, 0).allowed) == 0
    assert uncovered_layers(layers, all_at_once(size, machines), planner_of(size, 0).allowed) == 0


def test_a_joiner_treats_serving_earlier_and_lower_id_claims_as_fixed() -> None:
    claims = [LayerClaim(peer, held(span)[0], joining) for peer, span, joining in [
        ("a", (0, 1), True), ("b", (1, 2), True), ("c", (2, 3), True), ("d", (3, 4), True), ("e", (4, 5), False),
    ]]  # fmt: skip
    assert fixed_spans(claims, "b", elders=frozenset("d")) == held((0, 1), (3, 4), (4, 5))


# -- moves -------------------------------------------------------------------------------------------------------------


def moves_until_rest(size: ModelSize, machines: Sequence[Machine], spans: list[range]) -> Iterator[list[HeldSpan]]:
    """The swarm after each move, machines looking about in turn; ends when none of them wants to move."""
    resting = 0
    for turn in itertools.cycle(range(len(machines))):
        swarm = [one.holding(span) for one, span in zip(machines, spans, strict=True)]
        others = swarm[:turn] + swarm[turn + 1 :]
        span = better_span(machines[turn], size, swarm[turn], others)
        resting = resting + 1 if span is None else 0
        if resting == len(machines):
            return
        if span is not None:
            spans[turn] = span
            yield [*others, machines[turn].holding(span)]


def test_a_redundant_machine_moves_to_uncovered_layers() -> None:
    assert better_span(Machine(4), plain(8), held((0, 4))[0], held((0, 4))) == range(4, 8)


def test_a_machine_moves_only_if_throughput_rises() -> None:
    """With two machines on the first half, a move gains nothing. With three, it doubles the throughput."""
    assert better_span(Machine(4), plain(8), held((0, 4))[0], held((0, 4), (4, 8))) is None
    assert better_span(Machine(4), plain(8), held((0, 4))[0], held((0, 4), (0, 4), (4, 8))) == range(4, 8)


def test_a_machine_that_alone_covers_layers_stays() -> None:
    assert better_span(Machine(4), plain(8), held((0, 4))[0], held((4, 8), (4, 8), (4, 8))) is None


@settings(max_examples=60)
@given(crowds(), st.randoms(use_true_random=False))
def test_moves_converge_and_each_improves_the_swarm(crowd: tuple[ModelSize, list[Machine]], chance: random.Random) -> None:
    """The initial placement is random, as it is after other machines have left."""
    size, machines = crowd
    spans = [chance.choice(fitting(one, size)) for one in machines]
    swarm = [one.holding(span) for one, span in zip(machines, spans, strict=True)]
    worth = uncovered_layers(len(size.layers), swarm), throughput(len(size.layers), swarm)
    for after in itertools.islice(moves_until_rest(size, machines, spans), 200):
        uncovered, rate = uncovered_layers(len(size.layers), after), throughput(len(size.layers), after)
        assert uncovered < worth[0] or (uncovered == 0 and rate > 1.3 * worth[1])
        worth = uncovered, rate
    assert [*itertools.islice(moves_until_rest(size, machines, spans), 1)] == []


def test_a_machine_in_no_pipeline_moves_only_for_throughput_or_for_a_first_replica() -> None:
    """The last eight layers limit the swarm to 125 frames a second, and the machine fits only six."""
    size, machine = ModelSize((8,) * 11, Ends(0, 5)), Machine(52, layer_seconds=0.001)
    first, last, stray = map(machine.holding, (range(3), range(3, 11), range(1)))
    assert better_span(machine, size, stray, [first, last]) is None
    assert placement.spare_span(resources(machine, size), [first, last]) == range(3)
    assert placement.spare_span(resources(machine, size), [first, first, last]) is None


def settled(size: ModelSize, machines: Sequence[Machine]) -> float:
    """Return the result of a swarm whose machines joined one after another and then moved until they came to rest."""
    spans: list[range] = []
    for one in machines:
        swarm = [other.holding(span) for other, span in zip(machines, spans, strict=False)]
        spans.append(choose_span(one, size, swarm))
    for _ in moves_until_rest(size, machines, spans):
        pass
    return throughput(len(size.layers), [one.holding(span) for one, span in zip(machines, spans, strict=True)])


def best(size: ModelSize, machines: Sequence[Machine]) -> float:
    """Return the best result of all placements."""
    placements = itertools.product(*(fitting(one, size) for one in machines))
    holding = ([one.holding(span) for one, span in zip(machines, spans, strict=True)] for spans in placements)
    return max(throughput(len(size.layers), swarm) for swarm in holding)


@pytest.mark.parametrize("layers", [2, 3, 4])
def test_equally_fast_machines_reach_half_of_the_optimal_throughput(layers: int) -> None:
    """All combinations of memory sizes are tried, for up to three machines."""
    for count in (1, 2, 3):
        for memories in itertools.combinations_with_replacement(range(1, layers + 1), count):
            machines = [Machine(memory, f"peer {number}") for number, memory in enumerate(memories)]
            assert settled(plain(layers), machines) >= 0.5 * best(plain(layers), machines)


@pytest.mark.parametrize("seed", range(20))
def test_machines_up_to_8x_apart_in_speed_reach_a_quarter_of_the_optimal_throughput(seed: int) -> None:
    chance = random.Random(seed)
    layers = chance.randrange(2, 5)
    machines = [Machine(chance.randrange(1, layers + 1), f"peer {n}", chance.choice([0.125, 0.25, 0.5, 1.0])) for n in range(3)]
    assert settled(plain(layers), machines) >= 0.25 * best(plain(layers), machines)
