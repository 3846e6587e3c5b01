"""The typed requests that a span sends to its worker (`worker/context.py`, `worker/saved_prefixes.py`).

Forward passes are not among them: they consist of arrays, and are described with `pass_plan.py` and `worker/sampler.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Generic, Protocol, Self, TypeVar, get_args

from dsd_core.planning.memory.layout import PASS_ROWS, TILE_ROWS
from dsd_engine.llama_cpp.ipc import replies
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.weights.gguf.span_file import SpanFile

CELLS, STATE, WHOLE = "cells", "state", "whole"
"""The parts of a sequence that can be saved: the KV cache of some positions, its recurrent state, or all of both."""
HELD = "held"
"""A block that is in host memory already. It is shared, not copied."""

OPEN_CONTROL = "open control"
"""The request on the pipe that names the node's loopback port."""

Reply = TypeVar("Reply")


@dataclass(frozen=True)
class Request(Generic[Reply]):
    """A request whose fields are JSON values. Its type argument names its reply in `replies.py`."""

    KIND: ClassVar[str]

    def reply_of(self, message: Message) -> Reply:
        [reply_class] = get_args(vars(type(self))["__orig_bases__"][0])
        reply: Reply = reply_class(**message.fields)
        return reply

    def to_fields(self) -> dict[str, Any]:
        return dict(vars(self))

    @classmethod
    def of(cls, message: Message) -> Self:
        """Build the request from a received message, ignoring the fields that this class does not declare."""
        return cls(**{each.name: message.fields[each.name] for each in fields(cls) if each.name in message.fields})


class Send(Protocol):
    def __call__(self, request: Request[Reply]) -> Reply: ...


@dataclass(frozen=True, kw_only=True)
class LoadWeights(Request[replies.Loaded]):
    """Load the weights. It must come first, with the fields of `Offload.request` added."""

    KIND = "load"
    path: str
    entry: str
    exit: str
    ends: bool
    threads: int
    kv_cache_type: str
    width: int = 0
    """The values of a hidden state; 0 for the model's embedding length."""
    merged_streams: Sequence[str] | None = None
    recurrent: bool = False
    shares_cells: bool = True
    max_blas_features: int = 0
    deterministic: bool = False
    head: str | None = None
    """The file with the draft head, if there is one."""
    head_cells: int = 0
    """The fixed size of the head's KV cache, if it has one."""
    head_rows: int = 0
    """The most rows of the head's passes."""
    taps_last_layer: bool = False
    yarn: tuple[float, int] | None = None
    reports_progress: bool = False
    """Whether PARTIAL replies with a `LoadProgress` come first."""

    @classmethod
    def of_file(cls, file: SpanFile, kv_cache_type: str, *, threads: int, deterministic: bool) -> Self:
        return cls(
            path=str(file.path),
            entry=file.entry,
            exit=file.exit,
            ends=file.ends,
            width=file.hidden_size,
            merged_streams=file.family.merged_streams,
            recurrent=file.family.is_recurrent,
            shares_cells=file.family.shares_cells,
            max_blas_features=file.max_blas_features,
            kv_cache_type=kv_cache_type,
            threads=threads,
            deterministic=deterministic,
            head=str(file.head.path or file.path) if file.head else None,
            head_cells=file.head.cells if file.head else 0,
            head_rows=file.head.pass_rows if file.head else 0,
            taps_last_layer=file.head is not None and file.num_layers in file.head.layers,
            yarn=file.yarn,
        )


@dataclass(frozen=True, kw_only=True)
class Resize(Request[replies.Resized]):
    """Reallocate the KV cache, and preserve its contents unless `empty`."""

    KIND = "resize"
    cells: int
    sequences: int
    empty: bool
    windows: int | None = None
    """The size in windows of sliding layers that evict tokens, or 0 for all cells (`sizing/sliding_window.py`)."""
    rows: int = PASS_ROWS
    """The rows of the largest pass. They are halved, down to `min_rows`, until its buffers fit."""
    min_rows: int = TILE_ROWS
    snapshots: int = 0
    """The earlier recurrent states that each sequence keeps of its latest pass."""
    with_expert_cache: bool = True
    """Whether the context gets the expert cache, if the span has one."""


@dataclass(frozen=True, kw_only=True)
class AskFree(Request[replies.FreeMemory]):
    KIND = "ask free"


@dataclass(frozen=True, kw_only=True)
class CheckInvariance(Request[replies.Done]):
    """Test on an empty cache that one pass and several passes give identical bits."""

    KIND = "check"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class UseGraphKeys(Request[replies.TrialError]):
    """Let each shape of a pass keep its CUDA graph. The cache must be empty."""

    KIND = "use graph keys"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class CountGraphs(Request[replies.CountedGraphs]):
    """Count the forward passes so far, and those that reused a graph."""

    KIND = "count graphs"


