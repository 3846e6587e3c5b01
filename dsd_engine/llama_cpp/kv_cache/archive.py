"""The llama.cpp backend's cached prefixes as blocks on disk.

A swapped-out prefix already lies in the worker's host memory as blocks. Of a resident one, only the blocks to be written are
copied there. The worker writes and reads them itself. What the parent holds of a prefix, such as a recurrent span's inputs,
follows as further blocks.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from functools import partial
from typing import Any, Protocol

from numpy.typing import NDArray

from dsd_core.errors import DsdError, PeerLost
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.requests import (
    CELLS,
    HELD,
    STATE,
    Free,
    PollBlocks,
    ReadBlocks,
    Request,
    SaveBlocks,
    WriteBlocks,
)
from dsd_engine.llama_cpp.kv_cache.branches import sequence_through
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.model.block_files import Background, BlockFile, Bytes, read_blocks, write_blocks
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.prefix_archive import Block, Poll, SavedPrefix, block_ranges
from dsd_engine.weights.gguf.span_file import SpanFile

PARENT_BLOCKS = "parent_blocks"
"""The field of a saved prefix that counts the parent's blocks, which are its last ones."""

CELL_METADATA_BYTES, LAYER_METADATA_BYTES = 32, 64
"""Upper bounds on what llama.cpp serialises besides the values of a cell and of a layer."""


@dataclass(frozen=True, slots=True)
class Archived:
    """A prefix as blocks."""

    saved: SavedPrefix
    parent_blocks: Sequence[Callable[[], NDArray[Any]]] = ()
    """Functions that assemble the parent's blocks. They run on the thread that writes."""
    parts: Sequence[tuple[str, int, int, int]] = ()
    """Where the worker finds each block, as in `SaveBlocks`. A swapped-out prefix needs them only if it has further blocks."""


def estimated_bytes(file: SpanFile, part: str, tokens: int) -> int:
    """Return the size of a block that is still to be serialised."""
    cell_bytes = 0 if part == STATE else tokens * (file.position_bytes + CELL_METADATA_BYTES)
    layers = len(file.layers) + file.repeated_layers
    return cell_bytes + (0 if part == CELLS else file.state_bytes) + LAYER_METADATA_BYTES * layers


def archived_cells(file: SpanFile, kv_cache: LlamaSessionCache, line: Sequence[int], block_tokens: int) -> Archived | None:
    """Describe a path of a span without recurrent layers, or all of a swapped-out prefix. Return None if part of it is gone."""
    if kv_cache.stored is not None:
        sized = zip(block_ranges(kv_cache.capacity, block_tokens), kv_cache.block_sizes, strict=True)
        return Archived(SavedPrefix(kv_cache.capacity, tuple(Block("kv", *ends, nbytes) for ends, nbytes in sized)))
    if not kv_cache.branches.has_cached(line):
        return None
    ranges, sequence = block_ranges(len(line), block_tokens), sequence_through(kv_cache.branches.tokens[line[-1]])
    blocks = tuple(Block("kv", start, stop, estimated_bytes(file, CELLS, stop - start)) for start, stop in ranges)
    return Archived(SavedPrefix(len(line), blocks), parts=[(CELLS, sequence, *ends) for ends in ranges])


class ArchivingSpan(Protocol):
    """What the archive needs of a span."""

    def send(self, request: Request) -> Message: ...

    def new_number(self) -> int: ...

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None: ...

    def settle_for_copy(self, kv_cache: LlamaSessionCache) -> int | None: ...

    def swap_out(self, kv_cache: LlamaSessionCache) -> bool: ...

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache: ...


class LlamaArchive:
    """Implements `PrefixArchive`. `worker` returns the span's current worker, which a crash replaces."""

    def __init__(self, span: ArchivingSpan, layout: str, worker: Callable[[], object]) -> None:
        self.layout = layout
        self._span = span
        self._worker = worker

    def describe(self, kv_cache: SessionKvCache, line: Sequence[int]) -> SavedPrefix | None:
        archived = None if kv_cache.closed else self._span.archived(require_open(kv_cache), line)
        return archived.saved if archived else None

    def write(self, kv_cache: SessionKvCache, line: Sequence[int], paths: Mapping[Block, str]) -> Poll[list[BlockFile]] | None:
        if kv_cache.closed:
            return None
        own, span = require_open(kv_cache), self._span
        unused = span.settle_for_copy(own) if own.stored is None else None
        if (archived := span.archived(own, line)) is None:
            return None
        held = {(block.kind, block.start, block.stop): index for index, block in enumerate(archived.saved.blocks)}
        wanted = [(held.get((block.kind, block.start, block.stop), -1), path) for block, path in paths.items()]
        if any(index < 0 for index, _ in wanted):
            return None
        first = len(archived.saved.blocks) - len(archived.parent_blocks)
        job, worker = span.new_number(), self._worker()
        in_worker = [(index, path) for index, path in wanted if index < first]
        in_parent = [(path, archived.parent_blocks[index - first]) for index, path in wanted if index >= first]
        number = own.stored
        if number is None or any(part == HELD for part, *_ in archived.parts):
            number = job
            span.send(SaveBlocks(number=job, parts=[archived.parts[index] for index, _ in in_worker], unused=unused))
            in_worker = [(place, path) for place, (_, path) in enumerate(in_worker)]
        span.send(WriteBlocks(number=number, job=job, paths=in_worker))
        writing = Background(lambda: write_blocks((path, assemble()) for path, assemble in in_parent))

        def poll() -> list[BlockFile] | None:
            with self._freeing_on_error(job, worker):
                files, own_files = span.send(PollBlocks(number=job)).fields["files"], writing.poll()
            if files is None or own_files is None:
                return None
            span.send(Free(number=job))
            return [*(BlockFile(*file) for file in files), *own_files]

        return poll

    def move_to_host(self, kv_cache: SessionKvCache) -> bool:
        return kv_cache.closed or (own := require_open(kv_cache)).stored is not None or self._span.swap_out(own)

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        number, worker, first = self._span.new_number(), self._worker(), len(files) - saved.fields.get(PARENT_BLOCKS, 0)
        self._span.send(ReadBlocks(number=number, files=[astuple(file) for file in files[:first]]))
        reading, is_read = Background(partial(read_blocks, files[first:])), False

        def poll() -> LlamaSessionCache | None:
            nonlocal is_read
            with self._freeing_on_error(number, worker):
                is_read = is_read or self._span.send(PollBlocks(number=number)).fields["files"] is not None
                own = reading.poll()
            return self._span.adopt(saved, number, own) if is_read and own is not None else None

        return poll

    @contextmanager
    def _freeing_on_error(self, number: int, worker: object) -> Iterator[None]:
        """Guard a poll of the job `number`, which only the worker that started it knows."""
        if self._worker() is not worker:
            raise PeerLost("llama.cpp has ended while it saved or loaded a cached prefix", "open the session again")
        try:
            yield
        except DsdError:
            with suppress(DsdError):
                self._span.send(Free(number=number))
            raise
