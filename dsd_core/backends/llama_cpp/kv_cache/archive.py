"""The llama.cpp backend's cached prefixes as blocks on disk.

A swapped-out prefix already lies in the worker's host memory as blocks, and the worker writes and reads those itself. What the
parent holds of a prefix, such as a recurrent span's inputs, follows as further blocks.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from functools import partial
from typing import Any, Protocol

from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.messages import Message
from dsd_core.backends.llama_cpp.ipc.requests import Free, PollBlocks, ReadBlocks, Request, WriteBlocks
from dsd_core.backends.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost
from dsd_core.model.block_files import Background, BlockFile, Bytes, read_blocks, write_blocks
from dsd_core.model.host_memory import available_bytes
from dsd_core.model.interface import SessionKvCache
from dsd_core.model.prefix_archive import Poll, SavedPrefix

PARENT_BLOCKS = "parent_blocks"
"""The field of a saved prefix that counts the parent's blocks, which are its last ones."""


@dataclass(frozen=True, slots=True)
class Archived:
    """A swapped-out prefix as blocks."""

    saved: SavedPrefix
    parent_blocks: Sequence[Callable[[], NDArray[Any]]] = ()
    """Functions that assemble the parent's blocks. They run on the thread that writes."""


class ArchivingSpan(Protocol):
    """What the archive needs of a span."""

    def send(self, request: Request) -> Message: ...

    def new_number(self) -> int: ...

    def archived(self, kv_cache: LlamaSessionCache) -> Archived | None: ...

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache: ...


class _Export:
    def __init__(self, span: ArchivingSpan, kv_cache: LlamaSessionCache, archived: Archived) -> None:
        self.saved = archived.saved
        self._span = span
        self._kv_cache = kv_cache
        self._parent_blocks = archived.parent_blocks

    def write(self, paths: Mapping[int, str]) -> Poll[Mapping[int, str]]:
        number, assemble = require_open(self._kv_cache).stored, self._parent_blocks
        assert number is not None, "an exported prefix is swapped out"
        first = len(self.saved.blocks) - len(assemble)
        in_worker, in_parent = [index for index in paths if index < first], [index for index in paths if index >= first]
        self._span.send(WriteBlocks(number=number, paths=[(index, paths[index]) for index in in_worker]))
        writing = Background(lambda: write_blocks((paths[index], assemble[index - first]()) for index in in_parent))

        def poll() -> dict[int, str] | None:
            require_open(self._kv_cache)  # A new worker would not know the number.
            digests, own = self._span.send(PollBlocks(number=number)).fields["digests"], writing.poll()
            return None if digests is None or own is None else dict(zip(in_worker + in_parent, digests + own, strict=True))

        return poll

    def close(self) -> None:
        self._parent_blocks = ()
        self._kv_cache.close()


class LlamaArchive:
    """Implements `PrefixArchive`. `worker` returns the span's current worker, which a crash replaces."""

    def __init__(self, span: ArchivingSpan, layout: str, worker: Callable[[], object]) -> None:
        self.layout = layout
        self._span = span
        self._worker = worker

    def export(self, kv_cache: SessionKvCache, length: int) -> _Export | None:
        if kv_cache.closed:
            return None
        own = require_open(kv_cache)
        if (archived := self._span.archived(own)) is None:
            own.close()
            return None
        return _Export(self._span, own, archived)

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        nbytes, free = sum(file.nbytes for file in files), available_bytes()
        if free is not None and nbytes > free:
            raise OutOfCapacity(f"a cached prefix of {nbytes} bytes does not fit in host memory; close other programs")
        number, worker, first = self._span.new_number(), self._worker(), len(files) - saved.fields.get(PARENT_BLOCKS, 0)
        self._span.send(ReadBlocks(number=number, files=[astuple(file) for file in files[:first]]))
        reading, is_read = Background(partial(read_blocks, files[first:])), False

        def poll() -> LlamaSessionCache | None:
            nonlocal is_read
            if self._worker() is not worker:
                raise PeerLost("llama.cpp has ended while it loaded a cached prefix; open the session again")
            try:
                is_read = is_read or self._span.send(PollBlocks(number=number)).fields["digests"] is not None
                own = reading.poll()
            except DsdError:
                with suppress(DsdError):
                    self._span.send(Free(number=number))
                raise
            return self._span.adopt(saved, number, own) if is_read and own is not None else None

        return poll
