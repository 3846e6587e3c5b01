"""Parse, validate and write the GGUF file format.

    magic, version, counts | metadata: key, kind, value ... | tensors: name, shape, type, offset ... | padding | weights

All numbers are little-endian. Only the header is read, since the rest of the file may still be on the hub. Values
are decoded lazily, so metadata can be copied, compared and hashed in its stored form, and a vocabulary of 260,000 tokens
costs only the time to skip it.
"""

import math
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.weights.hub.repair import how_to_repair

MAGIC = b"GGUF"
VERSIONS = (2, 3)
"""Supported GGUF versions. llama.cpp has dropped version 1."""
ALIGNMENT = 32
"""Default alignment of tensor data, in bytes."""
INITIAL_READ_BYTES = 1 << 20
"""Size in bytes of the first header read. It covers the header of most models, except for the vocabulary."""
MAX_HEADER_BYTES = 1 << 28
"""Maximum header size in bytes. A vocabulary of 260,000 tokens and its merges take 16 MB."""
MAX_ENTRIES = 1 << 17
"""Maximum number of tensors, and of metadata keys. Parsing one takes many times the memory of its bytes in the file."""
MAX_DIMENSIONS = 4
"""Maximum number of dimensions of a tensor, as in ggml."""
MAX_KEY_NAME_BYTES = 1 << 16
"""Maximum length in bytes of a metadata key or tensor name."""

SINGLE_VALUES: Mapping[str, type] = {"general.architecture": str, "general.type": str, "split.no": int, "split.count": int}

STRING, ARRAY = 8, 9
"""GGUF's numbers for the two types of values without a fixed size."""
NUMBERS: Mapping[int, np.dtype[Any]] = {
    0: np.dtype("<u1"), 1: np.dtype("<i1"), 2: np.dtype("<u2"), 3: np.dtype("<i2"), 4: np.dtype("<u4"), 5: np.dtype("<i4"),
    6: np.dtype("<f4"), 7: np.dtype("?"), 10: np.dtype("<u8"), 11: np.dtype("<i8"), 12: np.dtype("<f8"),
}  # fmt: skip
"""NumPy dtypes of the numeric and boolean GGUF value types, by type id."""
KINDS: Mapping[np.dtype[Any], int] = {dtype: kind for kind, dtype in NUMBERS.items()}

Value: TypeAlias = bool | int | np.int32 | float | str | list[str] | NDArray[Any]
"""A decoded metadata value. Numeric arrays keep their dtype, and therefore their GGUF value type."""


class Blocks(NamedTuple):
    """The block layout of a GGUF tensor type: its name, and the elements and bytes per block."""

    name: str
    elements: int
    nbytes: int


TENSOR_TYPES = {
    0: Blocks("F32", 1, 4), 1: Blocks("F16", 1, 2), 2: Blocks("Q4_0", 32, 18), 3: Blocks("Q4_1", 32, 20),
    6: Blocks("Q5_0", 32, 22), 7: Blocks("Q5_1", 32, 24), 8: Blocks("Q8_0", 32, 34), 9: Blocks("Q8_1", 32, 40),
    10: Blocks("Q2_K", 256, 84), 11: Blocks("Q3_K", 256, 110), 12: Blocks("Q4_K", 256, 144), 13: Blocks("Q5_K", 256, 176),
    14: Blocks("Q6_K", 256, 210), 15: Blocks("Q8_K", 256, 292), 16: Blocks("IQ2_XXS", 256, 66), 17: Blocks("IQ2_XS", 256, 74),
    18: Blocks("IQ3_XXS", 256, 98), 19: Blocks("IQ1_S", 256, 50), 20: Blocks("IQ4_NL", 32, 18), 21: Blocks("IQ3_S", 256, 110),
    22: Blocks("IQ2_S", 256, 82), 23: Blocks("IQ4_XS", 256, 136), 24: Blocks("I8", 1, 1), 25: Blocks("I16", 1, 2),
    26: Blocks("I32", 1, 4), 27: Blocks("I64", 1, 8), 28: Blocks("F64", 1, 8), 29: Blocks("IQ1_M", 256, 56),
    30: Blocks("BF16", 1, 2), 34: Blocks("TQ1_0", 256, 54), 35: Blocks("TQ2_0", 256, 66), 39: Blocks("MXFP4", 32, 17),
    40: Blocks("NVFP4", 64, 36), 41: Blocks("Q1_0", 128, 18), 42: Blocks("Q2_0", 64, 18), 43: Blocks("F8_E4M3", 1, 1),
}  # fmt: skip
"""GGUF tensor types by id. The missing ids have been removed from the format."""
TYPES_SINCE_1_0 = frozenset({43})
"""The tensor types that llama.cpp has only since 1.0, and so not in the pinned wheel."""

