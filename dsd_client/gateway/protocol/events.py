"""The internal event stream of a request, and the interface of the writers that translate it for an API."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from dsd_client.chat.turn import ParsedOutput, TurnDelta
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.processing.results import Chunk, PromptScores, Result


@dataclass(frozen=True, slots=True)
class Started:
    """The stages have accepted the request."""


@dataclass(frozen=True, slots=True)
class Encoding:
    """`done` of the `total` tiles of a prompt's images have been encoded."""

    done: int
    total: int
    slowness: str = ""
    """Why the CPU encodes them, and what helps; or ""."""


@dataclass(frozen=True, slots=True)
class Prefilling:
    """`done` of a prompt's `total` tokens have been prefilled."""

    done: int
    total: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """A completion waits for a pipeline for this one-line `reason`, or with None has found one."""

    reason: str | None
    position: int | None = None
    """The request's position in the queue, if that is the reason."""

    def as_json(self) -> dict[str, Any]:
        return {"waiting": self.reason} | ({"queue_position": self.position} if self.position else {})


@dataclass(frozen=True, slots=True)
class ChunkEvent:
    """A new chunk of the completion with this index. If the prompt was scored, the first chunk has its `scores`."""

    index: int
    delta: TurnDelta
    scores: PromptScores | None = None

    @property
    def chunk(self) -> Chunk:
        return self.delta.chunk


@dataclass(frozen=True, slots=True)
class Finished:
    """The final result of the completion with this index, the stages that served it, and any scores of its prompt."""

    index: int
    result: Result
    route: Sequence[str]
    scores: PromptScores | None = None
    truncated: Mapping[str, int] = field(default_factory=dict)
    """The cuts made to the request's input; see `GenerationRequest.truncated`."""
    warnings: Sequence[str] = ()
    """Warnings about parts of the request's files that were not read, and about options that were not applied."""
    output: ParsedOutput = field(default_factory=ParsedOutput)


@dataclass(frozen=True, slots=True)
class IdleEvent:
    """Nothing was written for `KEEP_ALIVE_SECONDS`, so a stream should send a keep-alive."""


CompletionEvent = ChunkEvent | Finished | IdleEvent | Started | Encoding | Prefilling | Stalled


class ResponseWriter(Protocol):
    """Serialises the completions of one request, as a single body or as server-sent events."""

    def whole(self, answers: Sequence[Finished]) -> Any: ...

    def write(self, event: CompletionEvent) -> bytes: ...

    def end(self) -> bytes: ...

    def fail(self, failure: Failure) -> bytes:
        """Encode the error event that ends a stream which has already started."""
        ...
