"""The memory that a node with the whole model has for a draft model of its own, beside its gateway's."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.sizes import GIB
from dsd_node.forecast.outline import Outline
from dsd_node.rpc.stage import kv_budget_bytes
from tests.node.forecast.test_swarm_plan import hub, model_named, pcs

__all__ = ["hub"]

pytestmark = pytest.mark.faults("commands")


def loaded_on(card):
    """Return a plan, and a stand-in for its span whose free bytes are those of llama.cpp's backend."""
    [machine] = pcs(card)
    plan = Outline.of(model_named("qwen3-8b")).plan_on(machine.resources)
    layout, cell = plan.planner.layout(plan.all_layers), sum(each.token_bytes for each in plan.planner.parts.layers)
    free = layout.gpus[0].cache_limit
    span = SimpleNamespace(layout=layout, weight_bytes=5 * GIB, free_bytes=lambda: free, kv_bytes=cell.__mul__)
    return plan, span


def spare_bytes(plan, span, memory=None):
    return plan.spare_bytes(span, plan.kv_budget(span, kv_budget_bytes(span, plan.source), memory), memory)


@pytest.mark.parametrize(("card", "fits"), [("12", False), ("24", True), ("48", True)])
def test_a_large_card_has_memory_for_a_second_draft_model(card, fits):
    plan, span = loaded_on(card)
    assert span.layout.reserved_bytes
    assert (spare_bytes(plan, span) >= plan.drafter_bytes) == fits


def test_nothing_is_spare_if_the_kv_cache_gets_the_rest_of_the_owners_limit():
    plan, span = loaded_on("24")
    span.layout = replace(span.layout, pass_rows=4 * PASS_ROWS)  # Their buffers are within the limit too.
    assert spare_bytes(plan, span, memory=15 * GIB) == 0
