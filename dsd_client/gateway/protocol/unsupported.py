"""Request fields of OpenAI, vLLM and llama.cpp. A route rejects those that it does not support, unless they have no effect.

A field has no effect if its value switches its feature off, or if it is a setting of a feature that is off.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Annotated, Any

from pydantic import AfterValidator
from pydantic_core import PydanticCustomError

from dsd_client.chat.messages import Text
from dsd_client.gateway.protocol import sampler_chain
from dsd_client.gateway.protocol.sampler_chain import is_number

Json = Mapping[str, Any]
NeutralValues = Mapping[str, tuple[Any, ...]]
"""The values of each field, besides null, that have no effect and are therefore accepted."""

THINKING_OFF = ("disabled", "between_tools")
"""The types of `thinking` that switch reasoning off. With the second, Anthropic's models write only notes on their progress."""

NEUTRAL_VALUES: NeutralValues = {
    # Supported on some routes
    "echo": (False,),
    "ignore_eos": (False,),
    "logprobs": (False,),
    "n": (1,),
    "response_format": ({}, {"type": "text"}),
    "suffix": ("",),
    "tool_choice": ("none", "auto"),
    "truncation": ("disabled",),
    # OpenAI
    "function_call": ("none", "auto"),
    "modalities": (["text"], []),
    "moderation": (),
    "web_search_options": (),
    # vLLM
    "allowed_token_ids": ([],),
    "bad_words": ([],),
    "documents": ([],),
    "guided_choice": ([],),
    "guided_grammar": ("",),
    "guided_regex": ("",),
    "logits_processors": ([],),
    "min_tokens": (0,),
    "multi_modal_data": ({},),
    "prompt_embeds": ("", []),
    "prompt_logprobs": (),
    "return_token_ids": (False,),
    "skip_special_tokens": (True,),
    "stop_token_ids": ([],),
    "structural_tag": ("",),
    "truncate_prompt_tokens": (),
    "use_beam_search": (False,),
    # llama.cpp
    "grammar": ("",),
    "image_data": ([],),
    "lora": ([],),
    "mirostat": (0,),
    "mirostat_mode": (0,),
    "multimodal_data": ([],),
    "n_cmpl": (1,),
    "n_indent": (0,),
    "n_probs": (0,),
    "response_fields": ([],),
    "return_tokens": (False,),
    "t_max_predict_ms": (0,),
    # Ollama
    "images": ([],),
}
"""The fields that switch a feature on by themselves. `_settings_in_use` has those that depend on another field."""

NEUTRAL_TESTS: Mapping[str, Callable[[Any], bool]] = {
    **dict.fromkeys(
        ("adaptive_target", "reasoning_budget_tokens", "thinking_budget_tokens", "thinking_token_budget"),
        lambda value: is_number(value) and value < 0,
    ),
    **dict.fromkeys(
        ("dynatemp_range", "min_tokens", "n_indent", "n_probs", "t_max_predict_ms", "top_n_sigma", "xtc_probability"),
        lambda value: is_number(value) and value <= 0,
    ),
    **dict.fromkeys(("tfs_z", "typ_p", "typical_p"), lambda value: is_number(value) and value >= 1),
    "lora": lambda value: isinstance(value, list) and all(_member(adapter, "scale") == 0 for adapter in value),
    "reasoning": lambda value: is_reasoning_disabled(value),
    "response_format": lambda value: _member(value, "type") == "text",
}
"""The fields with more neutral values than can be listed, each with the test for them."""


def refuse_unsupported(body: Any, obeyed: Collection[str], of_route: NeutralValues) -> Any:
    """Return a request's body, with llama.cpp's sampler chain translated, unless a field that is not `obeyed` has an effect.

    `of_route` adds to NEUTRAL_VALUES.
    """
    if not isinstance(body, dict):
        return body
    samplers = None if "samplers" in obeyed else body.get("samplers")
    chain = sampler_chain.read_chain(samplers)
    if chain is None and samplers not in (None, "", []):
        raise refusal("samplers", "is not a list of names; leave it out")
    body = sampler_chain.without_skipped_samplers(body, chain)
    unsupported = {**NEUTRAL_VALUES, **_settings_in_use(body, obeyed, chain), **of_route}
    refused({name: values for name, values in unsupported.items() if name not in obeyed}, body)
    if chain is None:
        return body
    if "infill" in chain:
        raise refusal("samplers", "has infill, which is not supported here; leave it out")
    if not sampler_chain.is_in_order(chain, body):
        raise refusal("samplers", "has an order that is not supported here; send penalties, top_k, top_p, min_p, temperature")
    return sampler_chain.with_temperature_first(body, chain)


