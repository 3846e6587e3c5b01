"""The operations on a KV cache that depend on the kind of its layers, here for layers that attend to all tokens."""

from collections.abc import Iterator, Sequence
from typing import Protocol

from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.cache_copies import MAX_PIECE_TOKENS, swap_block_tokens
from dsd_engine.llama_cpp.ipc.requests import SwapOut
from dsd_engine.llama_cpp.kv_cache.archive import Archived, archived_cells
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy
from dsd_engine.llama_cpp.kv_cache.sequences import Planner, SequenceAllocator
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_SEQUENCES, Sizing
from dsd_engine.model.block_files import Bytes
from dsd_engine.model.interface import SessionKvCache, TreeRows
from dsd_engine.model.prefix_archive import BLOCK_TOKENS, SavedPrefix, block_ranges


class Pool(Protocol):
    """The part of `KvPool` that a manager may use."""

    resident: list[LlamaSessionCache]
    stored: list[LlamaSessionCache]

    @property
    def prefixes(self) -> list[LlamaSessionCache]: ...

    def occupancy(self) -> Occupancy: ...

    def drop(self, kv_cache: LlamaSessionCache) -> None: ...

    def finish_swap_in(self, kv_cache: SessionKvCache) -> None: ...


class FullAttentionManager:
    """Assigns the sessions' tokens to llama.cpp's sequences, and copies their cells. Any prefix of a session can be resumed.

    The managers of the other kinds of layers extend it, and fill in the methods that do nothing here.
    """

    cache_class = LlamaSessionCache
    sizing_class = Sizing
    archive_format = "LlamaSpan"
    """The name of the blocks' format. Prefixes on the disk carry it, so it must not change."""

    def __init__(self, context: LlamaContext) -> None:
        self._context = context
        self._file = context.file
        self.sequences: Planner = SequenceAllocator(INITIAL_SEQUENCES, saved_inputs=MAX_SAVED_INPUTS, window=0)
        self.block_tokens = 0
        """The tokens per block of a swapped-out prefix, which the first load sets."""

    def on_load(self) -> None:
        self.block_tokens = self.block_tokens or swap_block_tokens(self._context.window)

    def kv_bytes(self, tokens: int) -> int:
        """Return the bytes that a session of `tokens` tokens reserves."""
        return tokens * self._file.position_bytes

    def reservable_bytes(self, free: int) -> int:
        """Return how many `kv_bytes` sessions can reserve of a KV cache with `free` unused bytes."""
        return free

    def settle(self) -> None:
        """Apply the pending operations on sequences, after which their cells may be saved or restored."""
        self._context.run(self.sequences.settle(), {})

    # -- sessions ------------------------------------------------------------------------------------------------------

    def admit(self, kv_cache: LlamaSessionCache, rows: TreeRows, pool: Pool) -> None:
        """Allocate KV cache for a frame's rows. Raises OutOfCapacity or PeerLost."""

    def can_keep(self, kv_cache: SessionKvCache, length: int) -> bool:
        return True

    def require_start(self, source: SessionKvCache, length: int) -> None:
        """Raise OutOfCapacity unless a session can continue the first `length` tokens of `source`."""

    def start_from(self, source: LlamaSessionCache, session: LlamaSessionCache, length: int, pool: Pool) -> None:
        """Complete a session that has the cells of the first `length` tokens of `source`, which may be the session itself."""

    def forget(self, kv_cache: LlamaSessionCache) -> None:
        """Free what the manager holds for a closed KV cache."""

    # -- swapping ------------------------------------------------------------------------------------------------------

    def save_prefix(self, kv_cache: LlamaSessionCache, number: int) -> Iterator[int]:
        """Save a cached prefix under the id `number`. Yield 0 after each piece, and its host bytes after the last."""
        for start, stop in self._pieces(kv_cache.capacity):
            self.settle()
            request = SwapOut(number=number, sequence=kv_cache.last, start=start, length=stop, block_tokens=self.block_tokens)
            kv_cache.block_sizes = self._context.send(request).block_bytes
            yield sum(kv_cache.block_sizes) if stop == kv_cache.capacity else 0

    def restored_cells(self, source: LlamaSessionCache, kept: int) -> int:
        """Return the cells that restoring the first `kept` tokens of a prefix fills. Only whole blocks can be restored."""
        return min(source.capacity, -(-kept // self.block_tokens) * self.block_tokens)

    def open_stored(self, source: LlamaSessionCache, kept: int, tokens: int) -> tuple[SessionTree, list[tuple[int, int]]]:
        """Return the tree of a session that starts from a swapped-out prefix, and the positions that it lacks."""
        return self.sequences.open_prefix(tokens, kept), self._pieces(kept)

    def _pieces(self, length: int) -> list[tuple[int, int]]:
        return block_ranges(length, max(1, MAX_PIECE_TOKENS // self.block_tokens) * self.block_tokens)

    # -- the prefix cache on disk --------------------------------------------------------------------------------------

    def open_archive(self) -> None:
        """Use the disk's smaller blocks from now on."""
        self.block_tokens = swap_block_tokens(self._context.window, BLOCK_TOKENS)

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        """Describe the blocks of a path, or of all of a swapped-out prefix. Return None if they cannot be saved."""
        return archived_cells(self._file, kv_cache, line, self.block_tokens)

    def unused_sequence(self) -> int | None:
        """Return the sequence that `SaveBlocks` may use after `settle`, or None if the worker has its own."""
        return None

    def adopt(self, kv_cache: LlamaSessionCache, saved: SavedPrefix, parent_blocks: Sequence[Bytes]) -> None:
        """Complete a swapped-out prefix whose blocks the worker has read from the disk."""

    # -- new contexts --------------------------------------------------------------------------------------------------

    def allocate_empty(self, sizing: Sizing, pool: Pool) -> None:
        size = sizing.empty_size()
        self._context.resize(sizing, size, empty=True)
        self.sequences = SequenceAllocator(size.sequences, saved_inputs=MAX_SAVED_INPUTS, window=self._context.window)

    def resize(self, sizing: Sizing, size: CacheSize, pool: Pool) -> None:
        """Reallocate the KV cache, and move its contents through host memory."""
        self._context.resize(sizing, size, empty=False)
