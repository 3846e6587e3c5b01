"""Request fields of OpenAI, vLLM and llama.cpp. A route rejects those that it does not support, unless the value is neutral."""

from collections.abc import Collection, Mapping
from typing import Any

from pydantic_core import PydanticCustomError

LLAMA_CPP_SAMPLERS = ["penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature"]
"""llama.cpp's default sampler order, which its front ends send with every request."""

NEUTRAL_VALUES: Mapping[str, tuple[Any, ...]] = {
    # Supported on some routes
    "add_generation_prompt": (True,),
    "chat_template_kwargs": ({},),
    "continue_final_message": (False,),
    "echo": (False,),
    "enable_thinking": (False,),
    "logprobs": (False,),
    "n": (1,),
    "reasoning": ({},),
    "reasoning_effort": ("none",),
    "response_format": ({"type": "text"},),
    "suffix": ("",),
    "tool_choice": ("none", "auto"),
    "tools": ([],),
    "top_logprobs": (0,),
    "truncation": ("disabled",),
    # OpenAI
    "audio": (),
    "best_of": (1,),
    "function_call": ("none", "auto"),
    "functions": ([],),
    "modalities": (["text"], []),
    "web_search_options": (),
    # vLLM
    "allowed_token_ids": (),
    "bad_words": ([],),
    "chat_template": ("",),
    "documents": ([],),
    "guided_choice": ([],),
    "guided_decoding_backend": ("auto", "guidance"),
    "guided_grammar": ("",),
    "guided_regex": ("",),
    "guided_whitespace_pattern": (),
    "ignore_eos": (False,),
    "include_reasoning": (True,),
    "include_stop_str_in_output": (False,),
    "length_penalty": (1,),
    "logits_processors": ([],),
    "min_tokens": (0,),
    "prompt_embeds": (),
    "prompt_logprobs": (),
    "return_token_ids": (False,),
    "return_tokens_as_token_ids": (False,),
    "skip_special_tokens": (True,),
    "stop_token_ids": ([],),
    "structural_tag": ("",),
    "thinking_token_budget": (-1,),
    "truncate_prompt_tokens": (),
    "use_beam_search": (False,),
    # llama.cpp. A sampler's further settings, such as mirostat_tau, do nothing while it is off.
    "adaptive_target": (-1,),
    "dry_multiplier": (0,),
    "dynatemp_range": (0,),
    "grammar": ("",),
    "lora": ([],),
    "min_keep": (0, 1),
    "mirostat": (0,),
    "mirostat_mode": (0,),
    "n_cmpl": (1,),
    "n_indent": (0,),
    "n_probs": (0,),
    "post_sampling_probs": (False,),
    "reasoning_budget_tokens": (-1,),
    "reasoning_format": ("auto", "deepseek"),
    "response_fields": ([],),
    "return_tokens": (False,),
    "samplers": ([], LLAMA_CPP_SAMPLERS),
    "t_max_predict_ms": (0, -1),
    "tfs_z": (1,),
    "thinking_budget_tokens": (-1,),
    "top_n_sigma": (0, -1),
    "typ_p": (1,),
    "typical_p": (1,),
    "xtc_probability": (0,),
}
"""The values of each field, besides null, that have no effect and are therefore accepted."""
PENALTIES = {"repeat_penalty": 1, "repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0}
"""The penalties that llama.cpp limits to the last `repeat_last_n` tokens, with their neutral values."""


def refuse_unsupported(body: Any, obeyed: Collection[str], of_route: Mapping[str, tuple[Any, ...]]) -> Any:
    """Return a request's body unless it uses a field that is not `obeyed`. `of_route` adds to NEUTRAL_VALUES."""
    unsupported = {name: values for name, values in {**NEUTRAL_VALUES, **of_route}.items() if name not in obeyed}
    if isinstance(body, dict) and any(body.get(name) not in (None, off) for name, off in PENALTIES.items()):
        unsupported["repeat_last_n"] = (-1,)
    return refused(unsupported, body)


def refused(unsupported: Mapping[str, tuple[Any, ...]], body: Any, prefix: str = "") -> Any:
    """Return a JSON object unless it gives one of these fields another value than those listed. `prefix` is its path."""
    for name, values in unsupported.items() if isinstance(body, dict) else ():
        if body.get(name) is not None and body[name] not in values:
            raise refusal(prefix + name, "is not supported here; leave it out")
    return body


def refusal(name: str, reason: str) -> PydanticCustomError:
    """Make the error that a validator raises for a 400 whose `param` is `name`."""
    return PydanticCustomError("unsupported_parameter", "{name} {reason}", {"name": name, "reason": reason})
