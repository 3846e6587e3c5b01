"""The number format of taps. All are rounded to it, so drafts do not depend on where the model is split."""

import numpy as np
from numpy.typing import NDArray

MAX_TAP_MAGNITUDE = 65504.0
"""Tapped values are clamped to the range of float16, to which llama.cpp converts the input of float16 weights."""


def to_bfloat16(values: NDArray[np.float32]) -> NDArray[np.uint16]:
    """Round to the nearest bfloat16, and return its bits."""
    return ((values.view(np.uint32) + np.uint32(0x8000)) >> 16).astype(np.uint16)


def from_bfloat16(data: bytes) -> NDArray[np.float32]:
    """Decode taps. They may come from a peer, so NaN and values out of range are clamped."""
    values = (np.frombuffer(data, np.uint16).astype(np.uint32) << 16).view(np.float32)
    lowest, highest = values.item(values.argmin()), values.item(values.argmax())  # Both find a NaN too.
    if -MAX_TAP_MAGNITUDE <= lowest <= highest <= MAX_TAP_MAGNITUDE:
        return values
    clamped: NDArray[np.float32] = np.where(np.isnan(values), 0, values).clip(-MAX_TAP_MAGNITUDE, MAX_TAP_MAGNITUDE)
    return clamped
