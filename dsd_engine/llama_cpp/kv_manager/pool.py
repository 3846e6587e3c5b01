"""The sessions and cached prefixes in a span's one KV cache, and their swaps to the worker's host memory.

session --keep--> resident prefix --resume, copy--> session        nothing is copied: cells are kept or shared
                        |                              ^
                     swap out --> stored prefix --> swap in        if its place is needed, a piece at a time
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.cache_copies import MAX_PIECE_TOKENS
from dsd_engine.llama_cpp.ipc.requests import SwapIn
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree, common_ancestor
from dsd_engine.llama_cpp.kv_cache.occupancy import Occupancy, SharedCells
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, require_open
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager
from dsd_engine.model.block_files import Bytes, fits_in_host_memory
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.prefix_archive import SavedPrefix
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS, PREFILL_COST, Allocation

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


def eviction_cost(prefix: SessionKvCache) -> int:
    """Return the cost of swapping a prefix out or dropping it, whichever is less, in tokens copied."""
    assert isinstance(prefix, LlamaSessionCache), "the KV cache belongs to this backend"
    return min(prefix.capacity, max(LONG_PREFIX_TOKENS, PREFILL_COST * (prefix.capacity - prefix.shared_tokens)))


def _is_cheaper_to_drop(prefix: SessionKvCache) -> bool:
    return eviction_cost(prefix) < prefix.capacity


class KvPool:
    """Knows what the KV cache holds. Its callers free capacity before they add to it."""

    def __init__(self, context: LlamaContext, manager: FullAttentionManager, on_room: Callable[[], None]) -> None:
        """`on_room` is called when a session has ended or a resident prefix is closed, so that the KV cache may shrink."""
        self._context = context
        self._file = context.file
        self._manager = manager
        self._on_room = on_room
        self._copies_share_cells = not context.file.family.is_recurrent  # A replay writes any of a hybrid's cells again.
        self.resident: list[LlamaSessionCache] = []
        """The sessions and cached prefixes that are resident in the KV cache. Prefixes are in the order of their last use."""
        self.stored: list[LlamaSessionCache] = []
        """The cached prefixes that are swapped out to the worker's host memory."""
        self.shared = SharedCells()
        self._swapping_out: dict[SessionKvCache, tuple[int, Iterator[int]]] = {}
        """The id in the worker and the remaining steps of each prefix that is partly saved."""
        self._swapping_in: dict[SessionKvCache, _SwapIn] = {}

    def keep(self, own: LlamaSessionCache, line: Sequence[int]) -> None:
        if own.is_kept:
            return
        if not line or not own.branches.has_cached(line):
            return own.close()
        self.finish_swap_in(own)
        self._context.sampling.release(own)
        self._manager.sequences.keep(own.branches, line)
        own.keep(len(line), self._manager.kv_bytes(len(line)))
        self.resident.remove(own)
        self.resident.append(own)
        self.unshare(own, len(line))
        short = [prefix for prefix in self.prefixes if eviction_cost(prefix) <= LONG_PREFIX_TOKENS]
        if len(short) > MAX_SHORT_PREFIXES:
            self.evict(short[0])
        self._on_room()

    def resume(self, own: LlamaSessionCache, kept: int, tokens: int) -> None:
        if own.stored is not None:
            self._swap_in(own, kept, tokens, replaces_source=True)
            return
        self._cancel_swap_out(own)
        self._manager.sequences.cut(own.branches, kept)
        own.is_kept = False
        own.resize(tokens, self._manager.kv_bytes(tokens))
        self.unshare(own, kept)

    def copy(self, source: LlamaSessionCache, line: Sequence[int], tokens: int) -> LlamaSessionCache:
        """Open a session of `tokens` tokens that starts with the prefix `line`. Resident KV cells are shared, not copied."""
        if source.closed or (source.stored is None and not source.branches.has_cached(line)):
            raise OutOfCapacity("part of the prefix has left the cache", "prefill it again")
        if source.stored is not None:
            return self._swap_in(source, len(line), tokens, replaces_source=False)
        copied = self.add(self._manager.sequences.copy_prefix(source.branches, line, tokens))
        if self._copies_share_cells and line:
            fork = reduce(common_ancestor, source.branches.tips.values())  # Any branch below it may be evicted.
            self.shared.add(copied, source, min(len(line), fork.position + 1))
            self._count_prefix_bytes()
        return copied

    def shared_bytes(self, kv_cache: SessionKvCache, tokens: int) -> int:
        """Return the bytes that a copy would share. Each sliding window counts by itself, since sessions slide apart."""
        shares = self._copies_share_cells and self.is_resident(kv_cache)
        return tokens * (self._file.position_bytes - self._file.window_position_bytes) if shares else 0

    def is_resident(self, kv_cache: SessionKvCache) -> bool:
        return isinstance(kv_cache, LlamaSessionCache) and kv_cache.stored is None and kv_cache not in self._swapping_in

    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        if not self.is_resident(kv_cache):
            return False
        can_swap = self._file.family.can_restore and fits_in_host_memory(self._manager.kv_bytes(kv_cache.capacity))
        return not can_swap or _is_cheaper_to_drop(kv_cache)

    def prefix_cells(self) -> int:
        prefixes = self.prefixes
        if not fits_in_host_memory(sum(self._manager.kv_bytes(prefix.capacity) for prefix in prefixes)):
            return 0
        return sum(prefix.capacity - prefix.shared_tokens for prefix in prefixes)

    def add(self, branches: SessionTree) -> LlamaSessionCache:
        kv_cache = self._manager.cache_class(branches, self._manager.kv_bytes(branches.capacity), self._release)
        self.resident.append(kv_cache)
        return kv_cache

    def _release(self, kv_cache: LlamaSessionCache) -> None:
        self._context.sampling.release(kv_cache)
        if kv_cache.stored is not None:
            self.stored.remove(kv_cache)
            self._release_head()
            self._free_stored(kv_cache.stored)
        else:
            self._leave_cache(kv_cache)
            self._release_head()
            self._cancel_swap_out(kv_cache)
            self._end_swap_in(kv_cache)
            self._on_room()
        self._manager.forget(kv_cache)

    def _release_head(self) -> None:
        """Call this after updating the lists of KV caches: if it finds the worker dead, they are emptied."""
        if self._context.head:
            self._context.head.release_unused()

    def _leave_cache(self, kv_cache: LlamaSessionCache) -> None:
        self.resident.remove(kv_cache)
        self._manager.sequences.close(kv_cache.branches)
        self.shared.remove(kv_cache)
        self._count_prefix_bytes()

    def lose_all(self) -> None:
        for kv_cache in (*self.resident, *self.stored):
            kv_cache.lose()
        self.resident, self.stored, self.shared = [], [], SharedCells()
        self._swapping_out, self._swapping_in = {}, {}

    # -- occupancy -----------------------------------------------------------------------------------------------------

    @property
    def prefixes(self) -> list[LlamaSessionCache]:
        """The resident cached prefixes, the least recently used first."""
        return [kv_cache for kv_cache in self.resident if kv_cache.is_kept]

    @property
    def has_sessions(self) -> bool:
        return not all(kv_cache.is_kept for kv_cache in self.resident)

    def occupancy(self, allocation: Allocation | None = None, without: Collection[SessionKvCache] = ()) -> Occupancy:
        """Return what the KV cache would hold after an allocation, if the prefixes in `without` had left."""
        gone = set(without)
        resident = [each for each in self.resident if each not in gone]
        others = [each for each in resident if not (allocation and allocation.replaces_source and each is allocation.source)]
        held: dict[SessionKvCache, int] = {each: each.capacity for each in others if not each.is_kept}
        capacities = [max(each.capacity, swap.cells if (swap := self._swapping_in.get(each)) else 0) for each in others]
        if allocation is not None:
            source, restored = allocation.source, 0
            if isinstance(source, LlamaSessionCache) and source not in resident:
                restored = 0 if source.closed else self._manager.restored_cells(source, allocation.kept)
            elif source is not None and self._copies_share_cells:
                held.setdefault(source, allocation.kept)
            capacities.append(max(allocation.tokens, restored))
        shared = sum(self.shared.covered([each for each in others if each.is_kept], held))
        truncated = sum(max(0, each.capacity - capacities[-1]) for each in set(resident).difference(others))
        prefixes = sum(each.is_kept for each in others)
        return Occupancy(capacities, shared, sum(each.nbytes for each in resident), truncated, prefixes)

    def unshare(self, kv_cache: LlamaSessionCache, length: int) -> None:
        """Note that a KV cache no longer shares the cells after its first `length` tokens."""
        self.shared.truncate(kv_cache, length)
        self._count_prefix_bytes()

    def _count_prefix_bytes(self) -> None:
        """Set the size of each resident prefix to what no session and no newer prefix holds."""
        prefixes = self.prefixes
        covered = self.shared.covered(prefixes, {each: each.capacity for each in self.resident if not each.is_kept})
        for prefix, tokens in zip(prefixes, covered, strict=True):
            prefix.shared_tokens = tokens
            prefix.nbytes = self._manager.kv_bytes(prefix.capacity) - self.shared_bytes(prefix, tokens)

    # -- swapping out --------------------------------------------------------------------------------------------------

    def evict(self, prefix: LlamaSessionCache) -> None:
        if not prefix.closed and not self.swap_out(prefix):
            self.drop(prefix)

    def drop(self, kv_cache: LlamaSessionCache) -> None:
        """Free a resident prefix or session. Unlike `close`, this never shrinks the KV cache, which is about to be filled."""
        self._context.sampling.release(kv_cache)
        kv_cache.lose()
        self._leave_cache(kv_cache)
        self._cancel_swap_out(kv_cache)
        self._end_swap_in(kv_cache)
        self._release_head()
        self._manager.forget(kv_cache)

    def swap_out(self, kv_cache: LlamaSessionCache) -> bool:
        """Swap a cached prefix out. Return False if host memory is short, or others hold nearly all of its cells."""
        while not self.swap_out_step(kv_cache):
            pass
        return kv_cache.stored is not None

    def swap_out_step(self, kv_cache: SessionKvCache) -> bool:
        if kv_cache not in self.prefixes:
            return True
        own = require_open(kv_cache)
        if own not in self._swapping_out:
            if _is_cheaper_to_drop(own) or not fits_in_host_memory(self._manager.kv_bytes(own.capacity)):
                return True
            number = self._context.new_number()
            self._swapping_out[own] = number, self._manager.save_prefix(own, number)
        elif not fits_in_host_memory(self._manager.kv_bytes(min(own.capacity, MAX_PIECE_TOKENS))):
            self._cancel_swap_out(own)  # Another program has taken the memory since.
            return True
        number, steps = self._swapping_out[own]
        if nbytes := next(steps):
            head_bytes = self._context.head.nbytes(own) if self._context.head else 0
            del self._swapping_out[own]
            self._leave_cache(own)
            self.stored.append(own)
            own.swap_out(number, nbytes + head_bytes)
            self._release_head()
        return nbytes > 0

    def _cancel_swap_out(self, kv_cache: LlamaSessionCache) -> None:
        if begun := self._swapping_out.pop(kv_cache, None):
            self._free_stored(begun[0])

    def _free_stored(self, number: int) -> None:
        """Free a prefix in the worker's host memory, or leave that to a session that is still restoring it."""
        for swap in self._swapping_in.values():
            if swap.number == number:
                swap.frees_source = True
                return
        self._context.free_blocks(number)

    # -- swapping in ---------------------------------------------------------------------------------------------------

    def _swap_in(self, source: LlamaSessionCache, kept: int, tokens: int, *, replaces_source: bool) -> LlamaSessionCache:
        """Open a session on the first `kept` tokens of a swapped-out prefix. Its cells follow in `swap_in_step`."""
        assert source.stored is not None, "the prefix is swapped out"
        number, cells = source.stored, self._manager.restored_cells(source, kept)
        branches, pieces = self._manager.open_stored(source, kept, tokens)
        if replaces_source:
            self.stored.remove(source)
            self.resident.append(source)
            source.resume(branches, self._manager.kv_bytes(tokens))
        session = source if replaces_source else self.add(branches)
        self._swapping_in[session] = _SwapIn(number, pieces, cells, frees_source=replaces_source)
        self.swap_in_step(session)
        return session

    def swap_in_step(self, kv_cache: SessionKvCache) -> bool:
        if (swap := self._swapping_in.get(kv_cache)) is None:
            return True
        if swap.pieces:
            (start, stop), tree = swap.pieces.pop(0), require_open(kv_cache).branches
            self._manager.settle()
            sequences = [*tree.tips, *([] if tree.guard is None else [tree.guard])]
            tokens = self._manager.block_tokens
            self._context.send(SwapIn(number=swap.number, sequences=sequences, start=start, length=stop, block_tokens=tokens))
        if not swap.pieces:
            self._end_swap_in(kv_cache)
        return not swap.pieces

    def finish_swap_in(self, kv_cache: SessionKvCache) -> None:
        while not self.swap_in_step(kv_cache):
            pass

    def finish_swaps_in(self) -> None:
        for kv_cache in list(self._swapping_in):
            self.finish_swap_in(kv_cache)

    def _end_swap_in(self, kv_cache: SessionKvCache) -> None:
        if (swap := self._swapping_in.pop(kv_cache, None)) and swap.frees_source:
            self._free_stored(swap.number)

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache:
        """Return a swapped-out prefix for the blocks that the worker has read under the id `number`."""
        nbytes = sum(block.nbytes for block in saved.blocks)
        kv_cache = self._manager.cache_class(SessionTree(saved.length), nbytes, self._release)
        kv_cache.is_kept, kv_cache.stored = True, number
        kv_cache.block_sizes = [block.nbytes for block in saved.blocks[: len(saved.blocks) - len(parent_blocks)]]
        self.stored.append(kv_cache)
        self._manager.adopt(kv_cache, saved, parent_blocks)
        return kv_cache
