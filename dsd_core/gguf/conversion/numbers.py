"""Weights from the number formats of safetensors into those of GGUF. The same weights give the same bytes on any machine."""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from dsd_core.gguf.format import TENSOR_TYPES

F32, F16, Q8_0 = 0, 1, 8
"""GGUF's numbers for these types, as in TENSOR_TYPES."""
FLOATS = ("BF16", "F16", "F32", "F64")
"""Number formats of a checkpoint that are converted."""
QUANTISATIONS: Mapping[str, int] = {"Q8_0": Q8_0, "F16": F16, "F32": F32}
BLOCK = TENSOR_TYPES[Q8_0].elements


def to_floats(stored: bytes, dtype: str) -> NDArray[np.float32]:
    """The elements of a tensor in one of FLOATS."""
    if dtype == "BF16":  # the upper half of a float
        return (np.frombuffer(stored, "<u2").astype(np.uint32) << 16).view(np.float32)
    return np.frombuffer(stored, f"<f{int(dtype[1:]) // 8}").astype(np.float32)


def type_for(quantisation: str, shape: tuple[int, ...]) -> int:
    """How a tensor is stored: vectors are never rounded, and rows that do not fill their blocks are stored as F16."""
    kind = QUANTISATIONS[quantisation]
    if len(shape) == 1:
        return F32
    return F16 if kind == Q8_0 and shape[-1] % BLOCK else kind


def to_type(weights: NDArray[np.float32], kind: int) -> bytes:
    """The bytes of whole rows in a GGUF file."""
    if kind == Q8_0:
        return _quantised(weights.reshape(-1, BLOCK))
    return weights.astype("<f2" if kind == F16 else "<f4").tobytes()


def _quantised(blocks: NDArray[np.float32]) -> bytes:
    """[blocks, BLOCK] numbers as a scale and eight bits each. Halves are rounded away from 0, as llama.cpp does."""
    scales = np.abs(blocks).max(axis=1, keepdims=True) / np.float32(127)
    factors = np.divide(1, scales, out=np.zeros_like(scales), where=scales > 0)
    scaled = blocks * factors
    rounded = np.trunc(scaled + np.copysign(np.float32(0.5), scaled)).astype(np.int8)
    return np.concatenate([scales.astype("<f2").view(np.int8), rounded], axis=1).tobytes()
