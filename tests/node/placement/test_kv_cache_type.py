"""When the planner chooses a q8_0 KV cache, and what a dense model spills. Only the headers of the models exist."""

from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.membership.record import Role
from dsd_core.planning.memory.objective import AGENT_CONTEXT, AGENT_SLOWDOWN, TARGET_CONTEXT
from dsd_core.planning.memory.packing import MemoryDemand
from dsd_engine.weights.gguf.conversion.numbers import F16
from dsd_node.node_config import NodeConfig
from dsd_node.sizing import DEFAULT_OPTIONS, Sizing
from tests.engine.weights.gguf.real_sizes import Q6_K, qwen3_30b_a3b, qwen35_27b
from tests.node.placement import home_models
from tests.node.placement.home_models import Q8_0, gpt_oss_120b, llama_70b, qwen3_8b
from tests.node.placement.test_homes import pc, plan_of


def layout_of(model, card_gib, sizing=None):
    """Return the layout and the context of a whole model on one card."""
    plan = plan_of(model, pc(60, ("cuda", card_gib, 300)), sizing)
    layout = plan.planner.layout(plan.all_layers)
    return layout, plan.planner.context_tokens(layout)


def test_q8_0_buys_the_target_context_in_place_of_a_spill_and_the_layout_says_so(tmp_path):
    layout, context = layout_of(qwen3_8b(tmp_path), 9)
    assert (layout.quantises_kv, layout.spills, context >= TARGET_CONTEXT) == (True, False, True)
    assert layout.describe().endswith(", q8_0 KV cache")


def test_q8_0_buys_a_longer_context_only_if_the_user_asks_for_it(tmp_path):
    model = qwen35_27b(tmp_path)
    usual, context = layout_of(model, 20)
    asked, _ = layout_of(model, 20, Sizing(context + 8192))
    assert (usual.quantises_kv, context >= TARGET_CONTEXT) == (False, True)
    assert (asked.quantises_kv, asked.spills) == (True, False)


def test_a_mixture_rather_spills_experts_than_pays_for_the_conversion(tmp_path):
    layout, context = layout_of(qwen3_30b_a3b(tmp_path), 11)
    assert (layout.quantises_kv, layout.host_experts > 0, context >= TARGET_CONTEXT) == (False, True, True)


def test_a_type_that_the_user_has_set_stays(tmp_path):
    layout, context = layout_of(qwen3_8b(tmp_path), 9, Sizing(options=DEFAULT_OPTIONS.with_kv_setting("f16")))
    assert (layout.quantises_kv, context < TARGET_CONTEXT) == (False, True)


@pytest.mark.parametrize(("tensor_type", "may_quantise"), [(Q6_K, True), (Q8_0, False), (F16, False)])
def test_q8_0_is_no_choice_for_weights_of_8_bits_or_more(tmp_path, monkeypatch, tensor_type, may_quantise):
    monkeypatch.setattr(home_models, "q4_k_m", lambda layer, name: tensor_type)
    plan = plan_of(qwen3_8b(tmp_path), pc(60, ("cuda", 12, 300)))
    assert (plan.planner.parts.quantised is not None) == may_quantise


def test_gpt_oss_gets_q8_0_only_by_the_setting(tmp_path):
    model, machine = gpt_oss_120b(tmp_path), pc(60, ("cuda", 12, 300))
    usual = plan_of(model, machine).planner.parts
    asked = plan_of(model, machine, Sizing(options=DEFAULT_OPTIONS.with_kv_setting("q8_0"))).planner.parts
    assert usual.quantised is None
    assert asked.layers[1].token_bytes == pytest.approx(usual.layers[1].token_bytes * 8.5 / 16)


def test_a_machine_without_a_gpu_keeps_f16(tmp_path):
    assert plan_of(qwen3_8b(tmp_path), pc(9)).planner.parts.quantised is None


def test_a_span_that_gets_nothing_of_a_full_gpu_keeps_f16(tmp_path):
    layout, _ = layout_of(qwen3_8b(tmp_path), 0.2)
    assert (layout.gpus, layout.quantises_kv) == ((), False)


@pytest.mark.parametrize(
    ("changes", "is_private", "setting"),
    [({}, True, "auto"), ({}, False, "f16"), ({"deterministic": True}, True, "f16"), ({"role": Role.DRAFTER}, True, "f16")],
)
def test_only_a_stage_of_a_private_swarm_that_is_not_deterministic_lets_the_planner_choose(changes, is_private, setting):
    config = NodeConfig(None, None, Address.parse("127.0.0.1:0"), **changes)
    assert config.for_planning(is_private=is_private).sizing.options.kv_setting == setting


def test_a_dense_model_spills_all_feed_forward_weights_before_any_layer(tmp_path):
    model = llama_70b(tmp_path)
    layouts = [layout_of(model, gib)[0] for gib in (40, 24, 8)]
    assert [(layout.cpu_layers > 0, layout.host_ffn == 80) for layout in layouts] == [
        (False, False),
        (False, False),
        (True, True),
    ]
    assert 0 < layouts[0].host_ffn < layouts[1].host_ffn
    assert f"feed-forward weights of 0:{layouts[0].host_ffn} in host memory" in layouts[0].describe()


def test_layers_attend_on_the_cpu_for_the_context_of_agents_only_at_its_price(tmp_path):
    model = qwen35_27b(tmp_path)
    layout, context = layout_of(model, 9.5)
    plan = plan_of(model, pc(60, ("cuda", 9.5, 300)))
    demand = replace(MemoryDemand.of(layout), tokens=TARGET_CONTEXT)
    shorter = plan.planner.packer_of(layout).fastest(layout.span, plan.planner.hardware, demand)
    assert (shorter.cpu_layers, layout.cpu_layers > 0, context >= AGENT_CONTEXT) == (0, True, True)
    assert layout.relative_time <= AGENT_SLOWDOWN * shorter.relative_time


def test_cpu_moe_leaves_a_dense_model_on_the_gpu(tmp_path):
    layout, _ = layout_of(qwen3_8b(tmp_path), 12, Sizing(options=replace(DEFAULT_OPTIONS, cpu_moe=True)))
    assert not layout.uploads