@dataclass(frozen=True, kw_only=True)
class TimePlainPasses(Request[replies.TimedPasses]):
    """Time llama.cpp alone on a span with an LM head."""

    KIND = "time plain passes"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class Slide(Request[replies.Done]):
    """Evict positions [start, stop) of `source` from the sliding layers."""

    KIND = "slide"
    source: int
    start: int
    stop: int
    lengths: Sequence[tuple[int, int]]
    """The id and length of every sequence that shares them."""


@dataclass(frozen=True, kw_only=True)
class UseThreads(Request[replies.Done]):
    KIND = "threads"
    threads: int


@dataclass(frozen=True, kw_only=True)
class SwapOut(Request[replies.SavedBlocks]):
    """Save the first `length` tokens of a sequence to host memory under the id `number`."""

    KIND = "swap out"
    number: int
    sequence: int
    length: int
    block_tokens: int
    start: int = 0
    """The tokens that earlier requests have saved, a multiple of `block_tokens`."""


@dataclass(frozen=True, kw_only=True)
class SwapIn(Request[replies.Done]):
    """Restore the first `length` saved tokens into each of these empty sequences."""

    KIND = "swap in"
    number: int
    sequences: Sequence[int]
    length: int
    block_tokens: int
    start: int = 0
    """The tokens that earlier requests have restored, a multiple of `block_tokens`."""


@dataclass(frozen=True, kw_only=True)
class SaveWindow(Request[replies.SavedBlocks]):
    """Save some positions of a sequence's sliding-window layers to host memory under the id `number`."""

    KIND = "save window"
    number: int
    sequence: int
    ranges: Sequence[tuple[int, int]]
    """The start and stop of each block."""


@dataclass(frozen=True, kw_only=True)
class RestoreWindow(Request[replies.Done]):
    """Add the result of `SaveWindow` to sequences whose sliding-window layers have evicted it."""

    KIND = "restore window"
    number: int
    lengths: Sequence[tuple[int, int]]
    """The id of each sequence, and the position up to which it lacks the cells."""


@dataclass(frozen=True, kw_only=True)
class SaveStates(Request[replies.SavedBlocks]):
    """Save a session of a recurrent span: its anchor, then its checkpoints."""

    KIND = "save states"
    number: int
    states: Sequence[tuple[int, int]]
    """The id and length of each sequence."""
    block_tokens: int = 0
    """The tokens per block of the anchor's KV cache, or 0 to save it in one piece with its state."""
    unused: int = 0
    """An empty sequence, which blocks need."""


@dataclass(frozen=True, kw_only=True)
class RestoreStates(Request[replies.Done]):
    """Load the result of a `SaveStates` with the same fields into empty sequences."""

    KIND = "restore states"
    number: int
    states: Sequence[tuple[int, int]]
    block_tokens: int = 0
    unused: int = 0


@dataclass(frozen=True, kw_only=True)
class SaveBlocks(Request[replies.SavedBlocks]):
    """Copy some blocks of resident sequences to host memory under the id `number`, and leave the sequences as they are."""

    KIND = "save blocks"
    number: int
    parts: Sequence[tuple[str, int, int, int]]
    """The content of each block (CELLS, STATE or WHOLE), its sequence, and its first position and the one after its last.

    For HELD, the numbers are the id under which the blocks lie, the index of the first, and the one after the last.
    """
    unused: int | None = None
    """An empty sequence, on a recurrent span. Any other has one that the worker keeps for itself."""


@dataclass(frozen=True, kw_only=True)
class Free(Request[replies.Done]):
    """Free a saved prefix."""

    KIND = "free"
    number: int


@dataclass(frozen=True, kw_only=True)
class WriteBlocks(Request[replies.Done]):
    """Start writing blocks of a saved prefix to files, as the job `job`. The prefix may be freed at once."""

    KIND = "write blocks"
    number: int
    job: int
    paths: Sequence[tuple[int, str]]
    """The index of each block, and its file."""


@dataclass(frozen=True, kw_only=True)
class ReadBlocks(Request[replies.Done]):
    """Start loading files as the blocks of a new saved prefix."""

    KIND = "read blocks"
    number: int
    files: Sequence[tuple[str, int, str]]
    """The path, size and seal of each."""


@dataclass(frozen=True, kw_only=True)
class PollBlocks(Request[replies.PolledBlocks]):
    """Ask whether a job's files are written, or a prefix's read."""

    KIND = "poll blocks"
    number: int
