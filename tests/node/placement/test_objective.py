"""The objective's plans for gaming PCs and the catalogue's models. Only the headers of the models exist."""

import math
from dataclasses import replace
from functools import cache

import pytest

from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.objective import AGENT_CONTEXT, SURPLUS_SLOWDOWN, UPLOAD_PASS_ROWS
from dsd_core.planning.memory.stage_plan import StagePlanner
from dsd_core.planning.partition.forecast import forecast
from dsd_core.sizes import GIB
from testbed.placement.gaming_homes import HOMES, MODELS, UP, HollowTarget, token_seconds

MIXTURE = "qwen3.6-35b"


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return cache(lambda name: HollowTarget(name, tmp_path_factory.mktemp("hollow")))


def spans_of(found):
    return {stage.machine: stage.plan.layout.span for stage in found.stages}


@pytest.mark.faults("core")
@pytest.mark.parametrize(("home", "machines", "upload_rows"), [("16+12", 2, set()), ("24+8", 1, {UPLOAD_PASS_ROWS})])
def test_a_large_mixture_gets_its_head_and_an_agents_context(target, home, machines, upload_rows):
    found = target(MIXTURE).forecast(home)
    assert found.has_head
    assert found.context >= AGENT_CONTEXT
    assert len(found.stages) == machines, "one PC is faster on 24+8, and a surplus of context is worth no second"
    assert not found.has_drafter
    assert found.spilled_bytes < 4 * GIB
    assert {stage.plan.layout.pass_rows for stage in found.stages if stage.plan.layout.uploads} == upload_rows


@pytest.mark.faults("core")
@pytest.mark.parametrize("home", HOMES)
@pytest.mark.parametrize("model", MODELS)
def test_a_plan_is_within_a_tenth_of_one_by_hand_and_has_the_context_that_is_due(target, model, home):
    found, by_hand = target(model).forecast(home), target(model).by_hand(home)
    if math.isinf(by_hand.seconds):
        assert model == "gpt-oss-120b"
        assert (found is None) == (home == "12+mac")
        return
    assert found.has_head
    assert token_seconds(found) <= 1.1 * by_hand.seconds
    assert found.context >= AGENT_CONTEXT or by_hand.context < AGENT_CONTEXT


@pytest.mark.faults("core")
@pytest.mark.parametrize("home", ["8+8", "12+12", "16+12", "24+8"])
@pytest.mark.parametrize("model", MODELS)
def test_machines_that_serve_their_plan_keep_it_although_their_speeds_waver(target, model, home):
    machines = target(model).machines(home)
    spans = spans_of(forecast(machines))
    for factor in (0.9, 1.0, 1.1):
        first, second = (replace(each, span=spans.get(each.name, range(0))) for each in machines)
        assert spans_of(forecast([replace(first, speed=first.speed.scaled(factor)), second])) == spans, factor


@pytest.mark.faults("core")
def test_large_passes_are_not_charged_to_the_context(target):
    found = target("gemma4-26b").forecast("12+8")
    assert target("gemma4-26b").by_hand("12+8").context == AGENT_CONTEXT <= found.context
    assert {stage.plan.layout.pass_rows for stage in found.stages if stage.plan.layout.uploads} == {UPLOAD_PASS_ROWS}


def test_a_span_that_just_fits_a_card_without_a_desktop_spills_for_an_agents_context(target):
    planner = target(MIXTURE).machine("12").planner
    hardware = planner.hardware.with_budgets([planner.hardware.gpus[0].budget + GIB])
    assert StagePlanner(planner.parts, hardware, planner.workload, planner.head_parts).plan(range(20)).context >= AGENT_CONTEXT


@pytest.mark.faults("core")
@pytest.mark.parametrize("round_trip", [0.0002, 0.003, 0.012, 0.06])
def test_no_round_trip_costs_a_large_mixture_its_head_or_an_agents_context(target, round_trip):
    found = forecast(target(MIXTURE).machines("16+12"), round_trip)
    assert (found.has_head, found.context >= AGENT_CONTEXT) == (True, True)


