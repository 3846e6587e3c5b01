"""The sessions and cached prefixes in a span's one KV cache, and their swaps to the worker's host memory.

session --keep--> resident prefix --resume, copy--> session        nothing is copied: cells are kept or shared
                        |                              ^
                     swap out --> stored prefix --> swap in        if its place is needed, a piece at a time
"""

from abc import abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from itertools import count

from dsd_core.errors import DsdError, OutOfCapacity
from dsd_engine.llama_cpp.heads.head import LlamaHead
from dsd_engine.llama_cpp.ipc.cache_copies import MAX_PIECE_TOKENS
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.requests import Free, Request, SwapIn, SwapOut
from dsd_engine.llama_cpp.kv_cache.archive import Archived, archived_cells
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree, common_ancestor
from dsd_engine.llama_cpp.kv_cache.occupancy import Occupancy, SharedCells
from dsd_engine.llama_cpp.kv_cache.sequences import Pass, Planner
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.llama_cpp.passes.sampling import BatchSampling
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.model.block_files import Bytes, fits_in_host_memory
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.prefix_archive import SavedPrefix, block_ranges
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS, PREFILL_COST, Allocation, SwappingSpan
from dsd_engine.weights.gguf.span_file import SpanFile

MAX_SHORT_PREFIXES = 16
"""The most resident prefixes that are cheap to evict. A burst leaves capacity for far more, but every pass pays for them."""


@dataclass(slots=True)
class _SwapIn:
    """The pieces of the stored prefix `number` that a new session still lacks."""

    number: int
    pieces: list[tuple[int, int]]
    cells: int
    """The cells that it fills before its last block is truncated."""
    frees_source: bool


