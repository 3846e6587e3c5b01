"""Advice for a longer context, planned for the README's model from its true header."""

import re
from dataclasses import replace

import pytest

from dsd_core.sizes import GIB
from dsd_node.forecast.context_advice import ContextAdvisor
from dsd_node.forecast.longer_context import Change, cheapest_remedy
from dsd_node.forecast.swarm_plan import plan_swarm
from tests.node.forecast.test_swarm_plan import holding, hub, model_named, pcs

__all__ = ["hub"]

pytestmark = pytest.mark.faults("commands")

MODEL, CUT, TOKENS = "qwen3.8-27b", 35, 65_536
BOTH = ("desk", "den")


def running(cards, **changes):
    """Return PCs that serve the model."""
    machines = [replace(machine, name=name) for machine, name in zip(pcs(cards, **changes), BOTH, strict=True)]
    return holding(model_named(MODEL), machines, CUT)


def describe_remedy(source, machines, tokens):
    return ContextAdvisor(source, machines).remedy(tokens)


def changed(machine, **changes):
    return replace(machine, resources=replace(machine.resources, **changes))


def test_the_readmes_pcs_are_told_the_command_both_machines_and_the_price():
    source, machines = model_named(MODEL), running("12+12")
    advice = describe_remedy(source, machines, TOKENS)
    steps = "run `dsd up --context-length 65536` on den and desk"
    outcome = r"the plan then has ([\d,]+) tokens at (?:the same )?(\d+) tokens/s.*, with a q8_0 KV cache.*"
    found = re.fullmatch(f"{steps}: {outcome}", advice)
    assert found, advice
    assert int(found[1].replace(",", "")) >= TOKENS
    assert int(found[2]) > 0.8 * plan_swarm(source, machines).tokens_per_second


def test_a_machine_that_has_the_setting_is_not_named_again():
    desk, den = running("12+12")
    assert cheapest_remedy(model_named(MODEL), [changed(desk, context_length=TOKENS), den], TOKENS).change == Change(("den",))


def test_nodes_that_cannot_choose_a_quantised_kv_cache_are_told_to_set_it():
    advice = describe_remedy(model_named(MODEL), running("12+12", kv_cache_type="f16"), TOKENS)
    assert advice.startswith('restart with kv-cache-type = "q8_0" under [node] in config.toml on den and desk')


def test_a_memory_limit_is_named_if_it_is_what_costs_the_speed():
    desk, den = running("12+12")
    remedy = cheapest_remedy(model_named(MODEL), [changed(desk, unbudgeted_bytes=8 * GIB), den], 2 * TOKENS)
    assert remedy.change.all_memory == ("desk",)
    spilling = [stage.machine for stage in remedy.plan.stages if stage.spilled_bytes]
    assert spilling == ["den"], "the plan is that of the present split, in which den gains no memory"


def test_machines_that_cannot_have_the_context_get_no_command_that_would_be_refused():
    machines = running("12+12", spill_budget=0)
    assert describe_remedy(model_named(MODEL), machines, 4 * TOKENS).startswith("these machines have no memory for that")


def test_machines_whose_settings_suffice_get_no_command():
    advice = describe_remedy(model_named(MODEL), running("12+12", context_length=TOKENS), TOKENS)
    assert advice.startswith("their settings allow it")
