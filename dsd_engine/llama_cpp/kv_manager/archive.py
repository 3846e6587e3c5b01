"""Writes cached prefixes to the disk and reads them back, as the blocks that `../kv_cache/archive.py` describes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import astuple
from functools import partial

from dsd_core.errors import DsdError, PeerLost
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.requests import HELD, Free, PollBlocks, ReadBlocks, SaveBlocks, WriteBlocks
from dsd_engine.llama_cpp.kv_cache.archive import PARENT_BLOCKS
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager
from dsd_engine.llama_cpp.kv_manager.pool import KvPool
from dsd_engine.model.block_files import Background, BlockFile, read_blocks, write_blocks
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.prefix_archive import Block, Poll, SavedPrefix


class LlamaArchive:
    """Implements `PrefixArchive`."""

    def __init__(self, context: LlamaContext, manager: FullAttentionManager, pool: KvPool) -> None:
        manager.open_archive()
        name, options = manager.archive_format, context.options
        blocks = (name, context.worker.build, options.kv_cache_type, context.is_deterministic, manager.block_tokens)
        rotation = "" if options.rotates_kv else " unrotated"
        self.layout = f"{blocks} {context.device} {context.file.entry}{rotation}"
        self._context = context
        self._manager = manager
        self._pool = pool

    def describe(self, kv_cache: SessionKvCache, line: Sequence[int]) -> SavedPrefix | None:
        archived = None if kv_cache.closed else self._manager.archived(require_open(kv_cache), line)
        return archived.saved if archived else None

    def write(self, kv_cache: SessionKvCache, line: Sequence[int], paths: Mapping[Block, str]) -> Poll[list[BlockFile]] | None:
        if kv_cache.closed:
            return None
        own, context, unused = require_open(kv_cache), self._context, None
        if own.stored is None:
            unused = self._manager.unused_sequence()
            self._pool.finish_swap_in(own)
            self._manager.settle()
        if (archived := self._manager.archived(own, line)) is None:
            return None
        held = {(block.kind, block.start, block.stop): index for index, block in enumerate(archived.saved.blocks)}
        wanted = [(held.get((block.kind, block.start, block.stop), -1), path) for block, path in paths.items()]
        if any(index < 0 for index, _ in wanted):
            return None
        first = len(archived.saved.blocks) - len(archived.parent_blocks)
        job, worker = context.new_number(), self._context.worker
        in_worker = [(index, path) for index, path in wanted if index < first]
        in_parent = [(path, archived.parent_blocks[index - first]) for index, path in wanted if index >= first]
        number = own.stored
        if number is None or any(part == HELD for part, *_ in archived.parts):
            number = job
            context.send(SaveBlocks(number=job, parts=[archived.parts[index] for index, _ in in_worker], unused=unused))
            in_worker = [(place, path) for place, (_, path) in enumerate(in_worker)]
        context.send(WriteBlocks(number=number, job=job, paths=in_worker))
        writing = Background(lambda: write_blocks((path, assemble()) for path, assemble in in_parent))

        def poll() -> list[BlockFile] | None:
            with self._freeing_on_error(job, worker):
                files, own_files = context.send(PollBlocks(number=job)).files, writing.poll()
            if files is None or own_files is None:
                return None
            context.send(Free(number=job))
            return [*(BlockFile(*file) for file in files), *own_files]

        return poll

    def move_to_host(self, kv_cache: SessionKvCache) -> bool:
        return kv_cache.closed or (own := require_open(kv_cache)).stored is not None or self._pool.swap_out(own)

    def read(self, saved: SavedPrefix, files: Sequence[BlockFile]) -> Poll[SessionKvCache]:
        number, worker = self._context.new_number(), self._context.worker
        first = len(files) - saved.fields.get(PARENT_BLOCKS, 0)
        self._context.send(ReadBlocks(number=number, files=[astuple(file) for file in files[:first]]))
        reading, is_read = Background(partial(read_blocks, files[first:])), False

        def poll() -> LlamaSessionCache | None:
            nonlocal is_read
            with self._freeing_on_error(number, worker):
                is_read = is_read or self._context.send(PollBlocks(number=number)).files is not None
                own = reading.poll()
            return self._pool.adopt(saved, number, own) if is_read and own is not None else None

        return poll

    @contextmanager
    def _freeing_on_error(self, number: int, worker: object) -> Iterator[None]:
        """Guard a poll of the job `number`, which only the worker that started it knows."""
        if self._context.worker is not worker:
            raise PeerLost("llama.cpp has ended while it saved or loaded a cached prefix", "open the session again")
        try:
            yield
        except DsdError:
            self._context.free_blocks(number)
            raise