class SharedCacheSpan(SwappingSpan):
    """The part of `LlamaSpan` that knows what its KV cache holds."""

    _cache_class = LlamaSessionCache
    _copies_share_cells = True
    _sequences: Planner
    _sampling: BatchSampling
    _block_tokens: int
    _has_kv_rows = False
    _options: MemoryOptions
    draft_head: LlamaHead | None

    def __init__(self, file: SpanFile) -> None:
        self._file = file
        self._numbers = count()
        self._kv_caches: list[LlamaSessionCache] = []
        """The sessions and cached prefixes that are resident in the KV cache. Prefixes are in the order of their last use."""
        self._stored: list[LlamaSessionCache] = []
        """The cached prefixes that are swapped out to the worker's host memory."""
        self._shared = SharedCells()
        self._swapping_out: dict[SessionKvCache, tuple[int, Iterator[int]]] = {}
        """The id in the worker and the remaining steps of each prefix that is partly saved."""
        self._swapping_in: dict[SessionKvCache, _SwapIn] = {}

    @abstractmethod
    def kv_bytes(self, tokens: int) -> int: ...

    @abstractmethod
    def send(self, request: Request) -> Message: ...

    @abstractmethod
    def _run(self, planned: Pass, frames: Mapping[SessionTree, SessionFrame]) -> None: ...

    @abstractmethod
    def _ensure_capacity(self, allocation: Allocation) -> None: ...

    @abstractmethod
    def _shrink(self) -> None: ...

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Raise a session's capacity to `tokens` tokens.

        Like `keep`, `resume` and `copy`, raises PeerLost if llama.cpp exits, or if the session had to be dropped.
        """
        own = require_open(kv_cache)
        self._ensure_capacity(Allocation(tokens, own, own.capacity, replaces_source=True))
        require_open(own).resize(tokens, self.kv_bytes(tokens))

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Retain the path `line` as a cached prefix, or release the session's KV cache if part of the path was evicted."""
        own = require_open(kv_cache)
        if own.is_kept:
            return
        if not line or not own.branches.has_cached(line):
            return own.close()
        self._finish_swap_in(own)
        self._sampling.release(own)
        self._sequences.keep(own.branches, line)
        own.keep(len(line), self.kv_bytes(len(line)))
        self._kv_caches.remove(own)
        self._kv_caches.append(own)
        self._unshare(own, len(line))
        short = [prefix for prefix in self._prefixes if self._eviction_cost(prefix) <= LONG_PREFIX_TOKENS]
        if len(short) > MAX_SHORT_PREFIXES:
            self._evict(short[0])
        self._shrink()

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        own = require_open(kv_cache)
        self._finish_swap_in(own)
        self._ensure_capacity(Allocation(tokens, own, kept, replaces_source=True))
        if require_open(own).stored is not None:
            self._swap_in(own, kept, tokens, replaces_source=True)
            return
        self._cancel_swap_out(own)
        self._sequences.cut(own.branches, kept)
        own.is_kept = False
        own.resize(tokens, self.kv_bytes(tokens))
        self._unshare(own, kept)

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> SessionKvCache:
        """Open a session of `tokens` tokens that starts with the prefix `line`. Resident KV cells are shared, not copied."""
        source = require_open(kv_cache)
        self._finish_swap_in(source)
        self._ensure_capacity(Allocation(tokens, source, len(line)))
        if source.closed or (source.stored is None and not source.branches.has_cached(line)):
            raise OutOfCapacity("part of the prefix has left the cache", "prefill it again")
        if source.stored is not None:
            return self._swap_in(source, len(line), tokens, replaces_source=False)
        copied = self._add(self._sequences.copy_prefix(source.branches, line, tokens))
        if self._copies_share_cells and line:
            fork = reduce(common_ancestor, source.branches.tips.values())  # Any branch below it may be evicted.
            self._shared.add(copied, source, min(len(line), fork.position + 1))
            self._count_prefix_bytes()
        return copied

    def shared_bytes(self, kv_cache: SessionKvCache, tokens: int) -> int:
        """Return the bytes that a copy would share. Each sliding window counts by itself, since sessions slide apart."""
        shares = self._copies_share_cells and self.is_resident(kv_cache)
        return shares * tokens * (self._file.position_bytes - self._file.window_position_bytes)

    def is_resident(self, kv_cache: SessionKvCache) -> bool:
        return isinstance(kv_cache, LlamaSessionCache) and kv_cache.stored is None and kv_cache not in self._swapping_in

    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        if not self.is_resident(kv_cache):
            return False
        can_swap = self._file.family.can_restore and fits_in_host_memory(self.kv_bytes(kv_cache.capacity))
        return not can_swap or self._is_cheaper_to_drop(kv_cache)

    def slowing_prefixes(self) -> list[LlamaSessionCache]:
        # CUDA converts a quantised KV cache to f16 up to the highest cell in use, before kv_rows picks a sequence's cells.
        skips_idle_cells = self._has_kv_rows and self._options.kv_cache_type == "f16"
        return self._prefixes if self._file.family.can_restore and not skips_idle_cells else []

    def prefix_cells(self) -> int:
        prefixes = self._prefixes
        if not fits_in_host_memory(sum(self.kv_bytes(prefix.capacity) for prefix in prefixes)):
            return 0
        return sum(prefix.capacity - prefix.shared_tokens for prefix in prefixes)

    def _add(self, branches: SessionTree) -> LlamaSessionCache:
        kv_cache = self._cache_class(branches, self.kv_bytes(branches.capacity), self._release)
        self._kv_caches.append(kv_cache)
        return kv_cache

    def _release(self, kv_cache: LlamaSessionCache) -> None:
        self._sampling.release(kv_cache)
        if kv_cache.stored is not None:
            self._stored.remove(kv_cache)
            self._release_head()
            return self._free_stored(kv_cache.stored)
        self._leave_cache(kv_cache)
        self._release_head()
        self._cancel_swap_out(kv_cache)
        self._end_swap_in(kv_cache)
        self._shrink()

    def _release_head(self) -> None:
        """Call this after updating the lists of KV caches: if it finds the worker dead, they are emptied."""
        if self.draft_head:
            self.draft_head.release_unused()

    def _leave_cache(self, kv_cache: LlamaSessionCache) -> None:
        self._kv_caches.remove(kv_cache)
        self._sequences.close(kv_cache.branches)
        self._shared.remove(kv_cache)
        self._count_prefix_bytes()

    def _invalidate_all(self) -> None:
        for kv_cache in (*self._kv_caches, *self._stored):
            kv_cache.lose()
        self._kv_caches, self._stored, self._shared = [], [], SharedCells()
        self._swapping_out, self._swapping_in = {}, {}

    # -- occupancy -----------------------------------------------------------------------------------------------------

    @property
    def _prefixes(self) -> list[LlamaSessionCache]:
        """The resident cached prefixes, the least recently used first."""
        return [kv_cache for kv_cache in self._kv_caches if kv_cache.is_kept]

    def _occupancy(self, allocation: Allocation | None = None, without: Collection[SessionKvCache] = ()) -> Occupancy:
        """Return what the KV cache would hold after an allocation, if the prefixes in `without` had left."""
        gone = set(without)
        resident = [each for each in self._kv_caches if each not in gone]
        others = [each for each in resident if not (allocation and allocation.replaces_source and each is allocation.source)]
        held: dict[SessionKvCache, int] = {each: each.capacity for each in others if not each.is_kept}
        capacities = [max(each.capacity, swap.cells if (swap := self._swapping_in.get(each)) else 0) for each in others]
        if allocation is not None:
            source, restored = allocation.source, 0
            if isinstance(source, LlamaSessionCache) and source not in resident:
                restored = 0 if source.closed else self._restored_cells(source, allocation.kept)
            elif source is not None and self._copies_share_cells:
                held.setdefault(source, allocation.kept)
            capacities.append(max(allocation.tokens, restored))
        shared = sum(self._shared.covered([each for each in others if each.is_kept], held))
        truncated = sum(max(0, each.capacity - capacities[-1]) for each in set(resident).difference(others))
        prefixes = sum(each.is_kept for each in others)
        return Occupancy(capacities, shared, sum(each.nbytes for each in resident), truncated, prefixes)

    def _unshare(self, kv_cache: LlamaSessionCache, length: int) -> None:
        """Note that a KV cache no longer shares the cells after its first `length` tokens."""
        self._shared.truncate(kv_cache, length)
        self._count_prefix_bytes()

    def _count_prefix_bytes(self) -> None:
        """Set the size of each resident prefix to what no session and no newer prefix holds."""
        prefixes = self._prefixes
        covered = self._shared.covered(prefixes, {each: each.capacity for each in self._kv_caches if not each.is_kept})
        for prefix, tokens in zip(prefixes, covered, strict=True):
            prefix.shared_tokens, prefix.nbytes = tokens, self.kv_bytes(prefix.capacity) - self.shared_bytes(prefix, tokens)

    # -- swapping out --------------------------------------------------------------------------------------------------

    def _eviction_cost(self, prefix: SessionKvCache) -> int:
        """Return the cost of swapping a prefix out or dropping it, whichever is less, in tokens copied."""
        assert isinstance(prefix, LlamaSessionCache), "the KV cache belongs to this backend"
        return min(prefix.capacity, max(LONG_PREFIX_TOKENS, PREFILL_COST * (prefix.capacity - prefix.shared_tokens)))

    def _is_cheaper_to_drop(self, prefix: SessionKvCache) -> bool:
        return self._eviction_cost(prefix) < prefix.capacity

    def _evict(self, prefix: LlamaSessionCache) -> None:
        if not prefix.closed and not self.swap_out(prefix):
            self._drop(prefix)

    def _drop(self, kv_cache: LlamaSessionCache) -> None:
        """Free a resident prefix or session. Unlike `close`, this never shrinks the KV cache, which is about to be filled."""
        self._sampling.release(kv_cache)
        kv_cache.lose()
        self._leave_cache(kv_cache)
        self._cancel_swap_out(kv_cache)
        self._end_swap_in(kv_cache)
        self._release_head()

    def swap_out(self, kv_cache: LlamaSessionCache) -> bool:
        """Swap a cached prefix out. Return False if host memory is short, or others hold nearly all of its cells."""
        while not self.swap_out_step(kv_cache):
            pass
        return kv_cache.stored is not None

    def swap_out_step(self, kv_cache: SessionKvCache) -> bool:
        if kv_cache not in self._prefixes:
            return True
        own = require_open(kv_cache)
        if own not in self._swapping_out:
            if self._is_cheaper_to_drop(own) or not fits_in_host_memory(self.kv_bytes(own.capacity)):
                return True
            number = self.new_number()
            self._swapping_out[own] = number, self._save_prefix(own, number)
        elif not fits_in_host_memory(self.kv_bytes(min(own.capacity, MAX_PIECE_TOKENS))):  # Another program has taken it since.
            self._cancel_swap_out(own)
            return True
        number, steps = self._swapping_out[own]
        if nbytes := next(steps):
            head_bytes = self.draft_head.nbytes(own) if self.draft_head else 0
            del self._swapping_out[own]
            self._leave_cache(own)
            self._stored.append(own)
            own.swap_out(number, nbytes + head_bytes)
            self._release_head()
        return nbytes > 0

    def _save_prefix(self, kv_cache: LlamaSessionCache, number: int) -> Iterator[int]:
        """Save a cached prefix under the id `number`. Yield 0 after each piece, and its host bytes after the last."""
        for start, stop in self._pieces(kv_cache.capacity):
            self._run(self._sequences.settle(), {})
            request = SwapOut(number=number, sequence=kv_cache.last, start=start, length=stop, block_tokens=self._block_tokens)
            kv_cache.block_sizes = self.send(request).fields["sizes"]
            yield sum(kv_cache.block_sizes) if stop == kv_cache.capacity else 0

    def _pieces(self, length: int) -> list[tuple[int, int]]:
        return block_ranges(length, max(1, MAX_PIECE_TOKENS // self._block_tokens) * self._block_tokens)

    def _cancel_swap_out(self, kv_cache: LlamaSessionCache) -> None:
        if begun := self._swapping_out.pop(kv_cache, None):
            self._free_stored(begun[0])

    def _free_stored(self, number: int) -> None:
        """Free a prefix in the worker's host memory, or leave that to a session that is still restoring it."""
        for swap in self._swapping_in.values():
            if swap.number == number:
                swap.frees_source = True
                return
        with suppress(DsdError):  # a dead worker has freed it too
            self.send(Free(number=number))

    # -- swapping in ---------------------------------------------------------------------------------------------------

    def _restored_cells(self, source: LlamaSessionCache, kept: int) -> int:
        """Return the cells that restoring the first `kept` tokens of a prefix fills. Only whole blocks can be restored."""
        return min(source.capacity, -(-kept // self._block_tokens) * self._block_tokens)

    def _swap_in(self, source: LlamaSessionCache, kept: int, tokens: int, *, replaces_source: bool) -> LlamaSessionCache:
        """Open a session on the first `kept` tokens of a swapped-out prefix. Its cells follow in `swap_in_step`."""
        assert source.stored is not None, "the prefix is swapped out"
        number, cells = source.stored, self._restored_cells(source, kept)
        branches, pieces = self._open_stored(source, kept, tokens)
        if replaces_source:
            self._stored.remove(source)
            self._kv_caches.append(source)
            source.resume(branches, self.kv_bytes(tokens))
        session = source if replaces_source else self._add(branches)
        self._swapping_in[session] = _SwapIn(number, pieces, cells, frees_source=replaces_source)
        self.swap_in_step(session)
        return session

    def _open_stored(self, source: LlamaSessionCache, kept: int, tokens: int) -> tuple[SessionTree, list[tuple[int, int]]]:
        """Return the tree of a session that starts from a swapped-out prefix, and the positions that it lacks."""
        return self._sequences.open_prefix(tokens, kept), self._pieces(kept)

    def swap_in_step(self, kv_cache: SessionKvCache) -> bool:
        if (swap := self._swapping_in.get(kv_cache)) is None:
            return True
        if swap.pieces:
            (start, stop), tree = swap.pieces.pop(0), require_open(kv_cache).branches
            self._run(self._sequences.settle(), {})
            sequences = [*tree.tips, *([] if tree.guard is None else [tree.guard])]
            self.send(
                SwapIn(number=swap.number, sequences=sequences, start=start, length=stop, block_tokens=self._block_tokens)
            )
        if not swap.pieces:
            self._end_swap_in(kv_cache)
        return not swap.pieces

    def _finish_swap_in(self, kv_cache: SessionKvCache) -> None:
        while not self.swap_in_step(kv_cache):
            pass

    def _end_swap_in(self, kv_cache: SessionKvCache) -> None:
        if (swap := self._swapping_in.pop(kv_cache, None)) and swap.frees_source:
            self._free_stored(swap.number)

    # -- the prefix cache on disk --------------------------------------------------------------------------------------

    def new_number(self) -> int:
        """Return an unused id for a prefix in the worker's host memory."""
        return next(self._numbers)

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        """Describe the blocks of a path, or of all of a swapped-out prefix. Return None if they cannot be saved."""
        return archived_cells(self._file, kv_cache, line, self._block_tokens)

    def settle_for_copy(self, kv_cache: LlamaSessionCache) -> int | None:
        """Bring the worker's sequences up to date, and return the unused one that `SaveBlocks` may need."""
        self._finish_swap_in(kv_cache)
        self._run(self._sequences.settle(), {})
        return None

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache:
        """Return a swapped-out prefix for the blocks that the worker has read under the id `number`."""
        kv_cache = self._cache_class(SessionTree(saved.length), sum(block.nbytes for block in saved.blocks), self._release)
        kv_cache.is_kept, kv_cache.stored = True, number
        kv_cache.block_sizes = [block.nbytes for block in saved.blocks[: len(saved.blocks) - len(parent_blocks)]]
        self._stored.append(kv_cache)
        return kv_cache
