"""Convert weights from safetensors dtypes to GGUF tensor types. The output is bit-identical on every machine."""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import TENSOR_TYPES

F32, F16, Q8_0 = 0, 1, 8
"""GGUF's numbers for these types, as in TENSOR_TYPES."""
QUANTISATIONS: Mapping[str, int] = {"Q8_0": Q8_0, "F16": F16, "F32": F32}
BLOCK = TENSOR_TYPES[Q8_0].elements


def type_for(quantisation: str, shape: tuple[int, ...]) -> int:
    """Choose a tensor's GGUF type. Vectors stay F32, and rows that do not divide into Q8_0 blocks fall back to F16."""
    kind = QUANTISATIONS[quantisation]
    if len(shape) == 1:
        return F32
    return F16 if kind == Q8_0 and shape[-1] % BLOCK else kind


def to_type(weights: NDArray[np.float32], kind: int) -> bytes:
    """Encode whole rows of float32 weights in the GGUF tensor type `kind`."""
    if kind == Q8_0:
        return _quantised(weights.reshape(-1, BLOCK))
    return weights.astype("<f2" if kind == F16 else "<f4").tobytes()


def _quantised(blocks: NDArray[np.float32]) -> bytes:
    """Quantise [blocks, BLOCK] floats to Q8_0: a scale and int8 values per block. Ties round away from 0, as in llama.cpp."""
    scales = np.abs(blocks).max(axis=1, keepdims=True) / np.float32(127)
    factors = np.divide(1, scales, out=np.zeros_like(scales), where=scales > 0)
    scaled = blocks * factors
    rounded = np.trunc(scaled + np.copysign(np.float32(0.5), scaled)).astype(np.int8)
    return np.concatenate([scales.astype("<f2").view(np.int8), rounded], axis=1).tobytes()
