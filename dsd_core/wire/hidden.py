"""Hidden states on the wire: bytes with a type and a shape."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

import numpy as np

from dsd_core.errors import ProtocolError
from dsd_core.wire.v1 import stage_pb2


class DType(Enum):
    """The floating-point types of hidden states, under their PyTorch names."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"

    @property
    def itemsize(self) -> int:
        return 4 if self is DType.FLOAT32 else 2


_TO_WIRE = {
    DType.FLOAT32: stage_pb2.DATA_TYPE_FLOAT32,
    DType.BFLOAT16: stage_pb2.DATA_TYPE_BFLOAT16,
    DType.FLOAT16: stage_pb2.DATA_TYPE_FLOAT16,
}
_FROM_WIRE = {number: dtype for dtype, number in _TO_WIRE.items()}


@dataclass(frozen=True, slots=True)
class HiddenStates:
    """A [rows, width] tensor of hidden states as little-endian bytes, with one row per tree token."""

    dtype: DType
    rows: int
    width: int
    data: bytes | memoryview
    """A view of bytes spares a large pass a copy of many megabytes."""

    def only(self, rows: Sequence[int]) -> "HiddenStates":
        """Return the given subset of rows. If all rows are selected, the tensor is returned unchanged."""
        if len(rows) == self.rows:
            return self
        nbytes = self.width * self.dtype.itemsize
        if isinstance(rows, range) and rows.step == 1:
            return replace(self, rows=len(rows), data=memoryview(self.data)[rows.start * nbytes : rows.stop * nbytes])
        return replace(self, rows=len(rows), data=b"".join(self.data[row * nbytes : (row + 1) * nbytes] for row in rows))


def concatenated(parts: Sequence[HiddenStates | None]) -> HiddenStates | None:
    """Return the rows of all parts, which have one type and width, or None if there are none."""
    if not (present := [part for part in parts if part is not None]):
        return None
    joined = np.concatenate([np.frombuffer(part.data, np.uint8) for part in present])  # numpy asks for huge pages
    return replace(present[0], rows=sum(part.rows for part in present), data=joined.data)


def dtype_to_wire(dtype: DType) -> stage_pb2.DataType.ValueType:
    return _TO_WIRE[dtype]


def dtype_from_wire(number: int) -> DType:
    """Decode a protobuf DataType value. Raises ProtocolError for an unknown one."""
    try:
        return _FROM_WIRE[stage_pb2.DataType.ValueType(number)]
    except KeyError:
        raise ProtocolError(f"data type {number} is unknown", "the peer may speak a newer protocol") from None


def hidden_to_wire(hidden: HiddenStates) -> stage_pb2.Tensor:
    return stage_pb2.Tensor(dtype=_TO_WIRE[hidden.dtype], shape=(hidden.rows, hidden.width), data=bytes(hidden.data))


def hidden_from_wire(tensor: stage_pb2.Tensor, *, rows: int, width: int, dtype: DType) -> HiddenStates:
    """Decode [rows, width] hidden states. Raises ProtocolError unless type, shape and byte length match exactly."""
    data = checked_data(tensor, rows=rows, width=width, dtype=dtype, row_bytes=width * dtype.itemsize)
    return HiddenStates(dtype, rows, width, data)


def checked_data(tensor: stage_pb2.Tensor, *, rows: int, width: int, dtype: DType, row_bytes: int) -> bytes:
    """Return a tensor's bytes after checking its type, shape and length."""
    data = tensor.data
    if _FROM_WIRE.get(tensor.dtype) is not dtype:
        found = dtype_from_wire(tensor.dtype)
        raise ProtocolError(
            f"hidden states are {found.value}, this stage computes in {dtype.value}", "use one type along a lane"
        )
    if tensor.shape[:3] != [rows, width]:
        raise ProtocolError(f"hidden states have shape {list(tensor.shape)[:4]}, expected [{rows}, {width}]")
    if len(data) != rows * row_bytes:
        raise ProtocolError(f"hidden states have {len(data)} bytes, expected {rows * row_bytes}")
    return data
