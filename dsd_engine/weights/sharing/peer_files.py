"""The files of a hash list as `StoredFile`s, whose reads are verified downloads. Everything here blocks its thread."""

import hashlib
import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path

from huggingface_hub import constants

from dsd_core.errors import InvalidWeights, NoPeers
from dsd_engine.weights.gguf.format import StoredFile, StoredTensor
from dsd_engine.weights.gguf.weights import Converts
from dsd_engine.weights.hub.cache import store
from dsd_engine.weights.sharing.fetcher import Fetcher, result_of
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES, MODEL, Chunk, Extent, ListedFile, decode_list, encode_list
from dsd_engine.weights.sharing.hashing import hash_bytes

READ_AHEAD_CHUNKS = 10


def cache_path(key: bytes) -> Path:
    """Return where a hash list, header or projector is kept, so that a restart needs no peer."""
    return Path(constants.HF_HOME, "dsd", "shared", key.hex())


class SharedModel:
    """A verified hash list, and its files."""

    def __init__(self, fetcher: Fetcher, name: str, root: str, *, lan_only: bool = False) -> None:
        """Read the list with the trusted hash `root`. Raises NoPeers or InvalidWeights."""
        self.name = name
        self.root = root
        self._fetch = partial(fetcher.fetch, root=root, lan_only=lan_only)
        self._fetcher = fetcher
        key = bytes.fromhex(root)
        self.hash_list = _cached(key, hashlib.sha256, lambda: result_of(self.download(Chunk(key, 0, None, key))))
        self.files = [PeerFile(self, listed) for listed in decode_list(self.hash_list)]

    def with_role(self, role: str) -> list["PeerFile"]:
        return [file for file in self.files if file.listed.role == role]

    def download(self, chunk: Chunk) -> "Future[bytes]":
        return self._fetcher.submit(partial(self._fetch, chunk))


class _ReadAhead(threading.local):
    """One thread's downloads in a file. A node may load one span while it downloads another."""

    def __init__(self) -> None:
        self.expected: list[Extent] = []
        self.upcoming: Iterator[Chunk] = iter(())
        self.pending: deque[tuple[Chunk, Future[bytes]]] = deque()


