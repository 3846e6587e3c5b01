"""Choosing the fastest pipeline of peers that covers the model."""

import itertools
from collections.abc import Iterator, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsd_core.errors import NotCovered
from dsd_core.planning.routes.routing import (
    DEFAULT_RTT_SECONDS,
    MIN_MIGRATION_GAIN_SECONDS,
    Links,
    Offer,
    fastest_pipeline,
    is_worth_migrating,
    traversal_seconds,
)

LAYERS = 6


def offers(**spans: range) -> dict[str, Offer]:
    return {peer: Offer(span) for peer, span in spans.items()}


def test_the_shortest_pipeline_is_chosen_without_measurements() -> None:
    assert fastest_pipeline(offers(a=range(0, 4), b=range(4, 8), whole=range(8)), 8, Links()) == ("whole",)


def test_stages_are_ordered_by_their_layers() -> None:
    assert fastest_pipeline(offers(c=range(5, 8), a=range(0, 2), b=range(2, 5)), 8, Links()) == ("a", "b", "c")


def test_overlapping_spans_form_no_pipeline() -> None:
    with pytest.raises(NotCovered, match="from layer 5 of 8"):
        fastest_pipeline(offers(a=range(0, 5), b=range(4, 8)), 8, Links())


def test_the_first_listed_peer_wins_a_tie() -> None:
    assert fastest_pipeline(offers(b=range(8), a=range(8)), 8, Links()) == ("b",)


def test_the_error_suggests_layers_if_no_stage_has_the_first_one() -> None:
    with pytest.raises(NotCovered, match="--layers 0:8"):
        fastest_pipeline(offers(b=range(4, 8)), 8, Links())


def test_the_peer_with_the_lower_latency_is_chosen() -> None:
    assert fastest_pipeline(offers(far=range(8), near=range(8)), 8, Links({"far": 0.1, "near": 0.01})) == ("near",)


def test_two_near_peers_are_better_than_one_far_away() -> None:
    links = Links({"a": 0.01, "b": 0.01, "far": 0.2}, {("a", "b"): 0.002})
    assert fastest_pipeline(offers(far=range(8), a=range(4), b=range(4, 8)), 8, links) == ("a", "b")


def test_the_latency_from_the_last_stage_to_the_client_affects_the_choice() -> None:
    links = Links({"first": 0.01, "far": 0.2, "near": 0.01}, {("first", "far"): 0.01, ("first", "near"): 0.05})
    assert fastest_pipeline(offers(first=range(4), far=range(4, 8), near=range(4, 8)), 8, links) == ("first", "near")


def test_a_distant_fast_stage_beats_a_near_slow_one() -> None:
    slow, quick = Offer(range(8), seconds=0.5), Offer(range(8), seconds=0.1)
    assert fastest_pipeline({"slow": slow, "quick": quick}, 8, Links({"slow": 0.01, "quick": 0.3})) == ("quick",)


def test_a_link_measured_as_fast_is_preferred_to_an_unmeasured_one() -> None:
    assert fastest_pipeline(offers(unknown=range(8), known=range(8)), 8, Links({"known": DEFAULT_RTT_SECONDS / 2})) == (
        "known",
    )


def test_an_unmeasured_link_is_estimated_as_the_path_through_the_client() -> None:
    assert Links({"a": 0.02, "b": 0.03}).between("a", "b") == pytest.approx(0.05)


def test_the_slower_of_two_reports_of_a_link_is_used() -> None:
    """Otherwise a peer could attract sessions by claiming a low latency."""
    links = Links({}, {("liar", "honest"): 0.0, ("honest", "liar"): 0.08})
    assert links.between("liar", "honest") == links.between("honest", "liar") == 0.08


@pytest.mark.parametrize(
    ("seconds", "than", "moves"),
    [
        (0.05, 0.1, True),
        (0.09, 0.1, False),
        (0.1, 0.1, False),
        (0.2, 0.1, False),
        (0.001, 0.001 + 0.9 * MIN_MIGRATION_GAIN_SECONDS, False),
    ],
)
def test_a_session_migrates_only_for_a_large_enough_gain(seconds: float, than: float, moves: bool) -> None:
    assert is_worth_migrating(seconds, than) is moves


@given(st.floats(0, 10), st.floats(0, 10))
def test_migration_is_never_worthwhile_in_both_directions(one: float, other: float) -> None:
    assert not (is_worth_migrating(one, other) and is_worth_migrating(other, one))


@st.composite
def swarms(draw: st.DrawFn) -> tuple[dict[int, Offer], Links[int]]:
    """Up to six peers with spans, times and links of any sort; some links nobody measured."""
    seconds = st.integers(0, 200).map(lambda milliseconds: milliseconds / 1000)
    span = st.tuples(st.integers(0, LAYERS - 1), st.integers(1, LAYERS)).filter(lambda ends: ends[0] < ends[1])
    offer = st.builds(lambda ends, time, full: Offer(range(*ends), time, full), span, seconds, st.booleans())
    found = draw(st.lists(offer, max_size=6))
    peers = range(len(found))
    own = draw(st.dictionaries(st.sampled_from(peers), seconds)) if found else {}
    pairs = list(itertools.permutations(peers, 2))
    stated = draw(st.dictionaries(st.sampled_from(pairs), seconds)) if pairs else {}
    return dict(enumerate(found)), Links(own, stated)


def all_chains(spans: Mapping[int, Offer], reached: int = 0) -> Iterator[tuple[int, ...]]:
    if reached == LAYERS:
        yield ()
    for peer, offer in spans.items():
        if offer.span.start == reached:
            yield from ((peer, *rest) for rest in all_chains(spans, offer.span.stop))


@pytest.mark.faults("core")
@given(swarms())
def test_the_chosen_pipeline_matches_an_exhaustive_search(swarm: tuple[dict[int, Offer], Links[int]]) -> None:
    spans, links = swarm
    chains = list(all_chains(spans))
    if not chains:
        with pytest.raises(NotCovered):
            fastest_pipeline(spans, LAYERS, links)
        return
    found = fastest_pipeline(spans, LAYERS, links)
    assert found in chains
    soonest = min(traversal_seconds(peers, spans, links) for peers in chains)
    assert traversal_seconds(found, spans, links) == pytest.approx(soonest)


def test_a_slow_uplink_is_used_as_the_last_stage_only() -> None:
    spans = offers(slow_first=range(3), fast_first=range(3), slow_last=range(3, 6), far_last=range(3, 6))
    round_trips = {"slow_first": 0.02, "fast_first": 0.05, "slow_last": 0.02, "far_last": 0.05}
    rows = {(sender, receiver): 0.009 for sender in ("slow_first", "slow_last") for receiver in spans}
    assert fastest_pipeline(spans, LAYERS, Links(round_trips, row_seconds=rows)) == ("fast_first", "slow_last")


def test_the_users_own_machine_goes_first_and_is_followed_by_its_neighbour() -> None:
    spans = offers(other=range(3), own=range(3), far=range(3, 6), near=range(3, 6))
    stated = {("own", "near"): 0.02, ("own", "far"): 0.09, ("other", "near"): 0.02, ("other", "far"): 0.02}
    links = Links({"own": 0.0002, "other": 0.03, "near": 0.04, "far": 0.04}, stated)
    assert fastest_pipeline(spans, LAYERS, links) == ("own", "near")
