"""The fields of a worker's replies. `Request.reply_of` reads them, or else `Loaded(**message.fields)` and its like."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dsd_engine.llama_cpp.ipc.messages import Message


def reply_with(fields: NamedTuple, *arrays: Any, kind: str = "done") -> Message:
    return Message(kind, fields._asdict(), arrays)


class Done(NamedTuple):
    """The reply to a request without a result."""


class LoadProgress(NamedTuple):
    percent: int


class Loaded(NamedTuple):
    window: int
    """The sliding window in tokens, or 0."""
    has_indexer: bool
    free_bytes: Sequence[int]


class FreeMemory(NamedTuple):
    free_bytes: Sequence[int]
    """The free memory of each GPU."""


class Resized(NamedTuple):
    rows: int
    """The most rows of a pass, of which `logit_rows` may have logits."""
    logit_rows: int
    snapshots: int
    """The snapshots per sequence, which are 0 if llama.cpp cannot roll this architecture's states back."""
    has_kv_rows: bool
    free_bytes: Sequence[int]
    expert_problem: str = ""
    """The reason why the new context has no expert cache, although one is wanted."""
    expert_counts: Mapping[str, int] = {}
    """The counts of the expert caches that have been freed since the previous reply."""
    upload_bytes_per_second: float = 0.0


class TrialError(NamedTuple):
    relative_error: float


class CountedGraphs(NamedTuple):
    passes: int
    reused: int


class TimedPasses(NamedTuple):
    points: Sequence[tuple[int, float]]
    """Pairs of rows and seconds."""
    new_graph_seconds: float


class SavedBlocks(NamedTuple):
    block_bytes: Sequence[int]


class PolledBlocks(NamedTuple):
    files: Sequence[tuple[Any, ...]] | None
    """The fields of each `BlockFile` that was written, or None while the job runs."""


class Ready(NamedTuple):
    quirks: Mapping[str, Any]
    build: str


class Devices(NamedTuple):
    devices: Sequence[Sequence[Any]]
    """The fields of each `Device`."""


class Text(NamedTuple):
    text: str


class DryRun(NamedTuple):
    has_state: bool


class ControlOpened(NamedTuple):
    port: int
    """The loopback port from which the worker has connected."""


class VocabularyFields(NamedTuple):
    metadata: Mapping[str, str]
    end_tokens: Sequence[int]


class ImageChunks(NamedTuple):
    chunks: Sequence[list[int] | dict[str, Any]]
    """Lists of tokens, and the fields of each tile's `Image`."""


class HeadSteps(NamedTuple):
    array_counts: Sequence[int]
    """The arrays of each session's `HeadLogits`, or 0 if its step has failed."""


class HeadSize(NamedTuple):
    cells: int
    pending_bytes: int


class Drafted(NamedTuple):
    drafts: Sequence[tuple[int, int, list[Any]]]
    """Each session's id, the tree token that its drafts follow, and the candidates of each step."""
    seconds: float
    range_size: int


class Sampled(NamedTuple):
    errors: Mapping[str, Mapping[str, Any]] = {}
    """The `error_fields` of each row that could not be sampled, by its number."""


class DraftOpened(NamedTuple):
    held_tokens: int
    """The committed tokens that the session has of the one that it continues, or 0 if they are gone."""


class Proposed(NamedTuple):
    replies: Sequence[dict[str, Any]]
    """The fields of each request's `Drafts`, or none if it needs a prefill, of which a lone request computes one chunk."""
    level_seconds: float
    """The time of the last level."""


class Drafts(NamedTuple):
    proposals: Sequence[Sequence[Any]] = ()
    """Each tail's branches of [token, confidence, kind, siblings]."""
    seconds: float = 0.0
    """The time of the request's levels, without the waits for a turn on the cores."""
    error: str | None = None
