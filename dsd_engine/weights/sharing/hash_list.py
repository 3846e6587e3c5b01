"""The list of SHA-256 hashes that identifies a model's files. Its own SHA-256 is the model's root."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

from google.protobuf.message import DecodeError

from dsd_core.errors import InvalidWeights
from dsd_core.wire.v1 import weights_pb2
from dsd_engine.weights.hub.checkpoint_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, PROCESSOR_TEMPLATE, TOKENIZER_FILES
from dsd_engine.weights.hub.repository import CONFIG, INDEX, is_shard_name

CHUNK_BYTES = 2 << 20
"""The bytes that one hash covers. It is part of the protocol."""
HASH_BYTES = 32
MAX_LIST_BYTES = 32 << 20
"""The largest hash list, enough for a model of two terabytes."""
MAX_HEADER_BYTES = 64 << 20
"""The most header bytes in a list's files together, which are held in memory. The largest vocabularies take 16 MB."""
MAX_FILES = 1024
MAX_ENTRIES = 100_000
"""The most extents and samples in a list. The largest models have a few thousand tensors."""

MODEL, HEAD, PROJECTOR = "model", "head", "projector"
"""The roles of a GGUF file."""
CHECKPOINT, ADAPTER = "checkpoint", "adapter"
"""The roles of the files in a folder."""
HUB_BASE = "base"
"""The role of a file with the name and commit of an adapter's base on the hub, and with the quantisation to serve."""
_TEXT_FILES = frozenset({*TOKENIZER_FILES, "tekken.json", PROCESSOR_TEMPLATE})
WHOLE_FILES = {CHECKPOINT: _TEXT_FILES | {CONFIG, INDEX}, ADAPTER: _TEXT_FILES | {ADAPTER_CONFIG, ADAPTER_WEIGHTS}}
"""The files of a folder that are sent whole. No other name from a list ever becomes a path, so no code or pickle arrives."""


@dataclass(frozen=True)
class Extent:
    """The byte range of a header or tensor in its file, with the concatenated SHA-256 hashes of its chunks."""

    start: int
    length: int
    hashes: bytes

    @cached_property
    def key(self) -> bytes:
        """The name under which peers ask for it, whichever list or file they know it from."""
        return hashlib.sha256(self.hashes).digest()

    @property
    def stop(self) -> int:
        return self.start + self.length

    def chunk(self, number: int) -> "Chunk":
        offset, sha256 = number * CHUNK_BYTES, self.hashes[number * HASH_BYTES : (number + 1) * HASH_BYTES]
        return Chunk(self.key, offset, min(CHUNK_BYTES, self.length - offset), sha256)

    def chunks(self, first: int = 0) -> Iterator["Chunk"]:
        """Yield the chunks from number `first` on. A lookup table has tens of thousands."""
        return map(self.chunk, range(first, len(self.hashes) // HASH_BYTES))


@dataclass(frozen=True, slots=True)
class Chunk:
    """The unit of verification: `length` bytes at `offset` of the data named `key`."""

    key: bytes
    offset: int
    length: int | None
    """None for a hash list, whose size only its sender knows."""
    sha256: bytes


@dataclass(frozen=True, slots=True)
class ListedFile:
    """One file of a hash list. weights.proto describes the fields."""

    role: str
    size: int
    extents: tuple[Extent, ...]
    samples: Mapping[int, bytes]
    origin: bytes = b""
    name: str = ""

    @property
    def is_whole(self) -> bool:
        """Whether it is sent as one extent, and stored under its name."""
        return self.name in WHOLE_FILES.get(self.role, ())

    @property
    def header(self) -> Extent:
        return self.extents[0]


def encode_list(files: Sequence[ListedFile]) -> bytes:
    return weights_pb2.HashList(files=map(_file_to_wire, files)).SerializeToString(deterministic=True)


def decode_list(content: bytes) -> tuple[ListedFile, ...]:
    """Parse and validate a hash list. Raises InvalidWeights."""
    try:
        files = weights_pb2.HashList.FromString(content).files
    except DecodeError:
        raise _malformed("it is not a protobuf message") from None
    if len(files) > MAX_FILES or sum(len(file.extents) + len(file.samples) for file in files) > MAX_ENTRIES:
        raise _malformed("it has too many entries")
    listed = tuple(map(_file_from_wire, files))
    if not any(file.role in (MODEL, CHECKPOINT, ADAPTER) for file in listed):
        raise _malformed("it names no model")
    for file in listed:
        _require_folder_entry(file)
    if sum(file.header.length for file in listed if not file.is_whole) > MAX_HEADER_BYTES:
        raise _malformed(f"its headers are over the limit of {MAX_HEADER_BYTES} bytes")
    return listed


def _file_to_wire(file: ListedFile) -> weights_pb2.ListedFile:
    extents = [weights_pb2.Extent(start=each.start, length=each.length, hashes=each.hashes) for each in file.extents]
    samples = [weights_pb2.Sample(start=start, content=content) for start, content in sorted(file.samples.items())]
    return weights_pb2.ListedFile(
        role=file.role, size=file.size, extents=extents, samples=samples, origin=file.origin, name=file.name
    )


def _file_from_wire(file: weights_pb2.ListedFile) -> ListedFile:
    extents = tuple(Extent(each.start, each.length, each.hashes) for each in file.extents)
    if not extents or extents[0].start != 0:
        raise _malformed("a file has no header")
    if any(not each.length or len(each.hashes) != HASH_BYTES * -(-each.length // CHUNK_BYTES) for each in extents):
        raise _malformed("a tensor has the wrong number of hashes")
    if any(one.stop > other.start for one, other in pairwise(extents)) or extents[-1].stop > file.size:
        raise _malformed("tensors overlap, or lie outside their file")
    samples = {each.start: each.content for each in file.samples}
    return ListedFile(file.role, file.size, extents, samples, file.origin, file.name)


def _require_folder_entry(file: ListedFile) -> None:
    """Raise InvalidWeights if a file in a folder is none of a model's, or too large for the memory that it is parsed in."""
    if file.role not in WHOLE_FILES or (file.role == CHECKPOINT and is_shard_name(file.name)):
        return
    if not file.is_whole or file.header.length != file.size:
        raise _malformed(f"{file.name[:100]!r} is no file of a model")
    if file.name != ADAPTER_WEIGHTS and file.size > MAX_HEADER_BYTES:
        raise _malformed(f"{file.name} is over the limit of {MAX_HEADER_BYTES} bytes")


def _malformed(why: str) -> InvalidWeights:
    return InvalidWeights(f"the founder's hash list is malformed: {why}", "name your own copy of the model with --model")
