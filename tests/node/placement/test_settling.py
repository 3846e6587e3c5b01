"""A joining node revises its claim with what arrives while it waits and plans."""

from types import SimpleNamespace

import pytest

from dsd_core.membership.record import PlacementInfo, State
from dsd_node.placement import layer_choice
from dsd_node.placement.layer_choice import LayerChoice
from testbed.simulation.world import simulated


def claim_of(peer, span=range(2)):
    return SimpleNamespace(record=SimpleNamespace(peer=peer, state=State.JOINING, holding=SimpleNamespace(span=span)))


@pytest.fixture(autouse=True)
def records_without_figures(monkeypatch):
    monkeypatch.setattr(layer_choice, "with_listed_figures", lambda record: record)


async def settled(layers, on_survey=None):
    """Settle with a plan whose choice is `layers(gossiper, records)`."""
    gossiper = SimpleNamespace(records=[], last_records=[], round_trips={}, has_arrivals=False, announce=lambda _: None)
    plan = SimpleNamespace(last_layers=None, all_layers=range(4), offer=PlacementInfo, sizes=dict, members=lambda _: [])
    plan.layers = lambda peer, records, *_: layers(gossiper, records)
    choice = LayerChoice("me", gossiper, round_seconds=0.001)

    async def survey():
        if on_survey:
            on_survey([record.peer for record in choice.records])

    choice.survey = survey
    return await choice.settle(plan, lambda span: span)


@simulated
async def test_a_claim_that_arrives_during_the_last_check_is_not_missed():
    calls = []

    def layers(gossiper, records):
        calls.append(records)
        if len(calls) == 2:
            gossiper.records = [claim_of("other")]
        return range(2, 4) if records else range(2)

    assert await settled(layers) == range(2, 4)


@simulated
async def test_the_link_to_a_peer_that_arrives_after_the_first_claim_is_measured_once_and_counts():
    surveys = []

    def layers(gossiper, records):
        gossiper.announce = lambda _: setattr(gossiper, "records", [claim_of("other")])
        return range(2, 4) if ["other"] in surveys else range(2)

    assert await settled(layers, surveys.append) == range(2, 4)
    assert surveys == [[], ["other"]]


async def settled_among(monkeypatch, views):
    """Settle among the peers a and b. Each view is their claims and this node's choice; the last one lasts."""

    def covers(records, num_layers):
        return {layer for record in records for layer in record.holding.span} == set(range(num_layers))

    def announce(own_record):
        nonlocal own
        own = [SimpleNamespace(record=own_record())]
        gossiper.records = own + [claim_of(peer, span) for peer, span in zip("ab", views[0][0], strict=True)]

    def choose(*_):
        _, chosen = views.pop(0) if len(views) > 1 else views[0]
        return chosen

    async def let_spread():
        announce(lambda: own[0].record)

    monkeypatch.setattr(layer_choice, "form_pipeline", covers)
    monkeypatch.setattr(layer_choice, "replace", lambda value, **_: value)
    own, gossiper = [], SimpleNamespace(records=[], last_records=[], round_trips={}, has_arrivals=False, announce=announce)
    plan = SimpleNamespace(last_layers=None, all_layers=range(3), offer=PlacementInfo, sizes=dict, members=list, layers=choose)
    choice = LayerChoice("me", gossiper, round_seconds=0.001)
    choice._let_spread = let_spread
    return await choice.settle(plan, lambda span: claim_of("me", span).record)


FIRST, SECOND, THIRD = range(1), range(1, 2), range(2, 3)


@simulated
async def test_a_node_waits_for_the_dispute_of_two_others_which_may_take_its_layers(monkeypatch):
    views = [((FIRST, FIRST), THIRD), ((FIRST, FIRST), THIRD), ((FIRST, THIRD), SECOND), ((FIRST, THIRD), SECOND)]
    assert await settled_among(monkeypatch, views) == SECOND


@simulated
async def test_new_timings_do_not_undo_a_claim_that_completes_the_pipeline(monkeypatch):
    views = [((FIRST, THIRD), FIRST), ((FIRST, THIRD), SECOND), ((FIRST, THIRD), THIRD)]
    assert await settled_among(monkeypatch, views) == SECOND


@simulated
async def test_a_claim_of_the_whole_model_still_gives_way_to_a_split(monkeypatch):
    views = [((SECOND, THIRD), SECOND), ((SECOND, THIRD), range(3)), ((SECOND, THIRD), FIRST)]
    assert await settled_among(monkeypatch, views) == FIRST
