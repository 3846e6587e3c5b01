"""Piecewise CUDA graphs: a decode pass replays recorded kernels, instead of launching some sixty per layer from Python.

    | piece | attention | piece | attention | ... | piece |

A graph is captured from transformers' own layers, and broken at each attention, which stays eager. So a graph depends only on
its number of rows, and not on sessions, trees, or the lengths and addresses of KV caches. Nothing is compiled.

A graph serves only after it has matched the eager pass on inputs that its capture has not seen. That finds whatever Python has
baked into it. `graph_plan.py` says which graphs a model gets.
"""

import gc
import logging
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import numpy as np
import torch

from dsd_core.errors import OutOfCapacity
from dsd_engine.pytorch import graph_plan
from dsd_engine.pytorch.batch import AttentionCall, Batch, SpanInput
from dsd_engine.pytorch.decoder import Decoder
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.weights.hub.repository import one_line

log = logging.getLogger(__name__)

MAX_ERROR = 1e-3
"""The largest relative difference of a row from the eager pass. Both run the same kernels, so there is usually none."""
TRIAL_CONTEXT = 8
"""The KV slots of random values that a trial's rows attend to. With none, a single row's position would not matter."""

_capturing = threading.Lock()
"""PyTorch allows one capture at a time, and a process may load a stage and a draft model."""


@dataclass(frozen=True, slots=True)
class _Break:
    """The attention between two pieces. One writes the tensors of `call`, and the next reads `output`."""

    call: AttentionCall
    output: torch.Tensor


class PiecewiseGraph:
    """The captured pass of a fixed number of rows."""

    def __init__(self, decoder: Decoder, example: Batch, pool: Any) -> None:
        """Capture a pass with as many rows as `example`, on the current stream. Raises RuntimeError if that fails."""
        self.rows = example.rows
        self.has_matched = False
        self._pool = pool
        self._inputs, self._positions = (torch.zeros_like(each, device=decoder.device) for each in example.inputs())
        self._pieces: list[torch.cuda.CUDAGraph] = []
        self._breaks: list[_Break] = []
        self._begin_piece()
        try:
            self._hidden = decoder.run(self._inputs, self._positions, self)
            self._pieces[-1].capture_end()
        except BaseException:
            self._abandon_capture()
            raise

    def attend(self, call: AttentionCall) -> torch.Tensor:
        """Break the graph that is being captured."""
        output = torch.empty_like(call.query, memory_format=torch.contiguous_format)
        self._breaks.append(_Break(call, output))
        self._pieces[-1].capture_end()
        self._begin_piece()
        return output

    def replay(self, batch: Batch) -> torch.Tensor:
        """Return the hidden states [rows, hidden_size] of a batch. Every buffer is overwritten whole, padding included."""
        inputs, positions = batch.inputs(padding=self.rows - batch.rows)
        self._inputs.copy_(inputs)
        self._positions.copy_(positions)
        for piece, following in zip(self._pieces, self._breaks, strict=False):
            piece.replay()
            torch.cat(batch.attend_each(following.call), 2, out=following.output)
        self._pieces[-1].replay()
        return self._hidden[: batch.rows].clone()

    def _abandon_capture(self) -> None:
        """Take the stream and the allocator out of a failed capture. Up to PyTorch 2.12, `capture_end` forgets the latter."""
        with suppress(RuntimeError):
            self._pieces[-1].capture_end()
        with suppress(RuntimeError, AttributeError):
            torch._C._cuda_endAllocateToPool(self._inputs.get_device(), self._pool)

    def _begin_piece(self) -> None:
        self._pieces.append(torch.cuda.CUDAGraph())
        # Other threads may compute meanwhile.
        self._pieces[-1].capture_begin(self._pool, capture_error_mode="thread_local")