OTHER_FORMATS = {
    b"GGML": ("is in a format older than GGUF", "download a newer conversion"),
    b"lmgg": ("is in a format older than GGUF", "download a newer conversion"),
    b"tjgg": ("is in a format older than GGUF", "download a newer conversion"),
    b"fmgg": ("is in a format older than GGUF", "download a newer conversion"),
    b"FUGG": ("is a big-endian GGUF file", "download the little-endian one"),
    b"PK\x03\x04": ("is a ZIP archive, as pickled weights are", "they are never opened, name a GGUF file"),
}
"""The cause and remedy for files in other formats, keyed by their magic bytes."""

_COUNT, _KIND = struct.Struct("<Q"), struct.Struct("<I")


class StoredFile(Protocol):
    """A local, remote or virtual file that supports range reads. `str(file)` names it in error messages."""

    @property
    def size(self) -> int:
        """The size of the file in bytes."""

    @property
    def is_here(self) -> bool:
        """Whether the whole file can be read without network access."""

    @property
    def identity(self) -> str:
        """A string that no file with other content has. Cached spans are keyed by it."""

    def beginning(self, count: int) -> bytes:
        """Return the first `count` bytes of the file."""

    def sample(self, start: int, count: int) -> bytes:
        """Read a short range that identifies the model. Thread-safe."""

    def read(self, start: int, count: int) -> bytes:
        """Read exactly `count` bytes at offset `start`. Raises InvalidWeights if the file is too short."""

    def close(self) -> None:
        """Release any open connection. The file can still be read afterwards."""


@dataclass(frozen=True, slots=True)
class TensorShape:
    """The type and shape of a GGUF tensor, without its data."""

    type: int
    """The GGUF tensor type id, a key of TENSOR_TYPES."""
    shape: tuple[int, ...]
    """Dimensions in ggml order, with the row length first: the reverse of NumPy's order."""

    @property
    def row_bytes(self) -> int:
        blocks = TENSOR_TYPES[self.type]
        return self.shape[0] // blocks.elements * blocks.nbytes

    @property
    def nbytes(self) -> int:
        return self.row_bytes * math.prod(self.shape[1:])


@dataclass(frozen=True, slots=True)
class StoredTensor(TensorShape):
    start: int
    """Byte offset of the tensor's data from the start of the file."""


@dataclass(frozen=True, slots=True)
class Header:
    """The parsed header of a GGUF file: its metadata and its tensor index."""

    metadata: Mapping[str, bytes]
    """Encoded metadata values with their type tags (see `decode`), excluding the tokenizer's arrays."""
    places: Mapping[str, range]
    """Byte range of every metadata value in the file, including the tokenizer's arrays."""
    tensors: Mapping[str, StoredTensor]
    nbytes: int
    """The tensor's size in the file, without the padding that follows."""

    def value(self, key: str) -> Value | None:
        return decode(self.metadata[key]) if key in self.metadata else None


