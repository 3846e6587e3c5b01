"""A list of byte strings as the arrays of a message."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray


def pack(texts: Sequence[bytes]) -> list[NDArray[Any]]:
    """Pack byte strings into two arrays: their end offsets and their concatenation."""
    return [np.cumsum([len(text) for text in texts], dtype=np.int64), np.frombuffer(b"".join(texts), np.uint8)]


def unpack(ends: NDArray[np.int64], joined: NDArray[np.uint8]) -> list[bytes]:
    data, stops = joined.tobytes(), ends.tolist()
    return [data[start:stop] for start, stop in zip([0, *stops], stops, strict=False)]
