"""A field of another server is accepted if it has no effect, and a sampler chain if the swarm can apply it."""

import random

import numpy as np
import pytest
from pydantic import ValidationError

from dsd_client.gateway.anthropic.requests import MessagesRequest
from dsd_client.gateway.llama_cpp.requests import InfillRequest, NativeCompletionRequest
from dsd_client.gateway.openai.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.protocol.unsupported import NEUTRAL_TESTS, NEUTRAL_VALUES
from dsd_core.speculation.sampling.filters import kept_tokens
from dsd_core.speculation.sampling.sampling import MAX_LOGIT_BIAS

HELLO = [{"role": "user", "content": "hello"}]
BODIES = {
    ChatRequest: {"messages": HELLO},
    ResponseRequest: {"input": HELLO},
    MessagesRequest: {"messages": HELLO, "max_tokens": 1},
    CompletionRequest: {"prompt": "hello"},
    NativeCompletionRequest: {"prompt": "hello"},
    InfillRequest: {"input_prefix": "a", "input_suffix": "b"},
}
FUNCTION = {"name": "f"}
ALL_ON = {"repeat_penalty": 1.2, "temperature": 0.5, "top_k": 9, "top_p": 0.9, "min_p": 0.1}


def refused_field(request, **fields):
    """Return the name of the field that is refused as unsupported, or None if the request is accepted."""
    try:
        request.model_validate(BODIES[request] | fields)
    except ValidationError as error:
        [first] = error.errors()
        assert "\n" not in first["msg"]
        return first["ctx"]["name"]
    return None


def sampling(**fields):
    return NativeCompletionRequest.model_validate({"prompt": "hello", **fields}).as_inference().sampling


@pytest.mark.parametrize(
    ("name", "off", "on"),
    [
        ("adaptive_target", [-1, -0.01], [0, 0.5]),
        ("dry_multiplier", [0], [0.8, -1]),
        ("dynatemp_range", [0, -0.5], [0.5]),
        ("lora", [[], [{"id": 0, "scale": 0}]], [[{"id": 0, "scale": 0}, {"id": 1, "scale": 0.5}]]),
        ("min_keep", [0, 1], [2]),
        ("min_tokens", [0, -1], [1]),
        ("n_probs", [0, -1], [5]),
        ("allowed_token_ids", [[]], [[1]]),
        ("tfs_z", [1, 2], [0.9]),
        ("top_n_sigma", [0, -1, -0.5], [1]),
        ("typ_p", [1, 1.5], [0.9]),
        ("typical_p", [1, 1.5], [0, 0.9]),
        ("xtc_probability", [0, -1], [0.5]),
    ],
)
def test_every_value_that_switches_a_feature_off_passes(name, off, on):
    for request in BODIES:
        assert [refused_field(request, **{name: value}) for value in off] == [None] * len(off)
        assert [refused_field(request, **{name: value}) for value in [*on, "text"]] == [name] * (len(on) + 1)


