"""The rows of checkpoint tensors that make up a GGUF tensor, and the conversion of a range of them."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from math import prod
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.floats import FLOATS, to_floats
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.hub.safetensors_header import StoredTensor, damaged

Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class CheckpointTensor:
    file: StoredFile
    stored: StoredTensor
    merge: Callable[[Floats, range], None] | None = None
    """Adds an adapter's update to some rows [rows, width], given their numbers."""

    def require_convertible(self, name: str, ranks: tuple[int, ...]) -> None:
        """Raise UnsupportedModel unless it holds floats, and InvalidWeights unless it has one of `ranks` dimensions."""
        if self.stored.dtype not in FLOATS:
            cause = f"{self.file} stores {name} as {self.stored.dtype[:100]}, which is not converted"
            raise UnsupportedModel(cause, "choose a checkpoint in BF16 or F32")
        if len(self.stored.shape) not in ranks or 0 in self.stored.shape:
            raise damaged(str(self.file), f"{name} has the shape {list(self.stored.shape)[:9]}")

    @property
    def rows(self) -> int:
        return prod(self.stored.shape[:-1])

    @property
    def row_bytes(self) -> int:
        return self.stored.nbytes // self.rows


Reader = Callable[[CheckpointTensor, int, int], bytes]
"""Reads some bytes of a tensor, given their offset in its file and their number."""


class Run(NamedTuple):
    """Consecutive rows of a checkpoint tensor."""

    tensor: CheckpointTensor
    rows: range

    @property
    def nbytes(self) -> int:
        return len(self.rows) * self.tensor.row_bytes

    def read(self, read: Reader) -> Floats:
        """Return the rows as [rows, width], with the adapter's update."""
        tensor = self.tensor
        content = read(tensor, tensor.stored.start + self.rows.start * tensor.row_bytes, self.nbytes)
        weights = to_floats(content, tensor.stored.dtype).reshape(len(self.rows), -1)
        if tensor.merge is not None:
            tensor.merge(weights, self.rows)
        return weights


@dataclass(frozen=True)
class Source:
    """How a GGUF tensor is made: its rows are those of `runs`, one after the other."""

    runs: Sequence[Run]
    shape: tuple[int, ...]
    """The shape in PyTorch's order, with the width of a row last."""
    head_rows: int = 1
    """Rows per attention head if the rows are permuted for RoPE, otherwise 1."""
    transform: Callable[[Floats], Floats] | None = None
    """Changes each row of [rows, width] on its own."""
    right: "Source | None" = None
    """The source of further columns, which `shape` includes."""
    is_shuffled: bool = False
    """Whether the runs are many and out of order, so that their tensor should be downloaded in one piece."""
    is_scattered: bool = False
    """Whether the runs are many small tensors, which their files hold in another order."""

    @classmethod
    def of(cls, tensor: CheckpointTensor) -> "Source":
        return cls.stacked([tensor], tensor.stored.shape)

    @classmethod
    def stacked(cls, tensors: Sequence[CheckpointTensor], shape: tuple[int, ...]) -> "Source":
        return cls([Run(tensor, range(tensor.rows)) for tensor in tensors], shape)

    @property
    def width(self) -> int:
        return self.shape[-1]

    @property
    def rows(self) -> int:
        return prod(self.shape[:-1])

    @cached_property
    def files(self) -> frozenset[StoredFile]:
        return frozenset(tensor.file for tensor in self.tensors)

    @property
    def tensors(self) -> list[CheckpointTensor]:
        return [run.tensor for run in self._all_runs]

    @property
    def stored_bytes(self) -> int:
        """The bytes of the checkpoint that it is made from."""
        return sum(run.nbytes for run in self._all_runs)

    def read(self, rows: range, read: Reader) -> Floats:
        """Return `rows`, which must cover whole attention heads, as llama.cpp expects them: [rows, width]."""
        weights = np.concatenate([run.read(read) for run in self._runs_of(rows)])
        if self.right is not None:
            weights = np.concatenate([weights, self.right.read(rows, read)], axis=1)
        if self.transform is not None:
            weights = self.transform(weights)
        return _permute_for_rope(weights, self.head_rows)

    @property
    def _all_runs(self) -> Sequence[Run]:
        return [*self.runs, *self.right.runs] if self.right else self.runs

    @cached_property
    def _first_rows(self) -> list[int]:
        """The GGUF row at which each run begins, and then the number of rows."""
        return [0, *accumulate(len(run.rows) for run in self.runs)]

    def _runs_of(self, rows: range) -> Iterator[Run]:
        """Yield the parts of the runs that hold some of the GGUF tensor's rows."""
        for index in range(bisect_right(self._first_rows, rows.start) - 1, bisect_right(self._first_rows, rows.stop - 1)):
            run, first = self.runs[index], self._first_rows[index]
            yield Run(run.tensor, run.rows[max(0, rows.start - first) : rows.stop - first])


def _permute_for_rope(weights: Floats, head_rows: int) -> Floats:
    """Interleave the two halves of each head in `weights` [rows, width]: row 0, head_rows / 2, 1, head_rows / 2 + 1, ..."""
    if head_rows == 1:
        return weights
    halves = weights.reshape(-1, 2, head_rows // 2, weights.shape[1])
    return halves.swapaxes(1, 2).reshape(weights.shape)
