"""The typed requests that a span sends to its worker (`worker/context.py`, `worker/saved_prefixes.py`).

Forward passes are not among them: they consist of arrays, and are described with `pass_plan.py` and `worker/sampler.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Self

from dsd_core.planning.memory.layout import PASS_ROWS, TILE_ROWS
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.weights.gguf.span_file import SpanFile

CELLS, STATE, WHOLE = "cells", "state", "whole"
"""The parts of a sequence that can be saved: the KV cache of some positions, its recurrent state, or all of both."""
HELD = "held"
"""A block that is in host memory already. It is shared, not copied."""

OPEN_CONTROL = "open control"
"""The request on the pipe that names the node's loopback port. The reply has the port from which the worker has connected."""


@dataclass(frozen=True)
class Request:
    """A request whose fields are JSON values."""

    KIND: ClassVar[str]

    def to_fields(self) -> dict[str, Any]:
        return dict(vars(self))

    @classmethod
    def of(cls, message: Message) -> Self:
        """Build the request from a received message, ignoring the fields that this class does not declare."""
        return cls(**{each.name: message.fields[each.name] for each in fields(cls) if each.name in message.fields})


@dataclass(frozen=True, kw_only=True)
class LoadWeights(Request):
    """Load the weights. It must come first, with the fields of `Offload.request` added.

    The reply has `window`, the sliding window in tokens or 0, `has_indexer`, and `free`, the free bytes of each GPU.
    """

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
    """Whether PARTIAL replies come first, each with the `percent` of the weights that are in memory."""

    @classmethod
    def of_file(cls, file: SpanFile, kv_cache_type: str, *, threads: int, deterministic: bool) -> Self:
        return cls(
            path=str(file.path),
            entry=file.entry,
            exit=file.exit,
            ends=file.layers.stop == file.num_layers,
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
class Resize(Request):
    """Reallocate the KV cache, and preserve its contents unless `empty`.

    The reply has `rows` and `asked`, the most rows and rows with logits of a pass, `free`, and `snapshots`, which is 0 if
    llama.cpp cannot roll this architecture's states back.
    """

    KIND = "resize"
    cells: int
    sequences: int
    empty: bool
    windows: int | None = None
    """If sliding layers evict tokens, their size in windows, or 0 for all cells (`sliding_window.py`)."""
    rows: int = PASS_ROWS
    """The rows of the largest pass. They are halved, down to `min_rows`, until its buffers fit."""
    min_rows: int = TILE_ROWS
    snapshots: int = 0
    """The earlier recurrent states that each sequence keeps of its latest pass."""
    with_expert_cache: bool = True
    """Whether the context gets the expert cache, if the span has one. The reply then has `expert_cache`."""


@dataclass(frozen=True, kw_only=True)
class AskFree(Request):
    """The reply has `free`."""

    KIND = "ask free"


@dataclass(frozen=True, kw_only=True)
class CheckInvariance(Request):
    """Test on an empty cache that one pass and several passes give identical bits."""

    KIND = "check"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class UseGraphKeys(Request):
    """Let each shape of a pass keep its CUDA graph. The cache must be empty. The reply has the relative `error` of a trial."""

    KIND = "use graph keys"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class CountGraphs(Request):
    """The reply has `passes`, the forward passes so far, and `reused`, those that reused a graph."""

    KIND = "count graphs"


@dataclass(frozen=True, kw_only=True)
class TimePlainPasses(Request):
    """Time llama.cpp alone on a span with an LM head. The reply has `points`, pairs of rows and seconds, and `new_graph`."""

    KIND = "time plain passes"
    starts: bool


@dataclass(frozen=True, kw_only=True)
class Slide(Request):
    """Evict positions [start, stop) of `source` from the sliding layers."""

    KIND = "slide"
    source: int
    start: int
    stop: int
    lengths: Sequence[tuple[int, int]]
    """The id and length of every sequence that shares them."""


@dataclass(frozen=True, kw_only=True)
class UseThreads(Request):
    KIND = "threads"
    threads: int


@dataclass(frozen=True, kw_only=True)
class SwapOut(Request):
    """Save the first `length` tokens of a sequence to host memory under the id `number`. The reply has the blocks' `sizes`."""

    KIND = "swap out"
    number: int
    sequence: int
    length: int
    block_tokens: int
    start: int = 0
    """The tokens that earlier requests have saved, a multiple of `block_tokens`."""


@dataclass(frozen=True, kw_only=True)
class SwapIn(Request):
    """Restore the first `length` saved tokens into each of these empty sequences."""

    KIND = "swap in"
    number: int
    sequences: Sequence[int]
    length: int
    block_tokens: int
    start: int = 0
    """The tokens that earlier requests have restored, a multiple of `block_tokens`."""


@dataclass(frozen=True, kw_only=True)
class SaveWindow(Request):
    """Save some positions of a sequence's sliding-window layers to host memory under the id `number`. The reply has `sizes`."""

    KIND = "save window"
    number: int
    sequence: int
    ranges: Sequence[tuple[int, int]]
    """The start and stop of each block."""


@dataclass(frozen=True, kw_only=True)
class RestoreWindow(Request):
    """Add the result of `SaveWindow` to sequences whose sliding-window layers have evicted it."""

    KIND = "restore window"
    number: int
    lengths: Sequence[tuple[int, int]]
    """The id of each sequence, and the position up to which it lacks the cells."""


@dataclass(frozen=True, kw_only=True)
class SaveStates(Request):
    """Save a session of a recurrent span: its anchor, then its checkpoints. The reply has the blocks' `sizes`."""

    KIND = "save states"
    number: int
    states: Sequence[tuple[int, int]]
    """The id and length of each sequence."""
    block_tokens: int = 0
    """The tokens per block of the anchor's KV cache, or 0 to save it in one piece with its state."""
    unused: int = 0
    """An empty sequence, which blocks need."""


@dataclass(frozen=True, kw_only=True)
class RestoreStates(SaveStates):
    """Load the result of `SaveStates` into empty sequences."""

    KIND = "restore states"


@dataclass(frozen=True, kw_only=True)
class SaveBlocks(Request):
    """Copy some blocks of resident sequences to host memory under the id `number`, and leave the sequences as they are."""

    KIND = "save blocks"
    number: int
    parts: Sequence[tuple[str, int, int, int]]
    """What each block holds (CELLS, STATE or WHOLE), its sequence, and its first position and the one after its last.

    For HELD, the numbers are the id under which the blocks lie, the index of the first, and the one after the last.
    """
    unused: int | None = None
    """An empty sequence, on a recurrent span. Any other has one that the worker keeps for itself."""


@dataclass(frozen=True, kw_only=True)
class Free(Request):
    """Free a saved prefix."""

    KIND = "free"
    number: int


@dataclass(frozen=True, kw_only=True)
class WriteBlocks(Request):
    """Start writing blocks of a saved prefix to files, as the job `job`. The prefix may be freed at once."""

    KIND = "write blocks"
    number: int
    job: int
    paths: Sequence[tuple[int, str]]
    """The index of each block, and its file."""


@dataclass(frozen=True, kw_only=True)
class ReadBlocks(Request):
    """Start loading files as the blocks of a new saved prefix."""

    KIND = "read blocks"
    number: int
    files: Sequence[tuple[str, int, str]]
    """The path, size and seal of each."""


@dataclass(frozen=True, kw_only=True)
class PollBlocks(Request):
    """Ask whether a job's files are written, or a prefix's read. Once they are, the reply's `files` lists the written ones."""

    KIND = "poll blocks"
    number: int
