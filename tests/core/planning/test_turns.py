"""Which models a swarm has stored, and when requests for one make it switch."""

from dataclasses import replace
from itertools import pairwise

import pytest

from dsd_core.errors import NotCovered
from dsd_core.membership.orders import SwitchInfo
from dsd_core.planning.switch.stored import StoredSpan, stored_models
from dsd_core.planning.switch.switch_follower import Actions, FollowerInputs, SwitchFollower
from dsd_core.planning.switch.switch_leader import ModelTurn, SwitchLeader
from dsd_core.planning.switch.turns import FAILURE_ROUNDS, MIN_IDLE_ROUNDS, MIN_TURN_ROUNDS, Turns
from dsd_core.wire.stored_spans import stored_from_wire, stored_to_wire
from tests.core.planning.test_switch_steps import FIRST, LAST, NEW, OFFER, OLD, ORDERED, PROPOSED, SIZE, answer, node

STEP = 0.5


def simulate(wanted_at, switch_rounds, rounds=3600):
    """Return when each switch began, and to which model. `wanted_at(now)` lists the models that requests use or wait for."""
    turns, served, now, switches, ends_at = Turns(), "a", 0.0, [], None
    while now < rounds:
        for model in wanted_at(now):
            turns.on_demand(model, now)
        if ends_at is None and (model := turns.next_model(served, now)):
            switches.append((now, model))
            ends_at = now + switch_rounds
        elif ends_at is not None and now >= ends_at:
            served, ends_at = switches[-1][1], None
            turns.on_switched(served, switch_rounds, now)
        now += STEP
    return switches


@pytest.mark.parametrize(("switch_rounds", "share"), [(2, 0.07), (10, 0.21), (30, 0.21), (90, 0.44)])
def test_two_busy_apps_lose_a_bounded_share_of_the_time_to_switches(switch_rounds, share):
    switches = simulate(lambda now: "ab", switch_rounds)
    assert share - 0.03 < (len(switches) - 1) * switch_rounds / switches[-1][0] <= share


def test_three_busy_apps_take_turns_and_none_waits_beyond_a_client_s_timeout():
    switches = simulate(lambda now: "abc", 90)
    assert [model for _, model in switches[:7]] == list("bcabcab")
    assert max(later - earlier for (earlier, _), (later, _) in pairwise(switches[::3])) - 120 < 540


def test_one_user_switches_at_once_and_back_after_a_short_pause():
    assert simulate(lambda now: "b" if now < 4 else "a", 2, rounds=100) == [(0.0, "b"), (3.5 + MIN_IDLE_ROUNDS, "a")]


def test_the_pauses_of_a_tool_loop_do_not_end_a_turn():
    switches = simulate(lambda now: "ab" if now % 4 == 0 or now < 3 else "a", 2, rounds=40)
    assert switches == [(0.0, "b"), (2 + MIN_TURN_ROUNDS, "a")]


def test_a_request_that_has_given_up_causes_no_switch():
    assert simulate(lambda now: "ab" if now < 10 else "b", 2) == [(0.0, "b")]


def test_a_failed_switch_is_reported_for_a_while_instead_of_repeated():
    turns = Turns()
    turns.on_demand("b", 0.0)
    turns.on_failed("b", "no memory", 1.0)
    assert (turns.on_demand("b", 2.0), turns.next_model("a", 2.0)) == ("no memory", None)
    assert (turns.on_demand("b", 1 + FAILURE_ROUNDS), turns.next_model("a", 1 + FAILURE_ROUNDS)) == ("", "b")


def span(layers, model=NEW, context_tokens=4096):
    return StoredSpan(model, layers, 8, context_tokens, 8192, 1 << 30, "llama", "Q4_K_M", 1_700_000_000)


def test_a_model_is_stored_if_the_founder_knows_it_and_the_spans_form_a_pipeline():
    [whole] = stored_models([span(FIRST)], [span(LAST, context_tokens=2048), span(range(8), OLD)])
    assert (whole.model, whole.missing_layers, whole.context_tokens) == (NEW, 0, 2048)
    assert [each.missing_layers for each in stored_models([span(range(0))], [span(LAST)])] == [4]
    assert stored_models([span(range(0))], [span(range(0))]) == []


def test_a_small_spare_does_not_shorten_the_context_of_a_stored_model():
    spares = span(LAST, context_tokens=512), span(range(2, 8), context_tokens=8192)
    [stored] = stored_models([span(FIRST)], [span(LAST, context_tokens=2048), *spares])
    assert stored.context_tokens == 2048


def test_invalid_stored_spans_of_a_peer_are_left_out():
    invalid = [span(range(9)), span(range(5, 2)), span(FIRST, replace(NEW, manifest_hash="ab"))]
    invalid.append(replace(span(FIRST), num_layers=10**6))
    assert stored_from_wire([stored_to_wire(each) for each in (*invalid, span(LAST))]) == [span(LAST)]


def test_for_a_request_a_node_takes_its_stored_span_or_none():
    proposed, ordered = replace(PROPOSED, is_stored_only=True), replace(ORDERED, is_stored_only=True)
    both = [node("a", answer()), node("b", answer())]
    assert (
        SwitchFollower("b" * 52).step(FollowerInputs(proposed, both, OLD, replace(OFFER, stored=FIRST)), 0.0).download == FIRST
    )
    without = SwitchFollower("b" * 52)
    for order in (proposed, ordered):
        assert without.step(FollowerInputs(order, both, OLD, OFFER), 0.0) == Actions(SwitchInfo(order.sequence, bytes(8)), NEW)
    assert without.step(FollowerInputs(ordered, both, OLD, OFFER), 1.0) == Actions(SwitchInfo())
    again = [node("a", model=NEW, span=FIRST), node("b", answer(sequence=4))]
    assert without.step(FollowerInputs(replace(ORDERED, sequence=4), again, OLD, OFFER), 2.0).download == LAST


def test_the_founder_orders_a_requested_model_only_if_the_stored_spans_suffice():
    proposed, nothing = replace(PROPOSED, is_stored_only=True), node("c", answer(fits=0))
    first, last = node("a", answer(FIRST, fits=8, is_ready=True)), node("b", answer(LAST, is_ready=True))
    assert isinstance(SwitchLeader("new", SIZE, 0.0).step([first, nothing], proposed, 1.0), NotCovered)
    assert SwitchLeader("new", SIZE, 0.0).step([first, last, nothing], proposed, 1.0) is ModelTurn.ORDER