def read_header(file: StoredFile) -> Header:
    """Parse and validate a GGUF header without reading the whole file. Raises InvalidWeights or UnsupportedModel."""
    cursor = _Cursor(file)
    _check_version(cursor)
    num_tensors, num_values = cursor.count(at_least=24), cursor.count(at_least=13)
    if max(num_tensors, num_values) > MAX_ENTRIES:
        raise damaged(cursor.name, f"it has more than {MAX_ENTRIES} tensors or keys")
    places = _places(cursor, num_values)
    metadata = {key: cursor.stored(place) for key, place in places.items() if not cursor.is_vocabulary(key, place)}
    _check_single_values(metadata, cursor.name)
    tensors = _tensors(cursor, num_tensors, _alignment(metadata, cursor.name))
    return Header(metadata, places, tensors, cursor.at)


def _check_version(cursor: "_Cursor") -> None:
    magic = cursor.take(4)
    if magic != MAGIC:
        what, remedy = OTHER_FORMATS.get(magic, ("is not a GGUF file", "name another"))
        raise InvalidWeights(f"{cursor.name} {what}", remedy)
    version = cursor.number()
    if version in VERSIONS:
        return
    if version & 0xFFFF == 0:  # a small version number with its bytes swapped
        raise InvalidWeights(f"{cursor.name} is a big-endian GGUF file", "download the little-endian one")
    if version < min(VERSIONS):
        raise InvalidWeights(
            f"{cursor.name} is in version {version} of GGUF, which is no longer read", "download a newer conversion"
        )
    raise UnsupportedModel(
        f"{cursor.name} is in version {version} of GGUF, which is not supported", "update DSD, or choose another"
    )


def _places(cursor: "_Cursor", count: int) -> dict[str, range]:
    places: dict[str, range] = {}
    for _ in range(count):
        key, start = cursor.name_of("a key"), cursor.at
        cursor.skip_value()
        if key in places:
            raise damaged(cursor.name, f"it says {key[:100]!r} twice")
        places[key] = range(start, cursor.at)
    return places


def _check_single_values(metadata: Mapping[str, bytes], name: str) -> None:
    """Check the values that are compared or quoted in messages before anything knows the architecture."""
    for key, kind in SINGLE_VALUES.items():
        value = decode(metadata[key]) if key in metadata else kind()
        if type(value) is not kind or (isinstance(value, str) and not (value.isprintable() and len(value) <= 100)):
            raise damaged(name, f"its {key} is not {'a name' if kind is str else 'a whole number'}")


def _alignment(metadata: Mapping[str, bytes], name: str) -> int:
    alignment = decode(metadata["general.alignment"]) if "general.alignment" in metadata else ALIGNMENT
    if type(alignment) is not int or not 0 < alignment <= 1 << 20 or alignment & (alignment - 1):
        raise damaged(name, "its alignment is not a power of two")
    return alignment


def _tensors(cursor: "_Cursor", count: int, alignment: int) -> dict[str, StoredTensor]:
    entries: dict[str, tuple[TensorShape, int]] = {}
    for _ in range(count):
        name = cursor.name_of("a tensor")
        if name in entries:
            raise damaged(cursor.name, f"it has two tensors {name[:100]!r}")
        entries[name] = _shape(cursor, name), cursor.count()
    data_start = cursor.at + -cursor.at % alignment
    for name, (tensor, offset) in entries.items():
        if offset % alignment:
            raise damaged(cursor.name, f"its entry for {name[:100]!r} is malformed")
        if data_start + offset + tensor.nbytes > cursor.file.size:
            raise damaged(cursor.name, f"it ends inside the tensor {name[:100]!r}")
    return {name: StoredTensor(tensor.type, tensor.shape, data_start + offset) for name, (tensor, offset) in entries.items()}


