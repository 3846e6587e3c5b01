"""The inputs and outputs of one session's frame across the forward passes of a `compute` call."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ProtocolError, UnsupportedModel
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.ipc.value_range import MAX_HIDDEN_MAGNITUDE as MAX_HIDDEN_MAGNITUDE
from dsd_engine.llama_cpp.ipc.value_range import is_in_range
from dsd_engine.llama_cpp.kv_cache.branches import NewTokens, Row, SessionTree
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.model.interface import Output, TreeRows

IMAGE_PLACEHOLDER = 0
"""The token that is decoded for an image row. Gemma 4's per-layer embeddings use this one for images in llama.cpp too."""

Inputs = NDArray[Any]
"""A span's input: [rows] int32 token ids, or [rows, hidden_size] float32 hidden states."""

MAX_COPIED_BYTES = 1 << 20
"""Larger outputs are returned as views of the worker's reply."""


def tokens_of(rows: TreeRows, vocab_size: int) -> Inputs:
    """Return the [rows] int32 token ids. Raises ProtocolError for invalid ids, on which llama.cpp would abort."""
    tokens = rows.tokens
    if rows.images and rows.images.embeddings:
        tokens = tokens.copy()
        tokens[list(rows.images.embeddings)] = IMAGE_PLACEHOLDER
    ids = tokens.tolist()
    if len(ids) != len(rows.ids) or not ids or min(ids) < 0 or max(ids) >= vocab_size:
        raise ProtocolError(f"the first stage takes token ids below {vocab_size}")
    return tokens.astype(np.int32)


def hidden_of(rows: TreeRows, hidden_size: int) -> Inputs:
    """Return the [rows, hidden_size] float32 hidden states. Raises ProtocolError for a wrong type, shape or range."""
    if rows.late is not None:
        return np.zeros((len(rows.ids), hidden_size), np.float32)
    hidden = rows.hidden
    shape = (DType.FLOAT32, len(rows.ids), hidden_size)
    if hidden is not None and hidden.rows and (hidden.dtype, hidden.rows, hidden.width) == shape:
        states = np.ndarray((hidden.rows, hidden.width), np.float32, hidden.data)
        if is_in_range(states):
            return states
    raise ProtocolError(f"a later stage takes finite hidden states of size {hidden_size} in float32")


class SessionFrame:
    """One session's part of a batch."""

    def __init__(self, rows: TreeRows, kv_cache: LlamaSessionCache, inputs: Inputs, *, ends: bool) -> None:
        self.rows = rows
        self.branches = kv_cache.branches
        ids, parents, asked = rows.ids.tolist(), rows.parents.tolist(), rows.asked if ends else ()
        self.arrival = NewTokens(kv_cache.branches, ids, parents, asked, rows.keep, wants_verdicts=len(rows.asked) > 0)
        self.arrival.is_late = rows.late is not None
        self.image_inputs = kv_cache.image_inputs
        self.is_causal = rows.images is None or rows.images.is_causal
        self.kv_cache = kv_cache
        self._inputs = inputs
        self._first_number = kv_cache.branches.number
        self._ends = ends
        self._missing = len(inputs)
        self._outputs: dict[int, NDArray[np.float32]] = {}
        """The output of each run of new rows, by the index of its first row."""

    @property
    def is_done(self) -> bool:
        return not self._missing or self.branches.is_lost

    def fill(self, inputs: Inputs) -> None:
        """Replace the placeholders of a frame whose inputs have come late."""
        self._inputs[:] = inputs
        self.kv_cache.save_inputs(self._inputs, self._first_number)

    def inputs_of(self, first: Row, count: int) -> Inputs:
        """Return the inputs of a run of rows. A row that is recomputed has a saved input."""
        if first.index is None:
            return self.kv_cache.saved_input(first.number)[np.newaxis]
        return self._inputs if count == len(self._inputs) else self._inputs[first.index : first.index + count]

    def take(self, index: int, count: int, output: NDArray[np.float32]) -> None:
        """Store the output of `count` new rows from `index` on: hidden states for each, or logits for those that need them."""
        self._missing -= count
        self._outputs[index] = output

    def result(self) -> Output:
        """Return the frame's logits or hidden states. Raises UnsupportedModel if values overflowed float32."""
        parts = self._outputs
        output = parts[0] if len(parts) == 1 else np.concatenate([parts[index] for index in sorted(parts)])
        if not is_in_range(output):
            raise UnsupportedModel("values left the range of float32", "serve this model in another number format")
        if self._ends:
            asked = list(self.arrival.asked)
            return Output(None, output if asked == sorted(asked) else output[np.argsort(np.argsort(asked))])
        rows, width = output.shape
        data = output.tobytes() if output.nbytes <= MAX_COPIED_BYTES else output.data.cast("B")
        return Output(HiddenStates(DType.FLOAT32, rows, width, data), None)


@dataclass(slots=True)
class Run:
    """Rows that follow each other both in a pass and in one frame, or a single row that is recomputed."""

    frame: SessionFrame
    first: Row
    count: int = 1


def runs_of(rows: Sequence[Row], frames: Mapping[SessionTree, SessionFrame]) -> list[Run]:
    """Divide the rows of a pass into runs. Usually each frame is one."""
    runs: list[Run] = []
    following: tuple[SessionTree, int] | None = None
    for row in rows:
        if (row.branches, row.index) == following:
            runs[-1].count += 1
        else:
            runs.append(Run(frames[row.branches], row))
        following = None if row.index is None else (row.branches, row.index + 1)
    return runs


def gather_inputs(runs: Sequence[Run]) -> Inputs:
    """Gather the inputs of a pass from the sessions' frames, in row order."""
    parts = [run.frame.inputs_of(run.first, run.count) for run in runs]
    if len(parts) == 1:
        return parts[0]
    return np.concatenate(parts) if parts else np.empty(0, np.int32)


def scatter_output(output: NDArray[np.float32], runs: Sequence[Run], marks: Sequence[bool]) -> None:
    """Distribute `output`, which has one row per marked input row, to the frames. Recomputed rows are discarded."""
    row = start = 0
    for run in runs:
        stop = start + sum(marks[row : row + run.count])
        if run.first.index is not None:
            run.frame.take(run.first.index, run.count, output if len(runs) == 1 else output[start:stop])
        row, start = row + run.count, stop
