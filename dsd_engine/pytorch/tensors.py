"""Convert hidden states between PyTorch tensors and their wire format."""

import torch

from dsd_core.wire.hidden import DType, HiddenStates

_TORCH = {DType.FLOAT32: torch.float32, DType.BFLOAT16: torch.bfloat16, DType.FLOAT16: torch.float16}
_WIRE = {dtype: name for name, dtype in _TORCH.items()}


def wire_dtype(dtype: torch.dtype) -> DType:
    """Return the wire dtype that corresponds to a PyTorch dtype."""
    return _WIRE[dtype]


def pack(hidden: torch.Tensor) -> HiddenStates:
    """Serialise hidden states [rows, width] in float32, bfloat16 or float16."""
    rows, width = hidden.shape
    data = hidden.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes()
    return HiddenStates(_WIRE[hidden.dtype], rows, width, data)


def unpack(hidden: HiddenStates) -> torch.Tensor:
    """Deserialise hidden states to a tensor [rows, width]. The codec has already validated their length."""
    raw = torch.frombuffer(bytearray(hidden.data), dtype=_TORCH[hidden.dtype])
    return raw.view(hidden.rows, hidden.width)
