"""The options of a conversation: a table of what each is, with its default and its limits, for the SDK and the commands."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, Protocol, TypedDict, cast

from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS
from dsd_core.decoding.drafting.contexts import CANDIDATES
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.errors import UsageError

if TYPE_CHECKING:
    from dsd_core.decoding.choice.sampling import SamplingParams  # It takes numpy, which a command's help does without.

MAX_NEW_TOKENS = 256
"""The most tokens of an answer, unless the caller says otherwise. In a chat there is no limit: the model ends its answers."""
TIMEOUT_SECONDS = 60.0
"""Seconds that a round may take, and that stages to go on with are looked for, unless the caller says otherwise."""
SPECULATIONS = ("off", "blocking", "streaming")


class SchemaClass(Protocol):
    """A class that knows its JSON schema, as pydantic's do."""

    def model_json_schema(self) -> dict[str, Any]: ...

    def model_validate_json(self, json_data: str) -> Any: ...


@dataclass(frozen=True, slots=True)
class Option:
    """What an option is where nobody says it, and the least and the most that it may be; None is always allowed."""

    default: Any
    limits: tuple[int, int] | None = None


class ConversationOptions(TypedDict, total=False):
    """What is fixed when a conversation opens."""

    sampling: Annotated["SamplingParams | None", Option(None)]
    """Defaults to the model's own generation settings."""
    speculation: Annotated[str, Option("streaming")]
    """"streaming", "blocking" or "off"."""
    lookahead: Annotated[int | None, Option(None, (1, 64))]
    """Of "blocking": drafts before each frame; of "streaming": the most tokens of a frame. None: as many as pay."""
    candidates: Annotated[int, Option(CANDIDATES, (1, 8))]
    """How many candidates for a position `streaming` drafts; 1 makes no branches."""
    lanes: Annotated[int | None, Option(None, (1, 16))]
    """How many chains of stages may serve an answer of `streaming` at once; None: one."""
    standby: Annotated[int, Option(0, (0, 1))]
    """How many more are kept warm, to take over when one is lost."""
    logprobs: Annotated[int, Option(0, (0, MAX_TOP_COUNT))]
    """How many of the target's best tokens to report with each."""
    acceptance: Annotated[str, Option("exact")]
    """"exact"; "adaptive": drafts that the target did not choose may stand where that matters little; "late": only if what
    follows them matches as well; "fixed": wherever they lie near enough."""
    tolerance: Annotated[float, Option(TOLERANCE_NATS)]
    """Nats of the target's score that such a draft may give away at most. Not of `exact`."""
    drift_budget: Annotated[float | None, Option(None)]
    """Nats that an answer may give away in all; None sets no limit. Not of `exact`."""
    latency_factor: Annotated[float | None, Option(None)]
    """How far the tolerance is open, 0 to 1; None: by the latency that there is to hide. Not of `exact`."""
    caller: Annotated[str, Option("")]
    """Who asks, where one client serves several: what is remembered of a caller drafts for no other."""
    choice_index: Annotated[int, Option(0, (0, 2**32 - 1))]
    """Tells several answers to one prompt under one seed apart; 0 is the first."""
    schema: Annotated[Mapping[str, Any] | SchemaClass | None, Option(None)]
    """A JSON schema, or a pydantic model, whose JSON the answer is. None: any text."""
    grammar: Annotated[str | None, Option(None)]
    """What else the answer must be like, as llguidance's LLMatcher takes it; JSON schemas are parts of their own."""
    on_prefill: Annotated[Callable[[int, int], None] | None, Option(None)]
    """Called on the client's event loop with the tokens prefilled so far and the prompt's length, until the first token."""


OPTIONS: Final[Mapping[str, Option]] = {
    name: annotation.__metadata__[0] for name, annotation in ConversationOptions.__annotations__.items()
}


def complete(options: ConversationOptions) -> ConversationOptions:
    """With the defaults of those that are missing. Raises UsageError for what means nothing."""
    if unknown := options.keys() - OPTIONS.keys():
        known = ", ".join(OPTIONS)
        raise UsageError(f"there is no option {min(unknown)!r}; there are {known}, and sampling takes SamplingParams")
    given: dict[str, Any] = {name: option.default for name, option in OPTIONS.items()} | options
    if given["speculation"] not in SPECULATIONS:
        raise UsageError(f"there is no speculation {given['speculation']!r}; use streaming, blocking or off")
    for name, option in OPTIONS.items():
        if option.limits is not None and given[name] is not None:
            least, most = option.limits
            if not least <= given[name] <= most:
                raise UsageError(f"{name} is {given[name]}; it must be between {least} and {most}")
    if given["schema"] is not None and given["grammar"] is not None:
        raise UsageError("an answer has a schema or a grammar; leave one of them out")
    return cast(ConversationOptions, given)
