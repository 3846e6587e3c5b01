"""Piecewise CUDA graphs: a decode pass replays recorded kernels, instead of launching some sixty per layer from Python.

    | piece | attention | piece | attention | ... | piece |

A graph is captured from transformers' own layers, and broken at each attention, which stays eager. So a graph depends only on
its number of rows, and not on sessions, trees, or the lengths and addresses of KV caches. Nothing is compiled.

A graph serves only after it has matched the eager pass on inputs that its capture has not seen. That finds whatever Python has
baked into it. `graph_plan.py` says which graphs a model gets.
"""

import logging
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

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
        self.pool = pool
        self._inputs, self._positions = (torch.zeros_like(each, device=decoder.device) for each in example.inputs())
        self._pieces: list[torch.cuda.CUDAGraph] = []
        self._breaks: list[_Break] = []
        self._begin_piece()
        try:
            self._hidden = decoder.run(self._inputs, self._positions, self)
        except BaseException:
            with suppress(RuntimeError):  # The stream must leave its capture, but the first error is the cause.
                self._pieces[-1].capture_end()
            raise
        self._pieces[-1].capture_end()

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

    def _begin_piece(self) -> None:
        self._pieces.append(torch.cuda.CUDAGraph())
        # Other threads may compute meanwhile.
        self._pieces[-1].capture_begin(self.pool, capture_error_mode="thread_local")


class DecodeGraphs:
    """The graphs of one span, captured and checked when it loads. A pass that has none is eager."""

    def __init__(self, decoder: Decoder, config: Any, kv_layout: KvLayout) -> None:
        self._decoder = decoder
        self._config = config
        self._kv_layout = kv_layout
        self._graphs: list[PiecewiseGraph] = []
        """The smallest comes first."""
        self.dropped: dict[int, str] = {}
        """Why each planned size has no graph."""
        if graph_plan.has_graphs(decoder.device):
            self._capture_all(graph_plan.row_counts(config, decoder.dtype))

    @property
    def row_counts(self) -> list[int]:
        return [graph.rows for graph in self._graphs]

    def for_rows(self, rows: int) -> PiecewiseGraph | None:
        """Return the smallest graph that holds so many rows."""
        return next((graph for graph in self._graphs if graph.rows >= rows), None)

    def describe(self) -> str:
        """Return one line on which passes replay a graph, and why others do not; "" on a device without graphs."""
        if not self.dropped:
            return graph_plan.describe(self._config, self._decoder.dtype, self._decoder.device)
        sizes = ", ".join(map(str, sorted(self.dropped)))
        return f"the graphs of {sizes} rows are dropped, which slows decoding: {self.dropped[min(self.dropped)]}"

    @torch.inference_mode()
    def _capture_all(self, row_counts: Sequence[int]) -> None:
        stream = torch.cuda.Stream(self._decoder.device)  # type: ignore[no-untyped-call]
        with _capturing:
            for rows in sorted(row_counts, reverse=True):  # The smaller graphs then fit into the pool of the largest.
                try:
                    self._add(rows, stream)
                except (RuntimeError, MemoryError, OutOfCapacity) as error:
                    self.dropped[rows] = f"the capture failed ({one_line(error)})"
            torch.cuda.empty_cache()  # No other stream could use what the capturing one has freed.
        if self.dropped:
            log.warning("CUDA graphs: %s", self.describe())

    def _add(self, rows: int, stream: torch.cuda.Stream) -> None:
        """Capture the graph of so many rows, and keep it if it matches the eager pass."""
        pool = self._graphs[0].pool if self._graphs else torch.cuda.graph_pool_handle()  # A pool ends with its last graph.
        current = torch.cuda.current_stream(self._decoder.device)
        stream.wait_stream(current)
        with torch.cuda.stream(stream):
            trial = self._decoder.batch(self._trial_sessions(rows))
            expected = self._decoder.eager(trial)  # It also loads the kernels and cuBLAS's workspace, as no capture can.
            graph = PiecewiseGraph(self._decoder, trial, pool)
            found = graph.replay(self._decoder.batch(self._trial_sessions(rows)))
            found, expected = found.float().cpu(), expected.float().cpu()
        if ((found - expected).norm(dim=1) <= MAX_ERROR * expected.norm(dim=1)).all():
            self._graphs.insert(0, graph)
        else:
            self.dropped[rows] = "a replay differed from the eager pass"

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