@pytest.mark.parametrize(
    ("request_type", "setting", "feature_off", "feature_on"),
    [
        (ChatRequest, {"dry_multiplier": 0.8}, {"dry_penalty_last_n": 0}, {"dry_penalty_last_n": -1}),
        (ChatRequest, {"dry_multiplier": 0.8}, {"dry_base": 0}, {"dry_base": 1.75}),
        (ChatRequest, {"xtc_probability": 0.5}, {"xtc_threshold": 0.6}, {"xtc_threshold": 0.5}),
        (ChatRequest, {"xtc_probability": 0.5}, {"samplers": ["top_k"]}, {"samplers": ["top_k", "xtc"]}),
        (ChatRequest, {"typical_p": 0.5}, {"samplers": "kt"}, {"samplers": "kyt"}),
        (ChatRequest, {"adaptive_target": 0.5}, {"samplers": ["min_p"]}, {"samplers": ["min_p", "adaptive-p"]}),
        (ChatRequest, {"min_keep": 5}, {"top_p": 1, "min_p": 0}, {"top_p": 1, "min_p": 0.1}),
        (ChatRequest, {"best_of": 3}, {"n": 3}, {"n": 2}),
        (ChatRequest, {"functions": [FUNCTION]}, {"function_call": "none"}, {"function_call": "auto"}),
        (ChatRequest, {"include_stop_str_in_output": True}, {"stop": []}, {"stop": ["x"]}),
        (ChatRequest, {"return_tokens_as_token_ids": True}, {"logprobs": False}, {"logprobs": True}),
        (CompletionRequest, {"post_sampling_probs": True}, {}, {"logprobs": 0}),
        (CompletionRequest, {"top_logprobs": 3}, {}, {"logprobs": 1}),
        (CompletionRequest, {"tools": [{"type": "function", "function": FUNCTION}]}, {"tool_choice": "none"}, {}),
        (ChatRequest, {"guided_decoding_backend": "outlines"}, {}, {"guided_json": {"const": 1}}),
        (ChatRequest, {"guided_whitespace_pattern": " ?"}, {}, {"response_format": {"type": "json_object"}}),
        (ChatRequest, {"include_reasoning": False}, {"reasoning_effort": "none"}, {"reasoning_effort": "low"}),
        (ChatRequest, {"reasoning_format": "none"}, {"chat_template_kwargs": {"enable_thinking": False}}, {}),
        (MessagesRequest, {"thinking_budget_tokens": 9}, {}, {"thinking": {"type": "enabled"}}),
    ],
)
def test_a_setting_passes_while_its_feature_is_off(request_type, setting, feature_off, feature_on):
    assert refused_field(request_type, **setting, **feature_off) is None
    assert [refused_field(request_type, **setting, **feature_on)] == list(setting)


def test_nested_settings_pass_while_their_feature_is_off():
    assert refused_field(ChatRequest, reasoning={"enabled": False, "exclude": True, "max_tokens": 9}) is None
    assert refused_field(ChatRequest, reasoning={"enabled": True, "effort": "none", "exclude": True}) == "reasoning.exclude"
    outputs = {"whitespace_pattern": " ?", "choice": [], "regex": ""}
    assert refused_field(ChatRequest, structured_outputs=outputs) is None
    assert refused_field(ChatRequest, structured_outputs={**outputs, "json": {}}) == "structured_outputs.whitespace_pattern"


def test_settings_of_a_feature_that_is_always_refused_pass_without_it():
    assert refused_field(ChatRequest, length_penalty=2, audio={"voice": "a"}, mirostat_tau=3) is None
    assert refused_field(ChatRequest, length_penalty=2, use_beam_search=True) == "use_beam_search"
    assert refused_field(ChatRequest, audio={"voice": "a"}, modalities=["text", "audio"]) == "modalities"


def test_chat_settings_have_no_effect_on_a_raw_prompt():
    settings = {"include_reasoning": False, "chat_template": "x", "enable_thinking": True, "reasoning_effort": "low"}
    for name, value in settings.items():
        assert refused_field(NativeCompletionRequest, **{name: value}) is None
        assert refused_field(MessagesRequest, thinking={"type": "enabled"}, **{name: value}) == name


@pytest.mark.parametrize(
    "samplers",
    [
        ["penalties", "temperature", "top_k", "top_p", "min_p"],
        ["xtc", "penalties", "top_k", "dry", "top_p", "removed", "min_p", "temperature", "adaptive_p"],
        ["Penalties", "top-k", "nucleus", "minp", "temp"],
        "edskypmxta",
    ],
)
def test_a_chain_in_the_swarms_order_keeps_its_samplers(samplers):
    kept = sampling(samplers=samplers, **ALL_ON)
    assert [kept[name] for name in ("repetition_penalty", "temperature", "top_k", "top_p")] == [1.2, 0.5, 9, 0.9]


@pytest.mark.parametrize(
    ("samplers", "off"),
    [
        ("pk", {"top_k": 0}),
        ("pk", {"top_k": -1}),
        ("mp", {"min_p": 0}),
        ("ke", {"repeat_last_n": 0}),
        ("tkt", {"temperature": 1}),
    ],
)
def test_only_samplers_that_are_on_must_be_in_order(samplers, off):
    assert refused_field(NativeCompletionRequest, samplers=samplers, **ALL_ON) == "samplers"
    assert refused_field(NativeCompletionRequest, samplers=samplers, **ALL_ON | off) is None


