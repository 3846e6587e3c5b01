"""Checks the arguments of the SDK's calls, and reads their short forms. A wrong one raises UsageError."""

import operator
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from difflib import get_close_matches
from itertools import islice
from numbers import Integral, Real
from typing import Any, TypedDict, cast

from dsd_client.processing.surrogates import replace_surrogates
from dsd_client.swarm.conversation_options import OPTIONS, ConversationOptions, PlainOptions, complete, schema_of
from dsd_client.swarm.session.relaxation import AcceptanceOptions
from dsd_core.errors import UsageError
from dsd_core.speculation.prefix_hashes import MAX_BOUNDARIES
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.system.caller_errors import as_usage_error


class _SamplingOptions(TypedDict, total=False):
    """Single sampling parameters. Each replaces its value in `sampling`, or the model's."""

    temperature: float | None
    top_p: float | None
    top_k: int | None
    min_p: float | None
    seed: int | None
    repetition_penalty: float | None
    frequency_penalty: float | None
    presence_penalty: float | None


class _Limits(TypedDict, total=False):
    max_tokens: int | None
    """OpenAI's name for `max_new_tokens`."""
    timeout: float | None
    """The time limit of the whole request in seconds, after which it raises TimedOut. There is none by default."""


class _OptionsBesidesSchema(PlainOptions, _SamplingOptions, total=False):
    sampling: SamplingParams | _SamplingOptions | None


class SessionOptions(_OptionsBesidesSchema, total=False):
    """The options of a conversation."""

    schema: Any
    """A JSON Schema, or a type that pydantic can validate."""


class RequestOptions(SessionOptions, _Limits):
    """The options of one completion."""


class CompletionOptions(_OptionsBesidesSchema, _Limits):
    """The options of one completion without `schema`, for the overloads that take their answer's type from that."""


Kind = tuple[Any, str]
"""The types that an argument may have, and their description."""
TEXT: Kind = (str, "a string")
WHOLE: Kind = (Integral, "a whole number")
NUMBER: Kind = (Real, "a number")
MAPPING: Kind = (Mapping, "a dict")
PATH: Kind = (str | os.PathLike, "a string or a path")
FUNCTION: Kind = (Callable, "a function")
SAMPLING_NAMES = tuple(field.name for field in fields(SamplingParams) if field.name in SessionOptions.__annotations__)
KINDS: Mapping[str, Kind] = {
    **{name: TEXT for name, option in OPTIONS.items() if isinstance(option.default, str)},
    "acceptance": ((str, Callable), "a string, or an AcceptanceRule: a function of a draft and its importance"),
    "importance": FUNCTION,
    **{name: WHOLE for name, option in OPTIONS.items() if option.limits},
    **{name: FUNCTION for name in OPTIONS if name.startswith("on_")},
    **dict.fromkeys((*SAMPLING_NAMES, "tolerance", "drift_budget", "latency_factor"), NUMBER),
    **dict.fromkeys(("top_k", "seed"), WHOLE),
    "grammar": TEXT,
    "sampling": (SamplingParams | Mapping, "a SamplingParams or a dict"),
}


def require(kind: Kind, /, **arguments: Any) -> None:
    """Raise UsageError unless each of the named arguments is None or of this kind. The error does not quote the value."""
    types, description = kind
    for name, value in arguments.items():
        if value is not None and (isinstance(value, bool) or not isinstance(value, types)):
            raise UsageError(f"{name} is of type {type(value).__name__}", f"it must be {description}")


def require_timeout(timeout: Any) -> None:
    require(NUMBER, timeout=timeout)
    if timeout is None or not timeout > 0:
        raise UsageError(f"the timeout is {timeout}", "it must be above 0 seconds")


def texts_of(name: str, value: Any) -> list[str]:
    """Return the strings of an argument that is one string, several, or None."""
    if value is None or isinstance(value, str):
        return [] if value is None else [value]
    with as_usage_error(f"{name} cannot be read"):
        texts = list(value) if isinstance(value, Iterable) and not isinstance(value, Mapping) else [value]
    for text in texts:
        if not isinstance(text, str):
            raise UsageError(f"{name} has a value of type {type(text).__name__}", "it must be a string or a list of strings")
    return texts


def encoder_name(model: Any, truncate: Any) -> str | None:
    """Check the arguments that `embed` and `rerank` share, and return the model's name."""
    require(PATH, model=model)
    with as_usage_error("model or truncate cannot be used"):
        bool(truncate)
        return None if model is None else os.fsdecode(model)


