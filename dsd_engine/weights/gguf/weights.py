"""Access to the tensors of a GGUF model, stored in one file or split across several."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.format import Header, StoredFile, StoredTensor, damaged, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.fingerprint import fingerprint, sample_range

PIECE_BYTES = 2 << 20
"""Bytes of a tensor read at a time. Progress is reported after each piece. A download from peers needs no copy at this size."""
_PART = re.compile(r"(.*)-(\d{5})-of-(\d{5})\.gguf")
_LAYER = re.compile(r"blk\.(\d{1,6})\..+")


@runtime_checkable
class ReadsAhead(Protocol):
    """A `StoredFile` that can use the knowledge of what will be read."""

    def expect(self, starts: Sequence[int]) -> None:
        """Announce that this thread will read the tensors at these offsets, in this order, before it calls `close`."""


@runtime_checkable
class CopiesAnother(Protocol):
    """A `StoredFile` that may be a peer's copy of a file which this machine could have opened itself."""

    @property
    def origin(self) -> str:
        """The hex SHA-256 of that file's identity, or ""."""


@runtime_checkable
class Converts(Protocol):
    """A `StoredFile` whose tensors may be made from others of another size."""

    def download_bytes(self, tensor: StoredTensor) -> int:
        """Return the bytes that reading one of its tensors takes from the network, or its own if it takes none."""


@runtime_checkable
class PrefersPeers(Protocol):
    """A `StoredFile` on the hub, or converted from there, whose tensors come from peers on the LAN where they have them."""

    original: StoredFile

    def is_on_lan(self, tensor: StoredTensor) -> bool:
        """Return whether a peer offers one of its tensors. This may wait for the founder's hashing."""


class Place(NamedTuple):
    file: StoredFile
    tensor: StoredTensor

    def pieces(self) -> Iterator[bytes]:
        for start in range(0, self.tensor.nbytes, PIECE_BYTES):
            yield self.file.read(self.tensor.start + start, min(PIECE_BYTES, self.tensor.nbytes - start))


