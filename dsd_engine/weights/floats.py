"""Decodes the floating-point tensors of a safetensors file without PyTorch."""

import numpy as np
from numpy.typing import NDArray

FLOATS = ("BF16", "F16", "F32", "F64")
"""The safetensors dtypes that can be decoded."""


def to_floats(stored: bytes, dtype: str) -> NDArray[np.float32]:
    """Decode raw tensor bytes in one of the FLOATS dtypes to a flat float32 array."""
    if dtype == "BF16":  # the upper half of a float
        return (np.frombuffer(stored, "<u2").astype(np.uint32) << 16).view(np.float32)
    return np.frombuffer(stored, f"<f{int(dtype[1:]) // 8}").astype(np.float32)
