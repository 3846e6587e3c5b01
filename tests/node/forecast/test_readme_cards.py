"""The plans for the README's model on cards of about 12 GB, and for a model that one card holds. The headers are true."""

from dataclasses import replace

import pytest

from dsd_core.backends.find import find_model
from dsd_core.backends.siblings import AUTO
from dsd_core.pipelines.memory.objective import AGENT_CONTEXT, SNAPSHOT_PRICES, TARGET_CONTEXT
from dsd_node.forecast import speed
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import plan_swarm
from dsd_node.sizing import SESSION_POSITIONS, Sizing
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

pytestmark = pytest.mark.faults("commands")

MODEL = "qwen3.8-27b"


@pytest.fixture(scope="module", autouse=True)
def hub():
    with hub_of_this_process() as hub:
        yield hub


def planned(model, machines, context=SESSION_POSITIONS):
    return plan_swarm(find_model(model), parse_machines(machines, Sizing(context, drafter=AUTO)))


@pytest.mark.parametrize(
    ("model", "machines", "asked", "context", "snapshots"),
    [
        (MODEL, "11.6+11", SESSION_POSITIONS, TARGET_CONTEXT, 3),
        (MODEL, "11.6+11", 43_000, 43_000, 2),
        (MODEL, "11+11", SESSION_POSITIONS, TARGET_CONTEXT, 2),
        (MODEL, "15.6+11.6", SESSION_POSITIONS, AGENT_CONTEXT, 4),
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
