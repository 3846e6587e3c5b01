"""The low-rank update of a weight, scale * B @ A, for any range of its rows."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.floats import to_floats
from dsd_engine.weights.hub.file_stamp import require_unchanged
from dsd_engine.weights.hub.safetensors_header import StoredTensor, read_range

Floats = NDArray[np.float32]

FLOAT64_BITS = 53
CACHED_FACTORS = 4
"""A weight is merged in chunks, and separate experts alternate between the factors of two fused weights."""


@dataclass(frozen=True, slots=True)
class AdapterFile:
    """An adapter's safetensors file on this machine."""

    path: Path
    stamp: str
    """The file's `file_stamp` when it was hashed."""

    def require_unchanged(self) -> None:
        require_unchanged(self.path, self.stamp)


@dataclass(frozen=True, slots=True)
class LowRankUpdate:
    lora_a: StoredTensor
    """[experts * rank, inputs]"""
    lora_b: StoredTensor
    """[outputs, rank * experts]"""
    scale: float
    experts: int = 1
    is_transposed: bool = False
    """Whether the weight is [inputs, outputs], as an embedding is."""
    first_row: int = 0
    """Where the weight begins among the rows of all experts, if the base stores each expert's matrices on their own."""

    def factors(self, file: AdapterFile, rows: range) -> Iterator[tuple[slice, Floats, Floats]]:
        """Yield, for each expert in `rows`, its place in them, and two factors [its rows, rank], [rank, width] of its update.

        Raises InvalidWeights if the adapter's file has changed.
        """
        lora_a, lora_b = _read(file, self.lora_a), _read(file, self.lora_b)
        left = lora_b.reshape(len(lora_b), -1, self.experts).transpose(2, 0, 1)  # [experts, outputs, rank]
        right = lora_a.reshape(self.experts, -1, lora_a.shape[1])  # [experts, rank, inputs]
        if self.is_transposed:
            left, right = right.transpose(0, 2, 1), left.transpose(0, 2, 1)
        per_expert = left.shape[1]
        start, stop = self.first_row + rows.start, self.first_row + rows.stop
        for expert in range(start // per_expert, -(-stop // per_expert)):
            offset = expert * per_expert
            first, end = max(start, offset), min(stop, offset + per_expert)
            scaled = left[expert, first - offset : end - offset] * np.float32(self.scale)
            yield slice(first - start, end - start), scaled, right[expert]

    def add_to(self, file: AdapterFile, weights: Floats, rows: range) -> None:
        """Add the update to `weights` [rows, width]. The result is bit-identical on every machine, and for any chunking."""
        for place, left, right in self.factors(file, rows):
            weights[place] += _reproducible_product(left, right)


@lru_cache(maxsize=CACHED_FACTORS)
def _read(file: AdapterFile, factor: StoredTensor) -> Floats:
    stored = read_range(file.path, factor.start, factor.nbytes)
    file.require_unchanged()
    return to_floats(stored, factor.dtype).reshape(factor.shape)


def _reproducible_product(left: Floats, right: Floats) -> Floats:
    """Return left @ right, whatever order BLAS adds in. Peers recognise a converted model by hashes of its weights.

    The factors are rounded to so few bits, 24 at rank 32, that every partial sum is exact in float64.
    """
    bits = (FLOAT64_BITS - (len(right) - 1).bit_length()) // 2
    product = _rounded(left, bits, axis=1) @ _rounded(right, bits, axis=0)
    return product.astype(np.float32) + np.float32(0)  # The sign of a zero would still depend on BLAS.


def _rounded(factor: Floats, bits: int, axis: int) -> NDArray[np.float64]:
    """Round each vector along `axis` to integers of `bits` bits times one power of two."""
    _, exponents = np.frexp(np.abs(factor).max(axis=axis, keepdims=True))
    step = np.ldexp(1.0, exponents - bits)
    rounded: NDArray[np.float64] = np.rint(factor / step) * step
    return rounded
