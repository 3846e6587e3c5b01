"""The plans for the README's model on cards of about 12 GB, and for a model that one card holds. The headers are true."""

from dataclasses import replace

import pytest

from dsd_core.planning.memory.objective import AGENT_CONTEXT, SNAPSHOT_PRICES, TARGET_CONTEXT
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import AUTO
from dsd_node.forecast import speed
from dsd_node.forecast.faster_context import plan_with_faster_setting
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import plan_swarm
from dsd_node.forecast.wording import plan_rows
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

pytestmark = pytest.mark.faults("commands")

MODEL = "qwen3.8-27b"


@pytest.fixture(scope="module", autouse=True)
def hub():
    with hub_of_this_process() as hub:
        yield hub


def planned(model, machines, context=None):
    return plan_swarm(find_model(model), parse_machines(machines, Sizing(context, drafter=AUTO)))


@pytest.mark.parametrize(
    ("model", "machines", "asked", "context", "snapshots"),
    [
        (MODEL, "11.6+11", None, TARGET_CONTEXT, 3),
        (MODEL, "11.6+11", 43_000, 43_000, 2),
        (MODEL, "11+11", None, TARGET_CONTEXT, 2),
        (MODEL, "15.6+11.6", None, AGENT_CONTEXT, 4),
        (f"{MODEL}:IQ4_XS", "11+11", AGENT_CONTEXT, AGENT_CONTEXT, 3),
    ],
)
def test_two_cards_hold_the_context_with_the_head_and_snapshots_and_spill_nothing(model, machines, asked, context, snapshots):
    plan = planned(model, machines, asked)
    assert (plan.spilled_bytes, plan.draft_head) == (0, "mtp")
    assert context <= plan.context_length == min(stage.cells for stage in plan.stages)
    assert min(stage.snapshots for stage in plan.stages) == snapshots


def test_spare_memory_holds_a_further_conversations_state_in_a_public_swarm_too():
    private = parse_machines("15.6+15.6", Sizing(drafter=AUTO))
    public = [replace(each, resources=replace(each.resources, grants_all_cells=False)) for each in private]
    plans = [plan_swarm(find_model(MODEL), machines) for machines in (private, public)]
    assert [min(stage.sequences for stage in plan.stages) for plan in plans] == [3, 3]


@pytest.mark.rotating
@pytest.mark.parametrize("tenths", range(100, 131))
def test_equal_cards_from_10_to_13_gb_all_get_the_target_context(tenths):
    assert planned(MODEL, f"{tenths / 10}+{tenths / 10}").context_length >= TARGET_CONTEXT


@pytest.mark.parametrize("machines", ["7.75", "8.5", "11.6+11.6"])
def test_a_model_that_one_card_holds_neither_spills_nor_takes_a_second_for_its_context(machines):
    plan = planned("qwen3-8b", machines)
    assert (len(plan.stages), plan.spilled_bytes) == (1, 0)


def test_q8_0_keeps_the_target_context_of_a_mixture_that_one_card_just_holds():
    plan = planned("qwen3-coder-30b", "22")
    assert (plan.context_length >= TARGET_CONTEXT, plan.spilled_bytes) == (True, 0)


def test_the_forecast_prices_the_fewest_snapshots_of_any_stage(monkeypatch):
    priced = planned(MODEL, "11+11").tokens_per_second
    monkeypatch.setattr(speed, "SNAPSHOT_PRICES", dict.fromkeys(SNAPSHOT_PRICES, 1.0))
    assert planned(MODEL, "11+11").tokens_per_second / priced == pytest.approx(28.8 / 26.3, rel=0.005)


@pytest.mark.parametrize(
    ("machines", "asked", "rate"), [("10.6+10.6", 8192, 34), ("10.8+10.8", 16_384, 34), ("19", 16_384, 50)]
)
def test_the_faster_setting_is_named_where_the_default_spills_and_keeps_its_promise(machines, asked, rate):
    usual = plan_with_faster_setting(find_model(MODEL), parse_machines(machines, Sizing(drafter=AUTO)))
    given = planned(MODEL, machines, asked)
    assert usual.spilled_bytes > given.spilled_bytes == 0
    assert given.context_length >= asked
    assert given.tokens_per_second == usual.faster.tokens_per_second >= rate
    assert plan_rows(usual)["faster"][0].startswith(f"`dsd up --context-length {asked}` ")


@pytest.mark.parametrize(("machines", "asked"), [("11.6+11", None), ("10.6+10.6", AGENT_CONTEXT)])
def test_no_setting_is_named_if_nothing_spills_or_the_owner_has_chosen(machines, asked):
    plan = plan_with_faster_setting(find_model(MODEL), parse_machines(machines, Sizing(asked, drafter=AUTO)))
    assert (plan.faster, "faster" in plan_rows(plan)) == (None, False)


def test_a_machine_that_still_lacks_the_setting_is_named():
    first, second = parse_machines("10+10", Sizing(drafter=AUTO))
    first = replace(first, resources=replace(first.resources, context_length=8192))
    faster = plan_with_faster_setting(find_model(MODEL), [first, second]).faster
    assert (faster.context_length, faster.machines) == (8192, (second.name,))


def test_little_ram_costs_a_large_card_neither_context_nor_speed():
    short, ample = planned(MODEL, "23.6/8"), planned(MODEL, "23.6")
    assert short.context_length == ample.context_length >= AGENT_CONTEXT
    assert short.tokens_per_second == ample.tokens_per_second


def test_a_shorter_context_is_no_slower_on_unequal_cards_that_spill():
    rates = [planned(MODEL, "11.6+7.6", asked).tokens_per_second for asked in (4096, 8192, 16_384)]
    assert rates == sorted(rates, reverse=True)