@pytest.mark.faults("core")
def test_a_split_that_was_planned_without_the_head_keeps_an_agents_context_with_it(target):
    """A node finds the head only when it loads, if the hub was away while it planned."""
    large, small = target(MIXTURE).machines("16+12")
    unaware = replace(large, planner=StagePlanner(large.planner.parts, large.planner.hardware, large.planner.workload))
    span = spans_of(forecast([unaware, small]))[large.name]
    assert span == range(17, 40)
    assert (large.planner.plan(span).has_head, large.planner.plan(span).context >= AGENT_CONTEXT) == (True, True)


def test_a_serving_split_without_the_head_moves_to_one_with_it(target):
    large, small = target(MIXTURE).machines("16+12")
    tight = replace(small.planner.hardware, spill_budget=0)
    workload, head_parts = small.planner.workload, small.planner.head_parts
    small = replace(small, planner=StagePlanner(small.planner.parts, tight, workload, head_parts))
    assert not small.planner.plan(range(23, 40)).has_head
    found = forecast([replace(large, span=range(23)), replace(small, span=range(23, 40))])
    assert found.has_head


@pytest.mark.sampled("core")
@pytest.mark.parametrize("card", ["16", "12", "24"])
def test_beside_a_head_a_draft_model_costs_no_span_time_or_context(target, card):
    beside, alone = (target(MIXTURE).machine(card, replace(UP, drafter=name)).planner for name in ("auto", None))
    with_drafter = 0
    for span in (range(*ends) for cut in range(4, 40, 4) for ends in ((0, cut), (cut, 40))):
        shared, own = beside.plan(span), alone.plan(span)
        assert (shared.layout.spilled_bytes, shared.has_head) == (own.layout.spilled_bytes, own.has_head), span
        assert shared.context >= own.context, span
        assert not (shared.layout.reserved_bytes and shared.layout.spills), span
        with_drafter += shared.layout.reserved_bytes > 0
    assert with_drafter > 0, "it still gets spare memory"


def test_a_draft_model_beside_a_head_may_take_the_allowance_between_homes_and_its_own_gain_if_named(target):
    planner, span = target(MIXTURE).machine("12").planner, range(30)

    def layout(**changes):
        return MemoryPlanner(planner.parts, planner.hardware, replace(planner.workload, **changes)).layout(span)

    at_home, distant, named = layout(), layout(is_distant=True), layout(is_drafter_named=True)
    assert (at_home.spills, at_home.reserved_bytes) == (True, 0)
    assert distant.reserved_bytes == named.reserved_bytes > 0
    assert distant.relative_time <= SURPLUS_SLOWDOWN * at_home.relative_time


def test_with_a_second_model_the_draft_model_gives_way_before_weights_spill(target):
    def layouts(sizing):
        planner = target(MIXTURE).machine("12", sizing).planner
        headless = MemoryPlanner(planner.parts, planner.hardware, replace(planner.workload, has_head=False))
        return [headless.layout(range(stop)) for stop in range(4, 30, 3)]

    usual = replace(UP, options=replace(UP.options, reserved=2 * GIB))
    also = replace(usual, second_model="small")
    assert any(layout.spills and layout.reserved_bytes for layout in layouts(usual))
    assert any(layout.reserved_bytes for layout in layouts(also))
    for layout, alone in zip(layouts(also), layouts(replace(also, drafter=None)), strict=True):
        assert layout.spilled_bytes == alone.spilled_bytes
        assert not (layout.spills and layout.reserved_bytes)


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("home", "before_upgrade"), [("16+12", 108_448), ("24+8", 195_392), ("12+12", 97_728)])
def test_a_context_that_the_user_asks_for_stands(target, home, before_upgrade):
    assert target(MIXTURE).forecast(home).context < before_upgrade
    assert target(MIXTURE).forecast(home, replace(UP, context_length=before_upgrade)).context >= before_upgrade
