"""Compares the outputs of two computations that should differ only by rounding."""

import numpy as np
from numpy.typing import NDArray

from dsd_core.wire.hidden import DType
from dsd_engine.model.interface import Output

TOLERANCE = 0.2
"""The relative error that rounding can explain. A GPU may fuse other operations at a cut; a wrong cut is off by about 1."""


def relative_error(found: NDArray[np.float32], expected: NDArray[np.float32]) -> float:
    """Return the largest RMS error of a row, relative to that row's standard deviation."""
    errors = np.sqrt(np.square(found - expected).mean(axis=1))
    return float((errors / np.maximum(expected.std(axis=1), 1e-30)).max())


def values_of(output: Output) -> NDArray[np.float32]:
    """Return the hidden states or the logits, [rows, width]."""
    if (hidden := output.hidden) is None:
        assert output.scores is not None, "the last span returns logits"
        return output.scores
    if hidden.dtype is DType.BFLOAT16:
        return (np.frombuffer(hidden.data, np.uint16).astype(np.uint32) << 16).view(np.float32).reshape(hidden.rows, -1)
    return np.frombuffer(hidden.data, hidden.dtype.value).astype(np.float32).reshape(hidden.rows, -1)