def _shape(cursor: "_Cursor", name: str) -> TensorShape:
    num_dimensions = cursor.number()
    if not 0 < num_dimensions <= MAX_DIMENSIONS:
        raise damaged(cursor.name, f"its entry for {name[:100]!r} is malformed")
    shape = tuple(cursor.count() for _ in range(num_dimensions))
    kind = cursor.number()
    if kind not in TENSOR_TYPES:
        raise UnsupportedModel(
            f"{cursor.name} stores {name[:100]!r} in an unsupported type (number {kind})", "choose another quantisation"
        )
    if 0 in shape or shape[0] % TENSOR_TYPES[kind].elements:
        raise damaged(cursor.name, f"its entry for {name[:100]!r} is malformed")
    return TensorShape(kind, shape)


class _Cursor:
    """A sequential reader of a GGUF header that fetches more of the file on demand."""

    def __init__(self, file: StoredFile) -> None:
        self.file = file
        self.name = str(file)
        self.at = 0
        self.beginning = file.beginning(min(INITIAL_READ_BYTES, file.size))

    def require(self, end: int) -> None:
        """Ensure that the first `end` bytes of the file are buffered."""
        if end > self.file.size:
            raise damaged(self.name, "it ends inside its header")
        if end > MAX_HEADER_BYTES:
            raise damaged(self.name, f"its header is over the limit of {MAX_HEADER_BYTES} bytes")
        if end > len(self.beginning):
            self.beginning = self.file.beginning(min(max(end, 2 * len(self.beginning)), self.file.size))
        if end > len(self.beginning):  # A file from peers yields no more than the header that its hash list names.
            raise damaged(self.name, "it ends inside its header")

    def take(self, count: int) -> bytes:
        self.require(self.at + count)
        taken = self.beginning[self.at : self.at + count]
        self.at += count
        return taken

    def number(self) -> int:
        return int(_KIND.unpack(self.take(4))[0])

    def count(self, at_least: int = 0) -> int:
        """Read a 64-bit count, and check that so many entries of `at_least` bytes each fit in the file."""
        count = int(_COUNT.unpack(self.take(8))[0])
        if count * at_least > self.file.size:
            raise damaged(self.name, f"it claims to hold {count} entries, more than fit in the file")
        return count

    def name_of(self, what: str) -> str:
        length = self.count()
        if length > MAX_KEY_NAME_BYTES:
            raise damaged(self.name, f"the name of {what} is {length} bytes long")
        try:
            return self.take(length).decode()
        except UnicodeDecodeError:
            raise damaged(self.name, f"the name of {what} is not valid UTF-8") from None

    def skip_value(self) -> None:
        kind = self.number()
        if kind == STRING:
            self.take(self.count())
        elif kind == ARRAY:
            self.skip_array()
        else:
            self.take(self.number_bytes(kind))

    def skip_array(self) -> None:
        kind, count = self.number(), self.count(at_least=1)
        if kind == STRING:
            self.skip_strings(count)
        else:
            self.take(self.number_bytes(kind) * count)

    def skip_strings(self, count: int) -> None:
        while count:
            self.require(self.at + 8 * count)
            count -= self.skip_buffered_strings(count)
        self.require(self.at)

    def skip_buffered_strings(self, count: int) -> int:
        """Skip up to `count` buffered strings and return how many were skipped.

        This is the only slow part of header parsing, because every length prefix must be read in turn.
        """
        at, beginning, length_at = self.at, self.beginning, _COUNT.unpack_from
        passed = 0
        with suppress(struct.error, OverflowError):  # the next length prefix is beyond the buffer
            while passed < count:
                at += 8 + length_at(beginning, at)[0]
                passed += 1
        self.at = at
        return passed

    def stored(self, place: range) -> bytes:
        return self.beginning[place.start : place.stop]

    def is_vocabulary(self, key: str, place: range) -> bool:
        """Return whether a metadata value is a tokenizer array, which is needed only to load the vocabulary."""
        return key.startswith("tokenizer.") and self.beginning[place.start] == ARRAY

    def number_bytes(self, kind: int) -> int:
        if kind not in NUMBERS:
            raise damaged(self.name, f"it has a value of an unknown kind ({kind})")
        return NUMBERS[kind].itemsize


