"""The message format between a worker process and its parent: a JSON header followed by raw arrays.

    uint32 length of the header | header: [kind, fields, [[dtype, shape], ...]] | the arrays' bytes, concatenated

Both ends run the same program on the same machine, so numbers use native byte order.
"""

import json
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

_LENGTH = struct.Struct("=I")


@dataclass(frozen=True, slots=True)
class Message:
    """A request to the worker process, or its reply. `fields` must be JSON-serialisable."""

    kind: str
    fields: dict[str, Any] = field(default_factory=dict)
    arrays: Sequence[NDArray[Any]] = ()


RequestHandler = Callable[[Message], Message]
"""A request handler in the worker. A DsdError is re-raised in the parent; any other exception ends the worker."""


def write(stream: BinaryIO, message: Message) -> None:
    arrays = [np.ascontiguousarray(array) for array in message.arrays]
    shapes = [[array.dtype.str, array.shape] for array in arrays]
    header = json.dumps([message.kind, message.fields, shapes]).encode()
    stream.write(_LENGTH.pack(len(header)) + header)
    for array in arrays:
        stream.write(array.reshape(-1).view(np.uint8).data)
    stream.flush()


def read(stream: BinaryIO) -> Message | None:
    """Read one message, or return None if the stream ends before or within it."""
    length = stream.read(_LENGTH.size)
    if len(length) < _LENGTH.size:
        return None
    header = stream.read(_LENGTH.unpack(length)[0])
    try:
        kind, fields, shapes = json.loads(header)
        arrays = [_read_array(stream, np.dtype(dtype), shape) for dtype, shape in shapes]
    except (ValueError, EOFError):  # truncated: the other process has exited
        return None
    return Message(kind, fields, arrays)


def _read_array(stream: BinaryIO, dtype: np.dtype[Any], shape: list[int]) -> NDArray[Any]:
    array = np.empty(shape, dtype)
    if stream.readinto(array.reshape(-1).view(np.uint8)) < array.nbytes:  # type: ignore[attr-defined]
        raise EOFError
    return array