@dataclass(frozen=True, slots=True)
class Weights:
    file: StoredFile
    """The first or only file of the model, which holds the metadata."""
    header: Header
    """The parsed header of the model's first file."""
    places: Mapping[str, Place]
    """The file and location of every tensor, by tensor name."""
    files: Mapping[StoredFile, int]
    """All parts of the model in order, each with the bytes of its header. A part may hold no tensor."""
    base_hash: str = ""
    """The `source_hash` of a model to which these weights only add the MTP layer of another file, or ""."""
    head_prefix: str = ""
    """The beginning of the names of that layer's tensors, if `base_hash` is set."""

    @classmethod
    def of(cls, files: Sequence[StoredFile]) -> "Weights":
        """Index the tensors of a model's files, given in order. Raises InvalidWeights if parts are missing or inconsistent."""
        headers = []
        for file in files:
            headers.append(read_header(file))
            file.close()
        for number, (file, header) in enumerate(zip(files, headers, strict=True)):
            _require_part(file, header, number, len(files))
        places: dict[str, Place] = {}
        for file, header in zip(files, headers, strict=True):
            for name, tensor in header.tensors.items():
                if name in places:
                    raise damaged(str(file), f"it repeats the tensor {name[:100]!r} of another part")
                places[name] = Place(file, tensor)
        if len(files) > 1 and (expected := headers[0].value("split.tensors.count")) not in (None, len(places)):
            found = f"the parts of {files[0]} have {len(places)} tensors, and should have {str(expected)[:20]}"
            raise InvalidWeights(found, "one is from another model or upload, so download them again")
        return cls(files[0], headers[0], places, {file: header.nbytes for file, header in zip(files, headers, strict=True)})

    def with_files(self, substitutes: Mapping[StoredFile, StoredFile]) -> "Weights":
        """Return the same weights, read through other objects for some of their files."""
        places = {name: Place(substitutes.get(file, file), tensor) for name, (file, tensor) in self.places.items()}
        files = {substitutes.get(file, file): nbytes for file, nbytes in self.files.items()}
        return replace(self, file=substitutes.get(self.file, self.file), places=places, files=files)

    @property
    def tensors(self) -> Mapping[str, StoredTensor]:
        return {name: place.tensor for name, place in self.places.items()}

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield a tensor's data in chunks of at most PIECE_BYTES."""
        return self.places[name].pieces()

    def download_bytes(self, names: Iterable[str]) -> int:
        """Return what a machine downloads for some tensors. That exceeds their size if it quantises them itself."""
        places = [self.places[name] for name in names]
        converting = {file: file for file in {place.file for place in places} if isinstance(file, Converts)}
        return sum(converting[file].download_bytes(tensor) if file in converting else tensor.nbytes for file, tensor in places)

    def expect(self, names: Iterable[str]) -> None:
        """Announce the tensors that this thread is about to read, in order, so that downloads can run ahead."""
        places = [self.places[name] for name in names]
        for file in {place.file for place in places}:
            if isinstance(file, ReadsAhead):
                file.expect([place.tensor.start for place in places if place.file == file])

    def sample(self, name: str, count: int) -> bytes:
        """Return up to `count` leading bytes of a tensor."""
        file, tensor = self.places[name]
        sample = file.sample(tensor.start, min(count, tensor.nbytes))
        file.close()
        return sample

    def fingerprint(self) -> str:
        """Hash samples of every kind of tensor. The result is the same for every copy, whole or split."""

        def read_sample(name: str) -> bytes:
            file, tensor = self.places[name]
            return file.sample(*sample_range(tensor.start, tensor.nbytes))

        return fingerprint(self.places, read_sample)

    @property
    def source_hash(self) -> str:
        """Hex SHA-256 that identifies these very files. Unlike the fingerprint, it changes with any byte of them."""
        return source_hash_of({place.file for place in self.places.values()})

    @property
    def source_hashes(self) -> list[str]:
        """The hashes under which these tensors may be stored. A peer's copy of one file on the hub also has the original's."""
        return list(dict.fromkeys(filter(None, (self.source_hash, self.base_hash, self.origin))))

    @property
    def origin(self) -> str:
        """The `source_hash` of the one file on the hub of which the model is a peer's copy, or ""."""
        return self.file.origin if len(self.files) == 1 and isinstance(self.file, CopiesAnother) else ""

    @property
    def are_local(self) -> bool:
        """Whether all weights can be read without network access."""
        return all(file.is_here for file in {place.file for place in self.places.values()})

    @property
    def local_path(self) -> Path | None:
        """The file from which llama.cpp can load the whole model, if all of it is on this machine."""
        files = {place.file for place in self.places.values()}
        paths = [file.path for file in files if isinstance(file, LocalFile)]
        names = part_names(paths[0].name) if paths else []
        is_whole = len(paths) == len(files) and {path.name for path in paths} <= set(names)
        return paths[0].with_name(names[0]) if is_whole else None

    def require_intact(self, tensors: Iterable[str] | None = None) -> None:
        """Verify the local files that hold `tensors`, or all of them. Raises InvalidWeights."""
        for file in {self.places[name].file for name in (self.places if tensors is None else tensors)}:
            if isinstance(file, LocalFile):
                file.require_intact()

    def close(self) -> None:
        """Release the open connections of all weight files. They can still be read afterwards."""
        for file in {place.file for place in self.places.values()}:
            file.close()

    def require_layers(self, count: int) -> None:
        """Raise InvalidWeights unless there is a token embedding, and a tensor for each of `count` layers."""
        names = [name for name in self.places if name.startswith("blk.")]
        found = {int(match[1]) for name in names if (match := _LAYER.fullmatch(name))}
        if not all(map(_LAYER.fullmatch, names)):
            raise damaged(str(self.file), "it has weights of a layer without a number")
        if count == 0 or count > len(found) or not found.issuperset(range(count)):
            raise damaged(str(self.file), f"it has weights of {len(found)} layers, and should have {count}")
        embedding = self.places.get("token_embd.weight")
        if embedding is None or len(embedding.tensor.shape) != 2:
            raise damaged(str(self.file), "it has no token embedding")


def source_hash_of(files: Iterable[StoredFile]) -> str:
    return hashlib.sha256(os.fsencode("\n".join(sorted(file.identity for file in files)))).hexdigest()


def part_names(name: str) -> list[str]:
    """Return the names of all parts of a split GGUF file, given any one of them, or `[name]` if it is not split."""
    match = _PART.fullmatch(name)
    if match is None or not 0 < int(match[3]) <= 10_000:
        return [name]
    return [f"{match[1]}-{number:05}-of-{match[3]}.gguf" for number in range(1, int(match[3]) + 1)]


def _require_part(file: StoredFile, header: Header, number: int, count: int) -> None:
    stored_number, stored_count = header.value("split.no") or 0, header.value("split.count") or 1
    if stored_count != count and count == 1:
        raise InvalidWeights(
            f"{file} is one of {stored_count} parts", "keep them together under their own names, as NAME-00001-of-0000N.gguf"
        )
    if (stored_number, stored_count) != (number, count):
        raise damaged(str(file), f"it is not part {number + 1} of {count}, as its name says")
