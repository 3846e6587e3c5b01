"""A node's offer of one model: its hash list, its headers, and the tensors that are on this machine."""

import hashlib
import os
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from dsd_core.errors import DsdError
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cut
from dsd_engine.weights.gguf.format import StoredFile, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.span_folders import folders_of
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.sharing.hash_list import Extent, ListedFile, encode_list
from dsd_engine.weights.sharing.hashing import OwnFile, hash_bytes, hash_ranges
from dsd_engine.weights.sharing.peer_files import PeerFile, SharedModel

Copies: TypeAlias = Mapping[tuple[str, int], Place]
"""Where span files hold tensors, by the identity of the tensor's own file and its offset in that."""


@dataclass(frozen=True, slots=True)
class FileRange:
    file: OwnFile
    start: int
    length: int

    def __len__(self) -> int:
        return self.length

    def read(self, offset: int, count: int) -> bytes:
        """Read a part from any thread. Raises InvalidWeights if the file has changed.

        Peers ask for small parts of several chunks in turn. A converted file's `read` would convert megabytes for each.
        """
        return self.file.sample(self.start + offset, count)


@dataclass(frozen=True, slots=True)
class Offer:
    root: str
    items: Mapping[bytes, bytes | FileRange]
    """Everything that peers may read, by its key."""


@dataclass(frozen=True, slots=True)
class OwnFiles:
    """The files of one role that a node has opened itself, on its disk or on the hub."""

    role: str
    weights: Weights
    samples: Sequence[tuple[str, int, int]] = ()
    """The tensor name, file offset and length of each sample to list."""
    names: Mapping[StoredFile, str] = field(default_factory=dict)
    """The name of each file in its folder. One that is sent whole has no header, and one tensor."""
    is_converted_here: bool = False
    """Whether they are converted from a local checkpoint. No hub has that, so all of it is listed, and converted on request."""

    def own(self, file: StoredFile) -> OwnFile | None:
        """Return `file` if this machine can supply all of it."""
        is_own = isinstance(file, LocalFile) or self.is_converted_here
        return file if is_own and isinstance(file, OwnFile) else None


def copies_in_spans(weights: Weights, cut_of: Callable[[range], Cut]) -> Iterator[tuple[tuple[str, int], Place]]:
    """Yield the entries of `Copies` for the intact span files that were cut from `weights`."""
    identities = {file: file.identity for file in {place.file for place in weights.places.values()}}
    folders = folders_of(weights, span_files.root())
    for path, names in ((path, names) for folder, names in folders for path in sorted(folder.path.glob("*.gguf"))):
        with suppress(OSError, ValueError, DsdError):  # evicted meanwhile, or damaged
            file, (first, end) = LocalFile.open(path), path.stem.split("-")[:2]
            if not path.with_suffix(".sums").read_bytes().endswith(f" {file.stamp}\n".encode()):
                continue
            stored = read_header(file).tensors
            for name, piece in cut_of(range(int(first), int(end))).tensors.items():
                own = weights.places.get(piece.source)
                if own and piece.source in names and name in stored and stored[name].nbytes == own.tensor.nbytes:
                    yield (identities[own.file], own.tensor.start), Place(file, stored[name])


def pass_on(model: SharedModel, opened: Container[StoredFile], copies: Copies, whole: Mapping[PeerFile, LocalFile]) -> Offer:
    """Offer what this node has received of a model from peers: headers, tensors and `whole` files. Nothing is hashed again."""
    items: dict[bytes, bytes | FileRange] = {bytes.fromhex(model.root): model.hash_list}
    items |= {file.listed.header.key: FileRange(stored, 0, stored.size) for file, stored in whole.items()}
    for own in (file for file in model.files if file in opened):
        items[own.listed.header.key] = own.header
        for extent in own.listed.extents[1:]:
            copy = copies.get((own.identity, extent.start))
            if copy and isinstance(copy.file, LocalFile) and copy.tensor.nbytes == extent.length:
                items[extent.key] = FileRange(copy.file, copy.tensor.start, extent.length)
    return Offer(model.root, items)


def hash_and_offer(groups: Sequence[OwnFiles], copies: Copies, on_chunk: Callable[[int], None]) -> Offer:
    """Make the hash list of a node's own files. Of a file that is not on the disk, it lists the tensors in `copies`.

    `on_chunk` gets the percentage that is done after each chunk, and may pause or raise.
    """
    tensors = {file: _held_tensors(file, group, copies) for group in groups for file in group.weights.files}
    hasher = _Hasher(sum(len(each) for held in tensors.values() for each in held.values()), on_chunk)
    items: dict[bytes, bytes | FileRange] = {}
    listed = []
    for group in groups:
        for file, header_bytes in group.weights.files.items():
            extents = []
            if header := file.beginning(header_bytes):
                extents.append(Extent(0, header_bytes, hash_bytes(header)))
                items[extents[0].key] = FileRange(file, 0, header_bytes) if isinstance(file, LocalFile) else header
            for extent, held in hasher.extents(tensors[file]):
                extents.append(extent)
                items[extent.key] = held
            extents.sort(key=lambda extent: extent.start)
            origin = b"" if group.own(file) else hashlib.sha256(os.fsencode(file.identity)).digest()
            name = group.names.get(file, "")
            listed.append(ListedFile(group.role, file.size, tuple(extents), _samples(file, group), origin, name))
    hash_list = encode_list(listed)
    root = hashlib.sha256(hash_list).digest()
    return Offer(root.hex(), {**items, root: hash_list})


def _held_tensors(file: StoredFile, group: OwnFiles, copies: Copies) -> dict[int, FileRange]:
    """Return where this machine has the tensors of `file`, by their offsets in it."""
    tensors = [place.tensor for place in group.weights.places.values() if place.file == file]
    if own := group.own(file):
        return {tensor.start: FileRange(own, tensor.start, tensor.nbytes) for tensor in tensors}
    identity, held = file.identity, {}
    for tensor in tensors:
        copy = copies.get((identity, tensor.start))
        if copy and isinstance(copy.file, LocalFile):
            held[tensor.start] = FileRange(copy.file, copy.tensor.start, copy.tensor.nbytes)
    return held


@dataclass(slots=True)
class _Hasher:
    """Hashes tensors file by file, and reports the progress over all `total_bytes`."""

    total_bytes: int
    on_chunk: Callable[[int], None]
    done_bytes: int = 0

    def extents(self, held: Mapping[int, FileRange]) -> Iterator[tuple[Extent, FileRange]]:
        by_file: defaultdict[OwnFile, list[int]] = defaultdict(list)
        for start in sorted(held):
            by_file[held[start].file].append(start)
        for file, starts in by_file.items():
            ranges = [range(held[start].start, held[start].start + held[start].length) for start in starts]
            nbytes = sum(map(len, ranges))
            for start, hashes in zip(starts, hash_ranges(file, ranges, partial(self._report, nbytes)), strict=True):
                yield Extent(start, held[start].length, hashes), held[start]
            self.done_bytes += nbytes

    def _report(self, file_bytes: int, fraction: float) -> None:
        self.on_chunk(int(100 * (self.done_bytes + fraction * file_bytes) / self.total_bytes))


def _samples(file: StoredFile, group: OwnFiles) -> dict[int, bytes]:
    """Read the samples that lie in `file`. Of two at one offset, the longer contains the other."""
    own = sorted((count, start) for name, start, count in group.samples if group.weights.places[name].file == file)
    return {start: file.sample(start, count) for count, start in own}
