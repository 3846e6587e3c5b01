"""Parse and validate a safetensors header: an 8-byte length, then JSON that describes the tensor data after it."""

import json
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any, BinaryIO

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.hub.repair import how_to_repair

MAX_HEADER_BYTES = 100_000_000
"""Maximum header size in bytes, as in the safetensors library. An MoE model with 128 experts in 48 layers needs 2 MB."""

SAMPLE_BYTES = 1 << 14
"""Bytes sampled to identify a tensor. Even light fine-tuning of the tensor changes some of them."""

DTYPE_BYTES = {
    "BOOL": 1, "U8": 1, "I8": 1, "U16": 2, "I16": 2, "U32": 4, "I32": 4, "U64": 8, "I64": 8, "F64": 8, "F32": 4, "F16": 2,
    "BF16": 2,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class TensorShape:
    """The dtype and shape of a safetensors tensor. `dtype` uses the format's own names, such as BF16."""

    dtype: str
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StoredTensor(TensorShape):
    start: int
    """Byte offset of the tensor's data from the start of the file."""
    nbytes: int


def read_header(path: Path) -> dict[str, StoredTensor]:
    """Return the tensor index of a safetensors file. Raises InvalidWeights if the file is unreadable or malformed."""
    try:
        with path.open("rb") as file:
            return parse_header(file, path.stat().st_size, path)
    except OSError as error:
        raise InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file") from error


def read_beginning(path: Path, name: str) -> bytes:
    """Return up to SAMPLE_BYTES leading bytes of a tensor. Raises InvalidWeights if the file is unreadable or malformed."""
    stored = read_header(path)[name]
    return read_range(path, stored.start, min(stored.nbytes, SAMPLE_BYTES))


def read_range(path: Path, start: int, count: int) -> bytes:
    """Read `count` bytes at offset `start`. Raises InvalidWeights."""
    try:
        with path.open("rb") as file:
            file.seek(start)
            return file.read(count)
    except OSError as error:
        raise InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file") from error


def read_remote_header(beginning: Callable[[int], bytes], file_bytes: int, name: str) -> dict[str, StoredTensor]:
    """Parse the header of a file whose first n bytes are `beginning(n)`. `file_bytes` is 0 if unknown, as on some mirrors."""
    file_bytes = file_bytes or sys.maxsize
    content = beginning(min(8, file_bytes))
    length = int.from_bytes(content, "little")
    if length <= min(MAX_HEADER_BYTES, file_bytes - 8):
        content = beginning(8 + length)
    return parse_header(BytesIO(content), file_bytes, name)


def parse_header(file: BinaryIO, file_bytes: int, path: Path | str) -> dict[str, StoredTensor]:
    header_bytes = int.from_bytes(file.read(8), "little")
    if file_bytes < 8 or header_bytes > file_bytes - 8:
        raise damaged(path, "it ends inside its header")
    if header_bytes > MAX_HEADER_BYTES:
        raise damaged(path, f"its header of {header_bytes} bytes is over the limit of {MAX_HEADER_BYTES}")
    entries = _parse_json(file.read(header_bytes), path)
    entries.pop("__metadata__", None)
    data_start = 8 + header_bytes
    return {name: _parse_entry(name, entry, data_start, file_bytes, path) for name, entry in entries.items()}


def _parse_json(header: bytes, path: Path | str) -> dict[str, Any]:
    try:
        entries = json.loads(header)
    except (ValueError, RecursionError) as error:
        raise damaged(path, "its header is not JSON") from error
    if not isinstance(entries, dict):
        raise damaged(path, "its header is not a JSON object")
    return entries


def _parse_entry(name: str, entry: Any, data_start: int, file_bytes: int, path: Path | str) -> StoredTensor:
    try:
        dtype, shape, (begin, end) = str(entry["dtype"]), tuple(entry["shape"]), entry["data_offsets"]
        valid = all(type(number) is int and number >= 0 for number in (*shape, begin, end))
    except (KeyError, TypeError, ValueError) as error:
        raise damaged(path, f"its entry for {name} is malformed") from error
    if not valid or (dtype in DTYPE_BYTES and end - begin != math.prod(shape) * DTYPE_BYTES[dtype]) or end < begin:
        raise damaged(path, f"its entry for {name} is malformed")
    if data_start + end > file_bytes:
        raise damaged(path, f"it ends inside the tensor {name}")
    return StoredTensor(dtype, shape, data_start + begin, end - begin)


def damaged(path: Path | str, why: str) -> InvalidWeights:
    return InvalidWeights(f"{path} is not a valid safetensors file: {why}", how_to_repair(path))
