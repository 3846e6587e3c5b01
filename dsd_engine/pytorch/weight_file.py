"""Read the tensors of a safetensors file directly into preallocated parameters.

The format is read here rather than mapped by a library for three reasons: only the bytes of the wanted tensors are touched,
nothing is held twice (a mapped file counts as resident beside its copy), and a file that shrinks while it is read is an error
instead of a bus fault.
"""

from collections.abc import Mapping
from pathlib import Path

import torch

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.hub.safetensors_header import (
    MAX_HEADER_BYTES,
    SAMPLE_BYTES,
    StoredTensor,
    TensorShape,
    damaged,
    read_beginning,
    read_header,
)

__all__ = ["MAX_HEADER_BYTES", "SAMPLE_BYTES", "TensorShape", "WeightFile", "read_beginning", "read_header"]

STAGING_BYTES = 8 << 20
"""Size in bytes of the staging buffer for dtype and device conversion, which avoids holding a whole tensor twice."""

DTYPES = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


class WeightFile:
    """An open safetensors file, for use as a context manager."""

    def __init__(self, path: Path, tensors: Mapping[str, StoredTensor] | None = None) -> None:
        """`tensors` locates them in a file that has another kind of header: a span file from peers."""
        self.path = path
        self.tensors = read_header(path) if tensors is None else tensors
        self._file = path.open("rb", buffering=0)

    def __enter__(self) -> "WeightFile":
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def read(self, name: str, into: torch.Tensor) -> None:
        """Copy a stored tensor into a contiguous one of its shape, whose dtype and device may differ."""
        stored = self.tensors.get(name)
        if stored is None or stored.shape != tuple(into.shape):
            raise damaged(self.path, f"it does not hold {name} as announced")
        dtype = float_dtype(name, stored.dtype)
        self._file.seek(stored.start)
        for part in torch.split(into.view(-1), STAGING_BYTES // dtype.itemsize):
            self._read_part(part, dtype)

    def _read_part(self, part: torch.Tensor, dtype: torch.dtype) -> None:
        if part.dtype == dtype and part.device.type == "cpu":
            return self._fill(part)
        staging = torch.empty(part.shape, dtype=dtype)
        self._fill(staging)
        part.copy_(staging)

    def _fill(self, tensor: torch.Tensor) -> None:
        buffer = memoryview(tensor.view(torch.uint8).numpy().data)
        while buffer:
            count = self._file.readinto(buffer)
            if not count:
                raise damaged(self.path, "it became shorter while it was read")
            buffer = buffer[count:]


def float_dtype(name: str, stored: str) -> torch.dtype:
    """Return the PyTorch dtype of a stored weight. Raises UnsupportedModel for quantised types (integers and 8-bit floats)."""
    if stored not in DTYPES:
        raise UnsupportedModel(f"{name} is stored as {stored}, which is not supported", "choose a checkpoint in BF16 or F32")
    return DTYPES[stored]
