"""The llama_batch of a draft head's pass."""

import ctypes as C
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.native.layouts import Batch
from dsd_engine.llama_cpp.worker.batch import INT32_BYTES, address_of

Run = tuple[int, int, int]
"""Consecutive rows of one sequence: the sequence, their first position, and their number."""


class PassRows:
    """Collects the rows of several sequences for one pass."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        self._runs: list[Run] = []
        self._states: list[NDArray[Any]] = []

    def add(self, sequence: int, start: int, tokens: list[int], states: NDArray[Any]) -> None:
        self.tokens += tokens
        self._runs.append((sequence, start, len(tokens)))
        self._states.append(states)

    def joined(self) -> tuple[list[Run], list[int], NDArray[Any]]:
        """Return the runs, the tokens and the states [rows, width]."""
        return self._runs, self.tokens, self._states[0] if len(self._states) == 1 else np.concatenate(self._states)


class HeadBatch:
    """The columns of a llama_batch, allocated once."""

    def __init__(self, max_rows: int) -> None:
        self._tokens = (C.c_int32 * max_rows)()
        self._positions = (C.c_int32 * (4 * max_rows))()
        self._counts = (C.c_int32 * max_rows)(*[1] * max_rows)
        self._sequences = (C.c_int32 * max_rows)()
        self._lists = (C.c_void_p * max_rows)(*[C.addressof(self._sequences) + INT32_BYTES * row for row in range(max_rows)])
        self._marks = {outputs: (C.c_int8 * max_rows)(*[outputs] * max_rows) for outputs in (False, True)}

    def filled(self, runs: Sequence[Run], tokens: Sequence[int], states: NDArray[Any] | None, *, outputs: bool) -> Batch:
        """Return a batch of tokens, of contiguous states [rows, width], or of both. It is valid until the next call."""
        sequences, positions = list[int](), list[int]()
        for sequence, start, count in runs:
            sequences += [sequence] * count
            positions += range(start, start + count)
        rows = len(positions)
        self._sequences[:rows] = [*sequences]
        self._tokens[: len(tokens)] = list(tokens)
        self._positions[: 4 * rows] = [*positions * 3, *[0] * rows]  # M-RoPE reads all four
        inputs = C.addressof(self._tokens) if tokens else None, None if states is None else address_of(states)
        places = C.addressof(self._positions), C.addressof(self._counts), C.addressof(self._lists)
        return Batch(rows, *inputs, *places, C.addressof(self._marks[outputs]))
