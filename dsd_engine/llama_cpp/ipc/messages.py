"""The message format between a worker process and its parent: JSON followed by raw arrays.

    uint32 lengths of layout and fields | layout: [kind, [[dtype, shape], ...]] | fields, unless empty | the arrays' bytes

Forward passes have no fields and repeat their layouts, which are cached, so they need no JSON coder. Both ends run the same
program on the same machine, so numbers use native byte order.
"""

import json
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from dsd_core import errors
from dsd_core.errors import DsdError, ErrorText

_LENGTHS = struct.Struct("=II")
CACHED_LAYOUTS = 256
PARTIAL = "partial"
"""The kind of a reply after which the worker goes on with the same request, and replies again."""
_encode_fields = json.JSONEncoder(default=np.generic.item, check_circular=False).encode
_decode_fields = json.JSONDecoder().raw_decode

_Layout = tuple[tuple[np.dtype[Any], tuple[int, ...]], ...]


@dataclass(slots=True)
class Message:
    """A request to the worker process, or its reply. `fields` must be JSON-serialisable."""

    kind: str
    fields: dict[str, Any] = field(default_factory=dict)
    arrays: Sequence[NDArray[Any]] = ()


class RollbackRefused(DsdError):
    """llama.cpp has no snapshot for one of a pass's operations. Neither the later ones nor the rows have been computed."""


RequestHandler = Callable[[Message], Message]
"""A request handler in the worker. A DsdError is re-raised in the parent; any other exception ends the worker."""


def write(stream: BinaryIO, message: Message) -> None:
    layout = _encode_layout(message.kind, tuple([(array.dtype, array.shape) for array in message.arrays]))
    fields = _encode_fields(message.fields).encode() if message.fields else b""
    stream.write(_LENGTHS.pack(len(layout), len(fields)) + layout + fields)
    for array in message.arrays:
        stream.write(np.ascontiguousarray(array))  # type: ignore[call-overload]
    stream.flush()


def read(stream: BinaryIO) -> Message | None:
    """Read one message, or return None if the stream ends before or within it."""
    try:
        layout_bytes, field_bytes = _LENGTHS.unpack(stream.read(_LENGTHS.size))
        kind, layout = _decode_layout(stream.read(layout_bytes))
        fields = _decode_fields(stream.read(field_bytes).decode())[0] if field_bytes else {}
    except (ValueError, struct.error):  # truncated: the other process has exited
        return None
    arrays = []
    for dtype, shape in layout:
        array = np.empty(shape, dtype)
        if stream.readinto(array) < array.nbytes:  # type: ignore[attr-defined]
            return None
        arrays.append(array)
    return Message(kind, fields, arrays)


def copy_of(message: Message) -> Message:
    """Return a message as the other end of a pipe would read it."""
    fields = json.loads(_encode_fields(message.fields)) if message.fields else {}
    return Message(message.kind, fields, [array.copy() for array in message.arrays])


def error_fields(error: DsdError) -> dict[str, Any]:
    text = ErrorText.of(error)
    return {"error": type(error).__name__, "message": text.cause, "remedies": text.remedies}


def error_of(fields: Mapping[str, Any]) -> DsdError:
    """Return the error that `error_fields` has described. There may be other fields, as in the event of a failed link."""
    kind: type[DsdError] = RollbackRefused if fields["error"] == RollbackRefused.__name__ else getattr(errors, fields["error"])
    return kind(ErrorText(fields["message"], *fields.get("remedies", ())))


@lru_cache(maxsize=CACHED_LAYOUTS)
def _encode_layout(kind: str, layout: _Layout) -> bytes:
    return json.dumps([kind, [[dtype.str, shape] for dtype, shape in layout]]).encode()


@lru_cache(maxsize=CACHED_LAYOUTS)
def _decode_layout(encoded: bytes) -> tuple[str, _Layout]:
    kind, layout = json.loads(encoded)
    return kind, tuple((np.dtype(dtype), tuple(shape)) for dtype, shape in layout)