def raw_prompt(prompt: Any) -> str | Sequence[int]:
    """Return a raw prompt as text, or as token ids."""
    prompt = prompt.tolist() if hasattr(prompt, "tolist") else prompt  # an array or a tensor
    is_listed = isinstance(prompt, Sequence) and not isinstance(prompt, bytes | str)
    if not isinstance(prompt, str) and not (is_listed and all(issubclass(kind, Integral) for kind in set(map(type, prompt)))):
        raise UsageError("the prompt is neither a string nor a list of token ids", "pass one of these, or messages to chat")
    return cast(str | Sequence[int], replace_surrogates(prompt))


def conversation_options(options: Mapping[str, Any], defaults: SamplingParams) -> ConversationOptions:
    """Check `options`, and merge single sampling parameters into `sampling`. None stands for an option's default."""
    require_known(options, SessionOptions.__annotations__, "option")
    given = {name: value for name, value in options.items() if value is not None}
    if isinstance(given.get("sampling"), Mapping):
        require_known(given["sampling"], SAMPLING_NAMES, "sampling parameter")
        given = {name: value for name, value in given.pop("sampling").items() if value is not None} | given
    if isinstance(given.get("logprobs"), bool):  # as in OpenAI's API
        given["logprobs"] = int(given["logprobs"])
    for name in given.keys() & KINDS.keys():
        require(KINDS[name], **{name: given[name]})
    if not isinstance(given.get("record_drafts", False), bool):
        raise UsageError(f"record_drafts is of type {type(given['record_drafts']).__name__}", "it must be True or False")
    if "schema" in given:
        given["schema"] = schema_of(given["schema"])
    with as_usage_error("caller or is_tool_step cannot be sent"):
        given.get("caller", "").encode()
        if "is_tool_step" in given:
            given["is_tool_step"] = bool(operator.index(given["is_tool_step"]))
    if "boundaries" in given:
        given["boundaries"] = _boundaries(given["boundaries"])
    if single := {name: given.pop(name) for name in SAMPLING_NAMES if name in given}:
        given["sampling"] = replace(given.get("sampling", defaults), **single)
    return cast(ConversationOptions, given)


def _boundaries(given: Any) -> tuple[int, ...]:
    remedy = f"pass a list of at most {MAX_BOUNDARIES} token counts"
    with as_usage_error("boundaries cannot be read", remedy):
        boundaries = tuple(map(operator.index, islice(given, MAX_BOUNDARIES + 1)))
    if len(boundaries) > MAX_BOUNDARIES or not all(0 <= boundary < 2**32 for boundary in boundaries):
        raise UsageError("there are too many boundaries, or one is out of range", remedy)
    return boundaries


@dataclass(frozen=True, slots=True)
class Request:
    """The checked arguments that raw completions and chats share."""

    max_new_tokens: int | None
    stop: Sequence[str]
    timeout: float | None
    options: ConversationOptions

    @classmethod
    def of(cls, max_new_tokens: Any, stop: Any, options: RequestOptions, defaults: SamplingParams) -> "Request":
        """`defaults` are the model's sampling parameters. `max_tokens` goes before `max_new_tokens`."""
        require_known(options, ("max_new_tokens", "stop", *RequestOptions.__annotations__), "option")
        others: dict[str, Any] = dict(options)
        max_tokens, timeout = others.pop("max_tokens", None), others.pop("timeout", None)
        require(WHOLE, max_tokens=max_tokens, max_new_tokens=max_new_tokens)
        if timeout is not None:
            require_timeout(timeout)
        name, limit = ("max_new_tokens", max_new_tokens) if max_tokens is None else ("max_tokens", max_tokens)
        if limit is not None and limit < 1:
            raise UsageError(f"{name} is {limit}", "it must be at least 1")
        return cls(limit, replace_surrogates(texts_of("stop", stop)), timeout, conversation_options(others, defaults))


def check_request(max_new_tokens: Any, stop: Any, options: RequestOptions) -> Request:
    """Check all that needs no model, so that a mistake shows during an outage too, and only once in a batch."""
    request = Request.of(max_new_tokens, stop, options, SamplingParams())
    given = complete(request.options)
    AcceptanceOptions.of(given)
    return request


def require_known(given: Iterable[Any], known: Iterable[str], what: str) -> None:
    names = list(known)
    for name in given:
        if name not in names:
            near = get_close_matches(str(name), names, n=1)
            advice = f"did you mean {near[0]}?" if near else f"there are {', '.join(names)}"
            raise UsageError(f"there is no {what} {name!r}", advice)