def damaged(name: str, why: str) -> DsdError:
    return InvalidWeights(f"{name} is not a valid GGUF file: {why}", how_to_repair(name))


# -- values ------------------------------------------------------------------------------------------------------------


def decode(stored: bytes) -> Value:
    """Decode a GGUF metadata value from its stored bytes, which start with the type tag."""
    kind, content = _KIND.unpack_from(stored)[0], stored[4:]
    if kind == STRING:
        return content[8:].decode(errors="replace")
    if kind != ARRAY:
        return np.frombuffer(content, NUMBERS[kind])[0].item()  # type: ignore[no-any-return]
    kind, content = _KIND.unpack_from(content)[0], content[12:]
    return _strings(content) if kind == STRING else np.frombuffer(content, NUMBERS[kind])


def encode(value: Value) -> bytes:
    """Encode a GGUF metadata value with its type tag. Integers become uint32 and floats float32, as is usual in models."""
    if isinstance(value, str):
        return _KIND.pack(STRING) + _string(value)
    if isinstance(value, list):
        return _KIND.pack(ARRAY) + _KIND.pack(STRING) + _COUNT.pack(len(value)) + b"".join(map(_string, value))
    if isinstance(value, np.ndarray):
        return _KIND.pack(ARRAY) + _KIND.pack(KINDS[value.dtype]) + _COUNT.pack(len(value)) + value.tobytes()
    if isinstance(value, np.int32):
        return _KIND.pack(KINDS[value.dtype]) + value.tobytes()
    kind = 7 if isinstance(value, bool) else 4 if isinstance(value, int) else 6
    if kind == 4 and not 0 <= value < 1 << 32:  # from a damaged header, which llama.cpp then refuses
        kind = 11 if value < 0 else 10
    return _KIND.pack(kind) + struct.pack({7: "<?", 4: "<I", 6: "<f", 10: "<Q", 11: "<q"}[kind], value)


def _strings(content: bytes) -> list[str]:
    strings, at = [], 0
    while at < len(content):
        start = at + 8
        at = start + _COUNT.unpack_from(content, at)[0]
        strings.append(content[start:at].decode(errors="replace"))
    return strings


def _string(value: str) -> bytes:
    content = value.encode()
    return _COUNT.pack(len(content)) + content


# -- writing -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FileLayout:
    """The layout of a GGUF file to be written: its encoded header, tensor offsets and total size."""

    header: bytes
    tensors: Mapping[str, StoredTensor]
    nbytes: int
    """Size of the whole file in bytes."""


def lay_out(metadata: Mapping[str, bytes], tensors: Mapping[str, TensorShape]) -> FileLayout:
    """Encode a GGUF header and assign the tensor offsets. `metadata` must not set `general.alignment`."""
    offsets, end = {}, 0
    for name, tensor in tensors.items():
        offsets[name] = end
        end += tensor.nbytes + -tensor.nbytes % ALIGNMENT
    header = b"".join(_header_parts(metadata, tensors, offsets))
    header += bytes(-len(header) % ALIGNMENT)
    placed = {name: StoredTensor(one.type, one.shape, len(header) + offsets[name]) for name, one in tensors.items()}
    return FileLayout(header, placed, len(header) + end)


def _header_parts(
    metadata: Mapping[str, bytes], tensors: Mapping[str, TensorShape], offsets: Mapping[str, int]
) -> Iterable[bytes]:
    yield MAGIC + _KIND.pack(max(VERSIONS)) + _COUNT.pack(len(tensors)) + _COUNT.pack(len(metadata))
    for key, stored in metadata.items():
        yield _string(key) + stored
    for name, tensor in tensors.items():
        shape = b"".join(map(_COUNT.pack, tensor.shape))
        yield _string(name) + _KIND.pack(len(tensor.shape)) + shape + _KIND.pack(tensor.type) + _COUNT.pack(offsets[name])