class DecodeGraphs:
    """The graphs of one span, captured and checked when it loads. A pass that has none is eager.

    They share a memory pool, and cuBLAS's workspace for their capturing stream. PyTorch frees that workspace with any graph of
    the stream. So all graphs of a span end together, and no two spans have the same stream.
    """

    def __init__(self, decoder: Decoder, config: Any, kv_layout: KvLayout) -> None:
        self._decoder = decoder
        self._config = config
        self._kv_layout = kv_layout
        self._graphs: list[PiecewiseGraph] = []
        """All captured graphs, also those that differ from the eager pass, and never serve."""
        self._stream: torch.cuda.Stream | None = None
        self.problem = ""
        """Why a planned graph does not serve."""
        self.idle_bytes = 0
        """The memory of the pool that PyTorch reports as reusable, although only the graphs can use it."""
        if graph_plan.has_graphs(decoder.device) and (row_counts := graph_plan.row_counts(config, decoder.dtype)):
            self._capture_all(row_counts)

    @property
    def row_counts(self) -> list[int]:
        return sorted(graph.rows for graph in self._graphs if graph.has_matched)

    def describe(self) -> str:
        """Return one line on which passes replay a graph, and why others do not; "" on a device without graphs."""
        return self.problem or graph_plan.describe(self._config, self._decoder.dtype, self._decoder.device)

    def run(self, batch: Batch) -> torch.Tensor:
        """Return the hidden states [rows, hidden_size] of a batch, from the smallest graph that holds it or else eagerly."""
        for graph in reversed(self._graphs):
            if graph.has_matched and graph.rows >= batch.rows:
                try:
                    return graph.replay(batch)
                except RuntimeError as error:  # Older releases refuse a replay during any capture. A true fault recurs below.
                    self._note_failed_replay(error)
                    break
        return self._decoder.eager(batch)

    def _note_failed_replay(self, error: RuntimeError) -> None:
        if not self.problem:
            self.problem = f"a replay failed ({one_line(error)}), and such passes are eager"
            log.warning("CUDA graphs: %s", self.problem)

    @torch.inference_mode()
    def _capture_all(self, row_counts: Sequence[int]) -> None:
        gc.collect()  # Freeing an unloaded span's graphs during a capture would invalidate it.
        with _capturing:
            try:
                self._stream, pool = _unused_stream(self._decoder.device), torch.cuda.graph_pool_handle()
                _with_streams.add(self)
                for rows in sorted(row_counts, reverse=True):  # The smaller graphs then fit into the memory of the largest.
                    self._add(rows, self._stream, pool)
                self.idle_bytes = _idle_bytes(pool)
            except (RuntimeError, MemoryError, OutOfCapacity) as error:
                self._graphs = []
                self.problem = f"the capture failed ({one_line(error)}), which slows decoding"
            with suppress(RuntimeError):
                torch.cuda.empty_cache()  # No other stream could use what the capturing one has freed.
        if differing := [str(graph.rows) for graph in reversed(self._graphs) if not graph.has_matched]:
            sizes = ", ".join(differing)
            self.problem = f"those of {sizes} rows differ from the eager pass and are dropped, which slows decoding"
        if self.problem:
            log.warning("CUDA graphs: %s", self.problem)

    def _add(self, rows: int, stream: torch.cuda.Stream, pool: Any) -> None:
        """Capture the graph of so many rows, and compare it with the eager pass."""
        stream.wait_stream(torch.cuda.current_stream(self._decoder.device))
        with torch.cuda.stream(stream):
            trial = self._decoder.batch(self._trial_sessions(rows))
            expected = self._decoder.eager(trial).float().cpu()  # It also loads the kernels, as no capture can.
            graph = PiecewiseGraph(self._decoder, trial, pool)
            found = graph.replay(self._decoder.batch(self._trial_sessions(rows))).float().cpu()
        graph.has_matched = bool(((found - expected).norm(dim=1) <= MAX_ERROR * expected.norm(dim=1)).all())
        self._graphs.append(graph)

    def _trial_sessions(self, rows: int) -> list[SpanInput]:
        """Return up to two sessions with random contexts and so many rows in all. They are the same at every call."""
        random = np.random.default_rng(rows)
        return [self._trial_session(count, random) for count in (rows // 2, rows - rows // 2) if count]

    def _trial_session(self, rows: int, random: np.random.Generator) -> SpanInput:
        used = TRIAL_CONTEXT + rows
        kv = KvStore(self._kv_layout, used, self._decoder.device)
        context = random.standard_normal(sum(self._kv_layout.elements(TRIAL_CONTEXT)), np.float32)
        kv.write_slots(0, TRIAL_CONTEXT, torch.from_numpy(context).to(self._decoder.device, self._decoder.dtype))
        slots = np.arange(TRIAL_CONTEXT, used)
        slot_positions = np.arange(used) + random.integers(max(1, self._config.max_position_embeddings - used))
        tokens, hidden = None, None
        if self._decoder.takes_tokens:
            tokens = random.integers(self._config.vocab_size, size=rows)
        else:
            hidden = torch.from_numpy(random.standard_normal((rows, self._config.hidden_size), np.float32))
        return SpanInput(kv, slots, slot_positions[slots], np.arange(used) <= slots[:, None], slot_positions, tokens, hidden)


_with_streams: WeakSet[DecodeGraphs] = WeakSet()


def _unused_stream(device: torch.device) -> torch.cuda.Stream:
    """Return a stream on which no other span has captured. Raises OutOfCapacity."""
    taken = [graphs._stream for graphs in _with_streams]
    for _ in range(len(taken) + 1):  # PyTorch hands out the streams of a fixed pool in turn.
        if (stream := torch.cuda.Stream(device)) not in taken:  # type: ignore[no-untyped-call]
            return stream
    raise OutOfCapacity("all CUDA streams have graphs", "load fewer models in one process")


def _idle_bytes(pool: Any) -> int:
    segments = [each for each in torch.cuda.memory_snapshot() if each["segment_pool_id"] == pool]  # type: ignore[no-untyped-call]
    return sum(each["total_size"] - each["allocated_size"] for each in segments)