def test_a_malformed_chain_and_the_infill_sampler_are_refused():
    for samplers in (["top_k", 1], {"top_k": 1}, 7, ["top_k", "infill"]):
        assert refused_field(NativeCompletionRequest, samplers=samplers) == "samplers"
    assert refused_field(InfillRequest, samplers=["top_p", "top_k", "infill"]) is None


def test_a_sampler_that_the_chain_omits_is_switched_off():
    off = {"repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0, "temperature": 1, "top_p": 1, "min_p": 0}
    assert sampling(samplers=["top_k"], **ALL_ON) == {"top_k": 9, **off}
    assert sampling(samplers=[], **ALL_ON) == sampling(**ALL_ON)


def test_repeat_last_n_0_switches_all_penalties_off():
    penalties = {"repetition_penalty": 1.2, "frequency_penalty": 1, "presence_penalty": 1}
    off = {"repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0}
    assert sampling(repeat_last_n=0, repeat_penalty=1.2, **penalties) == off
    assert sampling(repeat_last_n=0) == off  # which overrides the model's own penalty
    assert sampling(repeat_last_n=-1, **penalties) == penalties


def test_repeat_last_n_is_the_window_of_the_penalties_and_may_have_a_fraction():
    assert sampling(repeat_last_n=64.0, repeat_penalty=1.1) == {"repetition_penalty": 1.1, "penalty_window": 64}
    assert sampling(repeat_penalty=1.1) == {"repetition_penalty": 1.1}


@pytest.mark.parametrize("temperature", [0.3, 1, 2])
def test_min_p_before_the_temperature_keeps_the_tokens_that_llama_cpp_keeps(temperature):
    logits = np.random.default_rng(0).normal(size=500)
    params = sampling(samplers=["min_p", "temperature"], min_p=0.1, temperature=temperature)
    kept = kept_tokens(logits, 0, 1.0, params["min_p"], params["temperature"])
    assert kept.tolist() == np.flatnonzero(np.exp(logits - logits.max()) >= 0.1).tolist()
    assert sampling(samplers=["temperature", "min_p"], min_p=0.1, temperature=temperature)["min_p"] == 0.1


def test_biases_add_up_and_false_bans():
    pairs = [[7, 1], [3, 0], [7, 0.5], [5, False], [5, 2000], [9, 1e30]]
    assert sampling(logit_bias=pairs)["logit_bias"] == ((3, 0), (5, -MAX_LOGIT_BIAS), (7, 1.5), (9, MAX_LOGIT_BIAS))
    assert sampling(logit_bias={"5": False, "3": 0})["logit_bias"] == ((3, 0), (5, -MAX_LOGIT_BIAS))


def test_a_lone_surrogate_in_a_schema_string_is_replaced():
    request = CompletionRequest.model_validate({"prompt": "a", "guided_json": r'{"const": "\ud83d"}'})
    assert request.schema_wanted == {"const": "\N{REPLACEMENT CHARACTER}"}


def test_any_json_in_these_fields_is_accepted_or_refused_without_a_crash():
    chance = random.Random(0)
    others = [
        "samplers",
        "repeat_last_n",
        "dry_base",
        "xtc_threshold",
        "logit_bias",
        "thinking",
        "text",
        "chat_template_kwargs",
    ]
    names = [*NEUTRAL_VALUES, *NEUTRAL_TESTS, *[*ALL_ON, *others] * 5]
    values = [None, True, False, 0, -1, 0.5, 1e-320, 10**400, np.nan, "", "mt", [], [[]], [[1, False]], [{}], {"type": []}]
    accepted = 0
    for _ in range(3000):
        fields = {name: chance.choice(values) for name in chance.sample(names, 3)}
        try:
            NativeCompletionRequest.model_validate({"prompt": "a", "samplers": "mt", "min_p": 0.1, **fields}).as_inference()
            accepted += 1
        except ValidationError:
            pass
    assert 0 < accepted < 3000