def _settings_in_use(body: Json, obeyed: Collection[str], chain: list[str] | None) -> NeutralValues:
    """Return the settings of the features that this request has on, with their neutral values."""

    def runs(sampler: str) -> bool:
        return chain is None or sampler in chain

    is_chat = "messages" in obeyed or "input" in obeyed
    may_reason = not (is_chat and _switches_reasoning_off(body, obeyed))
    has_logprobs = (body.get("logprobs") is not None and body["logprobs"] is not False) or bool(body.get("include"))
    schemas = ("json_schema", "guided_json", "structured_outputs", "output_config", "output_format", "tools")
    formats = (body.get("response_format"), _member(body.get("text"), "format"))
    has_schema = any(map(body.get, schemas)) or any(_member(form, "type") not in (None, "text") for form in formats)
    # llama.cpp switches DRY and XTC off for these values of their other settings.
    dry_base, xtc_threshold = body.get("dry_base"), body.get("xtc_threshold")
    is_dry_off = body.get("dry_penalty_last_n") == 0 or (is_number(dry_base) and dry_base < 1)
    is_xtc_off = is_number(xtc_threshold) and xtc_threshold > 0.5
    features: list[tuple[Any, NeutralValues]] = [
        (is_chat, {"add_generation_prompt": (True,), "continue_final_message": (False,)}),
        (is_chat, {"chat_template": ("",), "chat_template_kwargs": ({},)}),
        (is_chat, {"enable_thinking": (False,), "reasoning": ({},), "reasoning_effort": ("none",)}),
        (is_chat and may_reason, {"include_reasoning": (True,), "reasoning_format": ("auto", "deepseek")}),
        (may_reason, {"reasoning_budget_tokens": (), "thinking_budget_tokens": (), "thinking_token_budget": ()}),
        (body.get("tool_choice") != "none", {"tools": ([],)}),
        (body.get("function_call") != "none", {"functions": ([],)}),
        (body.get("best_of") != body.get("n"), {"best_of": (1,)}),
        (body.get("stop") or body.get("stop_sequences"), {"include_stop_str_in_output": (False,)}),
        (has_logprobs, {"top_logprobs": (0,)}),
        (has_logprobs or body.get("top_logprobs"), {"return_tokens_as_token_ids": (False,), "post_sampling_probs": (False,)}),
        (has_schema, {"guided_decoding_backend": ("auto", "guidance"), "guided_whitespace_pattern": ("",)}),
        (sampler_chain.is_on("top_p", body) or sampler_chain.is_on("min_p", body), {"min_keep": (0, 1)}),
        (runs("adaptive_p"), {"adaptive_target": ()}),
        (runs("dry") and not is_dry_off, {"dry_multiplier": (0,)}),
        (runs("temperature"), {"dynatemp_range": (0,)}),
        (runs("tfs_z"), {"tfs_z": (1,)}),
        (runs("top_n_sigma"), {"top_n_sigma": (0,)}),
        (runs("typ_p"), {"typ_p": (1,), "typical_p": (1,)}),
        (runs("xtc") and not is_xtc_off, {"xtc_probability": (0,)}),
        # Settings such as `audio`, `length_penalty` and `mirostat_tau` are absent: their features are always refused.
    ]
    return {name: values for is_on, settings in features if is_on for name, values in settings.items()}


def _switches_reasoning_off(body: Json, obeyed: Collection[str]) -> bool:
    """Return whether a chat request switches reasoning off. The first of these switches that is set decides."""
    effort = body.get("reasoning_effort") or _member(body.get("reasoning"), "effort")
    thinking = body.get("thinking")
    if thinking is None and "reasoning" not in obeyed and "thinking" in obeyed:  # Messages reason only on request.
        thinking = False
    switches = (
        _member(body.get("chat_template_kwargs"), "enable_thinking"),
        thinking if thinking is None or isinstance(thinking, bool) else _member(thinking, "type") not in THINKING_OFF,
        body.get("enable_thinking"),
        _member(body.get("reasoning"), "enabled"),
    )
    return next((switch for switch in switches if switch is not None), effort != "none") is False


def is_reasoning_disabled(reasoning: Any) -> bool:
    """Return whether the field `reasoning` switches reasoning off. Its switch overrides its effort."""
    enabled = _member(reasoning, "enabled")
    return _member(reasoning, "effort") == "none" if enabled is None else enabled is False


def _member(value: Any, name: str) -> Any:
    """Return a member of a JSON object, or None if `value` is no object."""
    return value.get(name) if isinstance(value, dict) else None


def refused(unsupported: NeutralValues, body: Any, prefix: str = "") -> Any:
    """Return a JSON object unless it gives one of these fields a value that is not neutral. `prefix` is its path."""
    for name, values in unsupported.items() if isinstance(body, dict) else ():
        value, test = body.get(name), NEUTRAL_TESTS.get(prefix + name)
        if value is not None and value not in values and not (test and test(value)):
            raise refusal(prefix + name, "is not supported here; leave it out")
    return body


def _require_direct(callers: list[str]) -> list[str]:
    if "direct" not in callers:
        raise ValueError('no code runs here, so only the model can call a tool; add "direct"')
    return callers


AllowedCallers = Annotated[list[Text], AfterValidator(_require_direct)]
"""The callers that may use a tool, in OpenAI's and Anthropic's APIs."""


def refusal(name: str, reason: str) -> PydanticCustomError:
    """Make the error that a validator raises for a 400 whose `param` is `name`."""
    return PydanticCustomError("unsupported_parameter", "{name} {reason}", {"name": name, "reason": reason})
