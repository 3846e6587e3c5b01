"""The checkpoint tensor behind a GGUF tensor, and the conversion of a range of its rows."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import prod

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.floats import to_floats
from dsd_engine.weights.gguf.conversion.numbers import to_type
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.hub.safetensors_header import StoredTensor

Merge = Callable[[NDArray[np.float32], range], None]
"""Adds an adapter's update to some rows [rows, width] of a checkpoint tensor, given their numbers."""


@dataclass(frozen=True, slots=True)
class Source:
    """The checkpoint tensor from which a GGUF tensor is converted."""

    file: StoredFile
    stored: StoredTensor
    head_rows: int = 1
    """Rows per attention head if the rows are permuted for RoPE, otherwise 1."""
    half: int | None = None
    """For a fused tensor [experts, 2 * rows, width], which half of each expert's rows is taken: 0 or 1."""
    merge: Merge | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        if self.half is None:
            return self.stored.shape
        experts, rows, width = self.stored.shape
        return experts, rows // 2, width

    @property
    def width(self) -> int:
        return self.stored.shape[-1]

    @property
    def rows(self) -> int:
        return prod(self.shape[:-1])

    def convert(self, rows: range, kind: int, read: Callable[[int, int], bytes]) -> bytes:
        """Read `rows`, which must cover whole attention heads, and encode them in the GGUF tensor type `kind`."""
        weights = np.concatenate([self._read(run, read) for run in self._runs(rows)])
        return to_type(_permute_for_rope(weights, self.head_rows), kind)

    def _read(self, run: range, read: Callable[[int, int], bytes]) -> NDArray[np.float32]:
        """Return consecutive rows of the checkpoint tensor as [rows, width], with the adapter's update."""
        row_bytes = self.stored.nbytes // prod(self.stored.shape[:-1])
        stored = read(self.stored.start + run.start * row_bytes, len(run) * row_bytes)
        weights = to_floats(stored, self.stored.dtype).reshape(len(run), self.width)
        if self.merge is not None:
            self.merge(weights, run)
        return weights

    def _runs(self, rows: range) -> Iterator[range]:
        """Yield the runs of checkpoint rows that hold `rows`."""
        if self.half is None:
            yield rows
            return
        per_expert = self.shape[1]
        for expert in range(rows.start // per_expert, -(-rows.stop // per_expert)):
            skipped = (expert + self.half) * per_expert
            yield range(max(rows.start, expert * per_expert) + skipped, min(rows.stop, (expert + 1) * per_expert) + skipped)


def _permute_for_rope(weights: NDArray[np.float32], head_rows: int) -> NDArray[np.float32]:
    """Interleave the two halves of each head in `weights` [rows, width]: row 0, head_rows / 2, 1, head_rows / 2 + 1, ..."""
    if head_rows == 1:
        return weights
    halves = weights.reshape(-1, 2, head_rows // 2, weights.shape[-1])
    return halves.swapaxes(1, 2).reshape(weights.shape)
