"""The options of a conversation with their defaults and limits, shared by the SDK and the command line."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Number
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Protocol, TypedDict, TypeVar, cast, get_args, get_origin

from dsd_core.errors import UsageError
from dsd_core.speculation.acceptance.acceptance import TOLERANCE_NATS
from dsd_core.speculation.acceptance.protocols import AcceptanceRule, ImportanceSignal
from dsd_core.speculation.drafting.contexts import CANDIDATES
from dsd_core.speculation.frames import MAX_TOP_COUNT
from dsd_core.system.caller_errors import as_usage_error

if TYPE_CHECKING:
    from dsd_core.speculation.sampling.sampling import SamplingParams  # Imports numpy, which would slow down --help.

MAX_NEW_TOKENS = 256
"""The default token limit of a raw completion. Chat completions have no fixed default limit."""
TIMEOUT_SECONDS = 60.0
"""The default time limit, in seconds, for one round and for finding replacements of stages that are not waited for."""
IMAGE_MAX_TOKENS, MIN_IMAGE_TOKENS = 1024, 64
"""The default and the lowest limit on the tokens of one image. The default is less for models with wide rows."""
Speculation = Literal["off", "blocking", "streaming"]
ScheduleName = Literal["auto", "plain", "rounds", "idle drafting", "taking turns", "pipelined trees"]
HeadDrafts = Literal["auto", "only", "off"]
AcceptanceMode = Literal["exact", "adaptive", "late", "adaptive+reasoning", "late+reasoning", "fixed"]
SPECULATIONS: tuple[Speculation, ...] = get_args(Speculation)
SCHEDULES: tuple[ScheduleName, ...] = get_args(ScheduleName)
SPECULATION_OF: Mapping[str, Speculation] = {"plain": "off", "rounds": "blocking"}
"""The modes that follow only one schedule. The other schedules are forced within "streaming"."""
FORCED_LOOKAHEAD = 4
"""The default draft length of forced rounds. An adaptive one falls to 0 where drafts do not pay, which is plain decoding."""
HEAD_DRAFTS: tuple[HeadDrafts, ...] = get_args(HeadDrafts)

Parsed = TypeVar("Parsed")
Parsed_co = TypeVar("Parsed_co", covariant=True)


class SchemaClass(Protocol[Parsed_co]):
    """A class that provides a JSON schema and parses matching JSON, such as a pydantic model."""

    def model_json_schema(self) -> dict[str, Any]: ...

    def model_validate_json(self, json_data: str) -> Parsed_co: ...


Schema = Mapping[str, Any] | SchemaClass[Any]


class _AdaptedType:
    """The SchemaClass of any other type that pydantic can validate, such as `list[Order]`, or of a TypeAdapter."""

    def __init__(self, kind: Any) -> None:
        from pydantic import TypeAdapter  # Imported late: it would slow down --help.

        self._adapter: TypeAdapter[Any] = kind if isinstance(kind, TypeAdapter) else TypeAdapter(kind)

    def model_json_schema(self) -> dict[str, Any]:
        return self._adapter.json_schema()

    def model_validate_json(self, json_data: str) -> Any:
        return self._adapter.validate_json(json_data)


def schema_of(given: Any) -> Schema:
    """Return the schema that a caller's dict or type stands for. Raises UsageError."""
    remedy = "it must be a JSON Schema as a dict, or a type that pydantic can validate"
    if isinstance(given, str | bytes | Number | list | tuple) or inspect.isroutine(given):  # pydantic would evaluate a string.
        raise UsageError(f"schema is of type {type(given).__name__}", remedy)
    if isinstance(given, Mapping) or (hasattr(given, "model_json_schema") and get_origin(given) is None):
        return cast(Schema, given)
    with as_usage_error("schema cannot be used", remedy):
        return _AdaptedType(given)


def definition_of(schema: Schema) -> Mapping[str, Any]:
    """Return the JSON Schema that a dict is, or that a class has. Raises UsageError."""
    with as_usage_error("schema has no JSON Schema", "pass one as a dict, or a pydantic model whose fields have JSON types"):
        return schema if isinstance(schema, Mapping) else schema.model_json_schema()


@dataclass(frozen=True, slots=True)
class Option:
    """An option's default value and inclusive range. None always passes the range check."""

    default: Any
    limits: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class ChatKey:
    """The key that ties cached prefixes to one saved chat (`dsd_client/chat_store/chat_keys.py`)."""

    name: str
    secret: bytes = field(default=b"", repr=False)
    """The secret from which the nodes derive their disk keys. Without one, they cache the chat only in memory."""