class PeerFile:
    """A file of which only the header, the samples and the listed tensors can be read."""

    def __init__(self, model: SharedModel, listed: ListedFile) -> None:
        self.model = model
        self.listed = listed
        self.size = listed.size
        self._starts = [extent.start for extent in listed.extents]
        self._ahead = _ReadAhead()

    def __str__(self) -> str:
        name = f"the founder's {self.model.name[:200]}"
        return name if self.listed.role == MODEL else f"the {self.listed.name[:100] or self.listed.role} of {name}"

    @property
    def is_here(self) -> bool:
        return False

    @cached_property
    def identity(self) -> str:
        """A hash of the file's hashes. A list that grows as its author downloads from the hub names its origin instead."""
        listed = self.listed
        content = listed.origin + listed.header.key if listed.origin else encode_list([listed])
        return f"peers {hashlib.sha256(content).hexdigest()}"

    @property
    def origin(self) -> str:
        return self.listed.origin.hex()

    @cached_property
    def header(self) -> bytes:
        def download() -> bytes:
            with closing(self):
                return self.read(0, self.listed.header.length)

        return _cached(self.listed.header.key, lambda content: hashlib.sha256(hash_bytes(content)), download)

    def beginning(self, count: int) -> bytes:
        """Return up to `count` leading bytes of the header."""
        return self.header[:count]

    def sample(self, start: int, count: int) -> bytes:
        sample = self.listed.samples.get(start, b"")
        if len(sample) < count:
            raise InvalidWeights(f"the hash list of {self} lacks a sample", "run the same release of DSD as the founder")
        return sample[:count]

    def lists(self, tensor: StoredTensor) -> bool:
        return self._extent_at(tensor.start) is not None

    def expect(self, starts: Sequence[int]) -> None:
        """Read ahead across the tensors at these offsets, which this thread is about to read in this order."""
        self._ahead.expected = [extent for start in starts if (extent := self._extent_at(start))]

    def read(self, start: int, count: int) -> bytes:
        """Download a range within one tensor. Raises NoPeers if it is not listed, or no peer delivers it."""
        extent = self._extent_at(start)
        if extent is None or start + count > extent.stop:
            raise NoPeers(f"{self} lacks a tensor that this machine needs", "connect to the hub", "name your copy with --model")
        first, skipped = divmod(start - extent.start, CHUNK_BYTES)
        parts = [self._take(extent, first + number) for number in range(-(-(skipped + count) // CHUNK_BYTES))]
        return b"".join(parts)[skipped : skipped + count]

    def close(self) -> None:
        """Cancel this thread's read-ahead."""
        while self._ahead.pending:
            self._ahead.pending.pop()[1].cancel()
        self._ahead.upcoming, self._ahead.expected = iter(()), []

    def _extent_at(self, position: int) -> Extent | None:
        extent = self.listed.extents[bisect_right(self._starts, position) - 1]
        return extent if position < extent.stop else None

    def _take(self, extent: Extent, number: int) -> bytes:
        """Return a chunk of `extent`, and keep the downloads of those that follow under way."""
        ahead, wanted = self._ahead, extent.chunk(number)
        while ahead.pending and ahead.pending[0][0] != wanted:  # skipped, or read from the hub
            ahead.pending.popleft()[1].cancel()
        if not ahead.pending:
            later = ahead.expected[ahead.expected.index(extent) + 1 :] if extent in ahead.expected else []
            ahead.upcoming = chain(extent.chunks(number), chain.from_iterable(each.chunks() for each in later))
        for chunk in islice(ahead.upcoming, READ_AHEAD_CHUNKS - len(ahead.pending)):
            ahead.pending.append((chunk, self.model.download(chunk)))
        return result_of(ahead.pending.popleft()[1])


class LanFirstFile:
    """A file on the hub, or converted from one, whose tensors come from peers on the LAN where they have them."""

    def __init__(self, original: StoredFile, header_bytes: int, shared: Callable[[bool], SharedModel | None]) -> None:
        """`shared` returns the founder's present list, which grows with its own downloads.

        Its argument says whether to wait while the founder is hashing.
        """
        self.original = original
        self.shared = shared
        self.size = original.size
        self._header_bytes = header_bytes
        self._copy: PeerFile | None = None
        self._has_looked = False

    def __str__(self) -> str:
        return str(self.original)

    @property
    def is_here(self) -> bool:
        return self.original.is_here

    @property
    def identity(self) -> str:
        return self.original.identity

    def beginning(self, count: int) -> bytes:
        return self.original.beginning(count)

    def sample(self, start: int, count: int) -> bytes:
        return self.original.sample(start, count)

    def download_bytes(self, tensor: StoredTensor) -> int:
        """Count on the hub until a download has asked the peers, since a plan must not wait for the founder's hashing."""
        if not isinstance(self.original, Converts) or (self._has_looked and self.is_on_lan(tensor)):
            return tensor.nbytes
        return self.original.download_bytes(tensor)

    def is_on_lan(self, tensor: StoredTensor) -> bool:
        copy = self._peers_copy()
        return copy is not None and copy.lists(tensor)

    def expect(self, starts: Sequence[int]) -> None:
        if copy := self._peers_copy():
            copy.expect(starts)

    def read(self, start: int, count: int) -> bytes:
        if copy := self._peers_copy():
            with suppress(NoPeers):
                return copy.read(start, count)
        return self.original.read(start, count)

    def close(self) -> None:
        self.original.close()
        if self._copy:
            self._copy.close()
        self._has_looked = False

    def _peers_copy(self) -> PeerFile | None:
        """Return the founder's file with this very header, if its list has one."""
        if not self._has_looked:
            hashes = hash_bytes(self.original.beginning(self._header_bytes))
            files = model.files if (model := self.shared(True)) else []
            self._copy = next((file for file in files if (file.listed.header.hashes, file.size) == (hashes, self.size)), None)
            self._has_looked = True
        return self._copy


def _cached(key: bytes, hash_of: "Callable[[bytes], hashlib._Hash]", download: Callable[[], bytes]) -> bytes:
    """Return the data named `key` from the disk if it is there and intact, and otherwise download and store it."""
    with suppress(OSError):
        if hash_of(content := cache_path(key).read_bytes()).digest() == key:
            return content
    content = download()
    store(cache_path(key), content)
    return content
