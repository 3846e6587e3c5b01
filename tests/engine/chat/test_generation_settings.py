"""The default sampling of a model, from its generation settings, architecture and chat template."""

import random

import pytest

from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.chat.generation_settings import FAMILIES, PARAMETERS, sampling_defaults, suppressed_tokens
from dsd_engine.weights.gguf import families as gguf

THINKS, PLAIN = "{{ messages }}<think>", "{{ messages }}"


@pytest.mark.parametrize(
    ("architecture", "template", "expected"),
    [
        ("qwen3", THINKS, (0.6, 0.95, 20)),
        ("qwen3_moe", THINKS, (0.6, 0.95, 20)),
        ("qwen35", THINKS, (0.6, 0.95, 20)),
        ("qwen35moe", THINKS + "{{ preserve_thinking }}", (1.0, 0.95, 20)),
        ("qwen3", "<｜Assistant｜>{{ content.split('</think>') }}", (0.6, 0.95, 0)),
        ("deepseek2", "<｜Assistant｜><think>｜DSML｜", (1.0, 0.95, 0)),
        ("deepseek4", "<｜Assistant｜><think>｜DSML｜", (1.0, 1.0, 0)),
        ("gpt-oss", "<|channel|>", (1.0, 1.0, 0)),
        ("gemma4", "<|channel>", (1.0, 0.95, 64)),
        ("muse-glimmer", " to=self<|message|>", (1.0, 0.95, 64)),
        ("llama", "[THINK]", (0.7, 0.95, 0)),
        ("newcomer", THINKS, (0.6, 0.95, 0)),
        ("newcomer", "<ponder>{{ message.reasoning_content }}</ponder>", (0.6, 0.95, 0)),
        ("qwen3", PLAIN, (0.0, 1.0, 0)),
        ("llama", "Think well, and give your reasoning.", (0.0, 1.0, 0)),
        ("llama", "", (0.0, 1.0, 0)),
    ],
)
def test_without_stored_parameters_only_reasoning_models_sample(architecture, template, expected):
    assert sampling_defaults({"eos_token_id": 0}, architecture, template).params == SamplingParams(*expected)


def test_every_family_names_an_architecture_that_is_served():
    assert all(not family.architectures or gguf.FAMILIES.keys() & set(family.architectures) for family in FAMILIES)


@pytest.mark.parametrize(
    ("settings", "reasoning", "plain"),
    [
        ({"do_sample": False}, SamplingParams(), SamplingParams()),
        ({"do_sample": False, "temperature": 0.7}, SamplingParams(), SamplingParams()),
        ({"do_sample": True, "temperature": 0}, SamplingParams(), SamplingParams()),
        ({"do_sample": True}, SamplingParams(0.6, 0.95, 20), SamplingParams(1.0, top_k=50)),
        ({"temperature": 0.7}, SamplingParams(0.7, top_k=50), SamplingParams()),
        ({"repetition_penalty": 1.1}, SamplingParams(0.6, 0.95, 20, 1.1), SamplingParams(repetition_penalty=1.1)),
    ],
)
def test_stored_parameters_override_the_published_ones(settings, reasoning, plain):
    assert sampling_defaults(settings, "qwen3", THINKS).params == reasoning
    assert sampling_defaults(settings, "qwen3", PLAIN).params == plain


@pytest.mark.parametrize("top_k", [-1, 0, -1.0, 2**32 - 1])
def test_min_p_is_used_and_top_k_can_be_off(top_k, caplog):
    settings = {"do_sample": True, "temperature": 0.7, "top_k": top_k, "min_p": 0.05}
    assert sampling_defaults(settings, "llama", PLAIN).params == SamplingParams(0.7, min_p=0.05)
    assert not caplog.messages


def test_an_unusable_value_is_named_and_the_others_apply(caplog):
    params = sampling_defaults({"do_sample": True, "temperature": 0.7, "top_p": "high"}, "llama", PLAIN).params
    assert params == SamplingParams(0.7, top_k=50)
    assert caplog.messages == ["the model's files set top_p to 'high', which is ignored"]


def test_invalid_stored_values_never_raise():
    values = [None, True, False, -1, 0, 0.5, 7, 1e30, 10**400, float("nan"), float("inf"), "", "0.5", "x", [], [3, "a", -1], {}]
    for seed in range(300):
        chance = random.Random(seed)
        settings = {name: chance.choice(values) for name in (*PARAMETERS, "repetition_penalty", "do_sample", "suppress_tokens")}
        params = sampling_defaults(settings, "qwen3", chance.choice([THINKS, PLAIN])).params
        assert type(params.top_k) is int
        assert params.top_k < 2**31
        assert suppressed_tokens(settings, 10) in ((), (3,))


def test_the_description_names_the_values_and_their_source():
    assert str(sampling_defaults({}, "qwen3", THINKS)) == "temperature 0.6, top-k 20, top-p 0.95 (published for Qwen3)"
    assert str(sampling_defaults({}, "llama", PLAIN)) == "greedy (the model's files name no parameters)"
    assert str(sampling_defaults({"do_sample": False}, "qwen3", THINKS)) == "greedy (from the model's files)"