class PlainOptions(TypedDict, total=False):
    """The options that the SDK takes just as they are used. Those of `ConversationOptions` have further forms there."""

    speculation: Annotated[Speculation, Option("streaming")]
    """The speculative decoding mode: "streaming", "blocking" or "off"."""
    schedule: Annotated[ScheduleName, Option("auto")]
    """The schedule to force, as `Stats.schedule` names it, which overrides `speculation`. "auto" follows the fastest."""
    lookahead: Annotated[int | None, Option(None, (1, 64))]
    """The draft length in "blocking" mode, or the maximum tokens per frame in "streaming" mode.

    None adapts it, except that the forced schedule "rounds" then has four drafts.
    """
    candidates: Annotated[int, Option(CANDIDATES, (1, 8))]
    """The number of draft candidates per position in "streaming" mode. 1 disables branching."""
    head_drafts: Annotated[HeadDrafts, Option("auto")]
    """The use of the last stage's draft head: "auto" where it pays, "only" without any other drafter, or "off"."""
    lanes: Annotated[int | None, Option(None, (1, 16))]
    """The number of pipelines that may serve one request concurrently in "streaming" mode. None means one."""
    standby: Annotated[int, Option(0, (0, 1))]
    """The number of additional pipelines kept warm for failover."""
    logprobs: Annotated[int, Option(0, (0, MAX_TOP_COUNT))]
    """The number of top log-probabilities to report with each token."""
    acceptance: Annotated[AcceptanceMode | AcceptanceRule, Option("exact")]
    """The rule for accepting drafts.

    "exact" accepts only the target's choice. "adaptive" also accepts other drafts where that matters little, "late" only if the
    following tokens match too, and "fixed" whenever they are within the tolerance. Reasoning stays exact, except under
    "adaptive+reasoning", "late+reasoning" and "fixed". An `AcceptanceRule` decides in DSD's place.
    """
    importance: Annotated[ImportanceSignal | None, Option(None)]
    """The signal of importance that the rule is given, and that `record_drafts` reports. None is DSD's own."""
    record_drafts: Annotated[bool, Option(False)]
    """Whether the result lists the drafts for each token, with their importance, gap and fate."""
    tolerance: Annotated[float, Option(TOLERANCE_NATS)]
    """The maximum score gap between an accepted draft and the target's choice, in nats. Unused in "exact" mode."""
    drift_budget: Annotated[float | None, Option(None)]
    """The maximum sum of score gaps per completion, in nats, or None for no limit. Unused in "exact" mode."""
    latency_factor: Annotated[float | None, Option(None)]
    """The fraction of the tolerance to use, from 0 to 1. None derives it from network latency. Unused in "exact" mode."""
    caller: Annotated[str, Option("")]
    """The end user's name, if one client serves several. Draft caches and cached prefixes are isolated per caller."""
    chat_key: Annotated[ChatKey | None, Option(None)]
    """The saved chat of the page or the terminal that the request belongs to, whose deletion removes its prefixes."""
    choice_index: Annotated[int, Option(0, (0, 2**32 - 1))]
    """The zero-based index that distinguishes several completions of the same prompt and seed."""
    grammar: Annotated[str | None, Option(None)]
    """A grammar that constrains the completion, in the format of llguidance's LLMatcher, with JSON schemas as subgrammars."""
    is_tool_step: Annotated[bool, Option(False)]
    """Whether the prompt ends with a tool's result, so that a hybrid model should keep its checkpoint at the question."""
    boundaries: Annotated[Sequence[int], Option(())]
    """Token counts at which later prompts are likely to branch off, the end of the system prompt first, for checkpoints."""
    on_prefill: Annotated[Callable[[int, int], None] | None, Option(None)]
    """Called on the client's event loop with the tokens prefilled so far and their total, also after a failover."""
    on_encode: Annotated[Callable[[int, int], None] | None, Option(None)]
    """Called on the client's event loop with the image tiles encoded so far and their total, unless all are cached."""
    on_wait: Annotated[Callable[[str | None], None] | None, Option(None)]
    """Called on the client's event loop with the reason why a request has no pipeline, and with None once it has."""
    on_queue: Annotated[Callable[[int | None], None] | None, Option(None)]
    """Called on the client's event loop with the position in a queue for KV cache, from 1, and with None on leaving it."""


class ConversationOptions(PlainOptions, total=False):
    """The options that are fixed when a conversation opens."""

    sampling: Annotated["SamplingParams | None", Option(None)]
    """The sampling parameters. They default to the model's own generation settings."""
    schema: Annotated[Schema | None, Option(None)]
    """A JSON schema or pydantic model that constrains the completion. None allows any text."""


OPTIONS: Final[Mapping[str, Option]] = {
    name: annotation.__metadata__[0] for name, annotation in ConversationOptions.__annotations__.items()
}


def complete(options: ConversationOptions) -> ConversationOptions:
    """Return `options` with the defaults filled in. Raise UsageError for unknown, out-of-range or conflicting options."""
    if unknown := options.keys() - OPTIONS.keys():
        raise UsageError(f"there is no option {min(unknown)!r}", f"there are {', '.join(OPTIONS)}")
    given: dict[str, Any] = {name: option.default for name, option in OPTIONS.items()} | options
    if given["speculation"] not in SPECULATIONS:
        raise UsageError(f"there is no speculation {given['speculation']!r}", "use streaming, blocking or off")
    if given["schedule"] not in SCHEDULES:
        raise UsageError(f"there is no schedule {given['schedule']!r}", f"use one of {', '.join(map(repr, SCHEDULES))}")
    if given["schedule"] != "auto":
        given["speculation"] = SPECULATION_OF.get(given["schedule"], "streaming")
    if given["schedule"] == "rounds" and given["lookahead"] is None:
        given["lookahead"] = FORCED_LOOKAHEAD
    if given["head_drafts"] not in HEAD_DRAFTS:
        raise UsageError(f"head_drafts is {given['head_drafts']!r}", "use auto, only or off")
    for name, option in OPTIONS.items():
        if option.limits is not None and given[name] is not None:
            least, most = option.limits
            if not least <= given[name] <= most:
                raise UsageError(f"{name} is {given[name]}", f"it must be between {least} and {most}")
    if given["schema"] is not None and given["grammar"] is not None:
        raise UsageError("a request takes a schema or a grammar, not both", "leave one of them out")
    return cast(ConversationOptions, given)
