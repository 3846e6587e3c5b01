"""Converts hidden states to and from the formats in which they cross a link.

Each row is encoded on its own, so the result does not depend on which rows share a frame.
"""

import numpy as np
from numpy.typing import NDArray

from dsd_core.activations import rotated
from dsd_core.activations.formats import Activations as Activations
from dsd_core.errors import ProtocolError
from dsd_core.wire.hidden import DType, HiddenStates, checked_data, dtype_to_wire, hidden_from_wire, hidden_to_wire
from dsd_core.wire.v1 import stage_pb2

_TO_WIRE = {
    Activations.FP32: stage_pb2.ACTIVATIONS_UNSPECIFIED,
    Activations.BF16: stage_pb2.ACTIVATIONS_BF16,
    Activations.ROT4: stage_pb2.ACTIVATIONS_ROT4,
    Activations.ROT5: stage_pb2.ACTIVATIONS_ROT5,
    Activations.ROT6: stage_pb2.ACTIVATIONS_ROT6,
    Activations.ROT8: stage_pb2.ACTIVATIONS_ROT8,
}
_FROM_WIRE: dict[int, Activations] = {number: activations for activations, number in _TO_WIRE.items()}


def activations_to_wire(activations: Activations) -> stage_pb2.Activations.ValueType:
    return _TO_WIRE[activations]


def activations_from_wire(number: int, default: Activations | None = None) -> Activations:
    """Decode a format. For an unknown one, return `default` or raise ProtocolError."""
    if (activations := _FROM_WIRE.get(number, default)) is None:
        raise ProtocolError(f"activation format {number} is unknown", "update DSD on this node")
    return activations


def compress(hidden: HiddenStates, activations: Activations) -> stage_pb2.Tensor:
    """Encode hidden states. A rotated code raises ProtocolError for values that are not finite."""
    if activations is Activations.FP32:
        return hidden_to_wire(hidden)
    if hidden.dtype is DType.BFLOAT16:
        values = _from_bf16(np.frombuffer(hidden.data, "<u2"))
    else:
        values = np.frombuffer(hidden.data, hidden.dtype.value).astype(np.float32, copy=False)
    shape = hidden.rows, hidden.width
    if activations.rotated_bits:
        data = rotated.encode(values.reshape(shape), activations.rotated_bits)
    else:
        data = _to_bf16(values).tobytes()
    return stage_pb2.Tensor(dtype=dtype_to_wire(hidden.dtype), shape=shape, data=data, activations=_TO_WIRE[activations])


def decompress(tensor: stage_pb2.Tensor, activations: Activations, *, rows: int, width: int, dtype: DType) -> HiddenStates:
    """Decode [rows, width] hidden states. Raises ProtocolError unless format, type, shape and byte length match exactly."""
    if (found := activations_from_wire(tensor.activations)) is not activations:
        raise ProtocolError(f"hidden states came as {found}, but the session uses {activations}", "open the session again")
    if activations is Activations.FP32:
        return hidden_from_wire(tensor, rows=rows, width=width, dtype=dtype)
    data = checked_data(tensor, rows=rows, width=width, dtype=dtype, row_bytes=activations.row_bytes(width, dtype))
    with np.errstate(all="ignore"):  # Values that are not finite pass, as they do uncompressed.
        if activations.rotated_bits:
            values = rotated.decode(data, rows, width, activations.rotated_bits)
        else:
            values = _from_bf16(np.frombuffer(data, "<u2"))
        if dtype is DType.FLOAT16:  # Rounding up must not turn the largest values into infinity.
            values = values.clip(np.finfo(np.float16).min, np.finfo(np.float16).max)
        converted = _to_bf16(values) if dtype is DType.BFLOAT16 else values.astype(dtype.value, copy=False)
    return HiddenStates(dtype, rows, width, converted.tobytes())


def _to_bf16(values: NDArray[np.float32]) -> NDArray[np.uint16]:
    """Round to the nearest bfloat16, with ties to even, and return its bits."""
    bits = np.ascontiguousarray(values).view(np.uint32)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return np.where(np.isnan(values), 0x7FC0, rounded).astype(np.uint16)


def _from_bf16(bits: NDArray[np.uint16]) -> NDArray[np.float32]:
    return (bits.astype(np.uint32) << 16).view(np.float32)
