"""A far node with the whole model against a split whose round takes 175 ms, as a 14B's does across an ocean."""

from dataclasses import replace

import pytest

from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.planning.routes.decode_ahead import Ahead, expected_ahead
from dsd_core.planning.routes.routing import Links, Offer, fastest_pipeline, traversal_seconds
from dsd_core.planning.routes.token_times import TokenTimes

LAYERS, OCEAN = 48, 0.14
LINKS = Links({"near": 0.0, "rest": OCEAN, "whole": OCEAN}, {("near", "rest"): OCEAN})
CASES = pytest.mark.parametrize(
    ("pass_seconds", "node_drafts", "client_drafts", "wins"),
    [
        (0.03, False, True, True),
        (0.05, False, True, False),
        (0.05, True, True, True),
        (0.12, True, True, False),
        (0.12, False, False, True),
        (0.3, False, False, False),
    ],
)


@CASES
def test_routing_credits_the_drafts_of_both_sides(pass_seconds, node_drafts, client_drafts, wins):
    ahead = expected_ahead(pass_seconds, node_drafts=node_drafts, client_drafts=client_drafts)
    offers = {"near": Offer(range(9), 0.005), "rest": Offer(range(9, LAYERS), 0.03)}
    offers["whole"] = Offer(range(LAYERS), pass_seconds, ahead=ahead)
    routes = [("near", "rest"), ("whole",)]
    assert fastest_pipeline(offers, LAYERS, LINKS) == routes[wins]
    assert min(routes, key=lambda route: traversal_seconds(route, offers, LINKS)) == routes[wins]


@CASES
def test_placement_agrees_with_routing(pass_seconds, node_drafts, client_drafts, wins):
    def member(name, other, layers, seconds, **more):
        reach = bytes(min(layers, LAYERS - start) for start in range(LAYERS))
        holder = SpanHolder(name, range(0), Speed(seconds / LAYERS), reach, is_serving=False)
        return replace(holder, round_trips={other: OCEAN}, row_seconds={other: 0.001}, **more)

    near = member("near", "far", 44, 0.02, has_user=True, has_drafter=client_drafts)
    far = member("far", "near", LAYERS, pass_seconds, has_drafter=True, drafts_ahead=node_drafts)
    assert (list(SplitChoice(LAYERS).choose(with_traffic([far, near])).spans) == ["far"]) == wins


@pytest.mark.parametrize("pass_seconds", [0.001, 0.03, 1.0])
@pytest.mark.parametrize("round_trip", [0.0, 0.002, OCEAN])
def test_decoding_ahead_never_counts_as_slower_than_the_clients_own_rounds(pass_seconds, round_trip):
    assert 0 < Ahead(1.0, client_drafts=True).round_seconds(pass_seconds, round_trip) <= pass_seconds + round_trip


def test_neither_a_short_answer_nor_a_burst_sets_the_measured_speed():
    times = TokenTimes()
    times.add("node", 1, 1.0, now=0.0)
    assert times.token_seconds("node", now=0.0) is None
    for tokens, seconds in [(1, 6.4), (63, 0.0)] * 20:
        times.add("node", tokens, seconds, now=0.0)
    assert times.token_seconds("node", now=0.0) == pytest.approx(0.1, rel=0.15)
