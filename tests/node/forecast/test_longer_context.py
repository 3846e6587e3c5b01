"""Advice for a longer context, planned for the README's model from its true header."""

import re
from dataclasses import replace
from unittest.mock import Mock

import pytest

from dsd_core.errors import ModelUnavailable
from dsd_core.sizes import GIB
from dsd_engine.weights.hub.listing import Listing
from dsd_node.forecast.context_advice import SET_BY_VOLUNTEERS, ContextAdvisor
from dsd_node.forecast.longer_context import Change, cheapest_remedy
from dsd_node.forecast.swarm_plan import plan_swarm
from tests.node.forecast.test_swarm_plan import holding, hub, model_named, pcs

__all__ = ["hub"]

pytestmark = pytest.mark.faults("commands")

MODEL, CUT, TOKENS = "qwen3.8-27b", 35, 65_536
SMALLER = f"{MODEL}:IQ4_XS"
BOTH = ("desk", "den")


def running(cards, model=MODEL, **changes):
    """Return PCs that serve the model."""
    machines = [replace(machine, name=name) for machine, name in zip(pcs(cards, **changes), BOTH, strict=True)]
    return holding(model_named(model), machines, CUT)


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


def test_two_windows_pcs_are_offered_the_smaller_file_with_its_speed_and_its_price():
    advice = describe_remedy(model_named(MODEL), running("11+11"), TOKENS)
    longer = "run `dsd up --context-length 65536` on den and desk"
    same_weights = rf"{longer}: the plan then has [\d,]+ tokens at (\d+) tokens/s instead of .*"
    switch = rf"run `dsd use {SMALLER}` on the founder, which downloads 1[34]\.\d GiB"
    outcome = r"this smaller file has [\d,]+ tokens at (\d+) tokens/s, but its fewer bits change the answers"
    found = re.fullmatch(rf"{same_weights}\. Or {switch}, and {longer}: {outcome}", advice)
    assert found, advice
    planned = plan_swarm(model_named(SMALLER), pcs("11+11", context_length=TOKENS))
    assert planned.context_length >= TOKENS
    assert int(found[2]) == round(planned.tokens_per_second) > int(found[1])


def test_a_smaller_file_is_offered_where_the_present_one_has_no_remedy():
    advice = describe_remedy(model_named(MODEL), running("11+11", spill_budget=0), TOKENS)
    assert advice.startswith("these machines have no memory for that")
    assert f"Or run `dsd use {SMALLER}`" in advice


def test_the_smaller_file_keeps_the_models_settings():
    model = f"{MODEL}+yarn=2"
    assert f"`dsd use {SMALLER}+yarn=2`" in describe_remedy(model_named(model), running("11+11", model), TOKENS)


def test_no_smaller_file_is_offered_for_a_context_that_costs_no_speed():
    source, machines = model_named(MODEL), running("12+12")
    advice = describe_remedy(source, machines, plan_swarm(source, machines).context_length + 256)
    assert advice.startswith("run `dsd up --context-length")
    assert "dsd use" not in advice


def test_the_smaller_file_is_not_offered_to_those_who_have_it():
    advice = describe_remedy(model_named(SMALLER), running("10+10", SMALLER), TOKENS)
    assert advice.startswith("run `dsd up --context-length 65536`")
    assert "dsd use" not in advice


def test_without_the_hub_the_advice_stays_with_the_present_file(monkeypatch):
    source, machines = model_named(MODEL), running("11+11")
    monkeypatch.setattr(Listing, "require_hub", Mock(side_effect=ModelUnavailable("the hub is away")))
    advice = describe_remedy(source, machines, TOKENS)
    assert advice.startswith("run `dsd up --context-length 65536`")
    assert "dsd use" not in advice


def test_a_volunteer_of_a_public_swarm_gets_no_command_for_other_peoples_machines():
    desk, den = running("10.6+10.6")
    source, machines = model_named(MODEL), [replace(desk, is_own=True), den]
    assert "on desk and den" in ContextAdvisor(source, machines).faster_setting()
    public = ContextAdvisor(source, machines, is_public=True)
    assert (public.remedy(TOKENS), public.faster_setting()) == (SET_BY_VOLUNTEERS, "")
