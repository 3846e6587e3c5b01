"""A span whose sliding-window layers keep only a session's latest tokens.

    global layers    0 ................................................. tip
    sliding layers              floor | window | MAX_ROLLBACK_TOKENS ... tip

Invariants:
1. The sliding layers hold all of a session's tokens from its floor on, and at most `max_window_tokens` of them.
2. The floor lies at least a window before the tree's first fork, so every branch can be continued or recomputed.
3. A row or a cached prefix whose window reaches below the floor is refused. The client then prefills again.
4. Except at the end of a prompt, where a next turn without the reasoning diverges, and at the end of the system prompt, where
   another chat does: those windows are saved before they are evicted.

llama.cpp sizes the sliding layers' cache as `n_seq_max` windows, and computes rows only in sequences below `n_seq_max`. So the
number of branches follows the windows needed. Sequence 0 is the worker's scratch. Guards compute nothing, and take high ids.

`--swa-full` keeps every token instead. So do `--deterministic`, Llama 4, AFMoE, EXAONE 4, hybrids and unlisted architectures.
"""

from collections.abc import Sequence
from dataclasses import replace
from heapq import heappop
from itertools import pairwise

from dsd_core.errors import OutOfCapacity, PeerLost, UnsupportedModel
from dsd_core.planning.memory.layout import TILE_ROWS
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.llama_cpp.ipc.requests import HELD, Free, RestoreWindow, SaveBlocks, SaveWindow, Slide, SwapIn, SwapOut
from dsd_engine.llama_cpp.kv_cache.archive import Archived
from dsd_engine.llama_cpp.kv_cache.branches import BranchToken, SessionTree, sequence_through, tail_of
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy
from dsd_engine.llama_cpp.kv_cache.sequences import SequenceAllocator
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache
from dsd_engine.llama_cpp.kv_cache.window_cache import WindowCheckpoint, WindowedCache, windowed
from dsd_engine.llama_cpp.span import INITIAL_SEQUENCES, MAX_RESIDENT_WITH_STATE, LlamaSpan, first_position
from dsd_engine.model.block_files import Bytes, fits_in_host_memory
from dsd_engine.model.interface import SessionKvCache, TreeRows
from dsd_engine.model.prefix_archive import CHECKPOINT_LENGTHS, Block, SavedPrefix
from dsd_engine.model.replay import CheckpointingSpan

MAX_ROLLBACK_TOKENS = 4096
"""The fewest tokens kept besides the window: for drafts in flight, and for a next turn that edits or drops this one's end."""
EVICTION_TOKENS = 256
"""Tokens evicted ahead of need, since each eviction scans the KV cache."""
CHECKPOINT_BEFORE, CHECKPOINT_AFTER = BLOCK + 16, 16
"""How far from a prompt's end a next turn may diverge: within the answer's header, or at the start of a hashed block."""
MIN_WINDOWS = 5
"""The fewest windows of a long session, which then has four sequences for its branches."""
BRANCH_SEQUENCES = MIN_WINDOWS - 3
"""Those that it has for further branches beside one cached prefix. More prefixes never take them."""
MAX_WINDOWS = 256
"""llama.cpp's limit on `n_seq_max`. If more windows are needed, the sliding layers get as many cells as the global ones."""
FIRST_GUARD = MAX_WINDOWS // 2
"""The lowest id of a guard sequence."""
WINDOW_BLOCK = "window"
"""The kind of a checkpoint's blocks."""


def max_window_tokens(window: int) -> int:
    """Return the most tokens that one session holds in a layer with a sliding window of `window` tokens."""
    return max(window + MAX_ROLLBACK_TOKENS, MIN_WINDOWS * window)


class WindowAllocator(SequenceAllocator):
    """An allocator whose branches take the sequences 1 to `usable` - 1. `count` is the number that the span would like."""

    def __init__(self, count: int, *, remembered: int, window: int) -> None:
        super().__init__(count, remembered=remembered, window=window)
        self.usable = 0
        self._free_guards = list(range(FIRST_GUARD, MAX_WINDOWS))

    def grow(self, count: int) -> None:
        self.count = count

    @property
    def share(self) -> int:
        return (self.usable - 1) // max(1, len(self._sessions))

    def evict_older_branches(self) -> None:
        """Leave each session one sequence, that of its latest leaf. Other tokens are recomputed if they get children."""
        for tree in self._sessions:
            older = sorted(tree.tips.values(), key=lambda tip: tip.number)[:-1]
            for tip in older:
                for token in tail_of(tip, tree.base):
                    token.cached = False
                    tree.changed(token.position)
                assert tip.sequence is not None, "a sequence ends at every cached leaf"
                del tree.tips[tip.sequence]
                tip.sequence = None
            tree.parked.clear()

    def renumber(self, usable: int) -> None:
        """Assign the sequences of a new, empty context with `usable` of them. No session may have more than one."""
        self.usable = min(usable, FIRST_GUARD)
        self._free, self._due = list(range(1, self.usable)), []
        for tree in self._sessions:
            if tree.tips:
                _, tip = tree.tips.popitem()
                tree.end(heappop(self._free), tip)


class WindowedSpan(LlamaSpan, CheckpointingSpan):
    """A span that evicts old tokens from its sliding-window layers. Implements `Span`."""

    rewind_tokens = MAX_ROLLBACK_TOKENS - EVICTION_TOKENS
    _sequences: WindowAllocator
    _cache_class = WindowedCache
    _max_resident = MAX_RESIDENT_WITH_STATE
    _resize_keeps_sharing = False

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) - max(0, tokens - self._max_tokens) * self._file.window_position_bytes

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        if not windowed(kv_cache).has_window(len(line)):
            return kv_cache.close()
        super().keep(kv_cache, line)

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        own = self._require_window(kv_cache, kept)
        super().resume(own, kept, tokens)
        self._start_from(own, own, kept)

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> SessionKvCache:
        source = self._require_window(kv_cache, len(line))
        copied = windowed(super().copy(source, line, tokens))
        self._start_from(source, copied, len(line))
        if (checkpoint := source.system_checkpoint) and checkpoint.stop <= len(line):
            self._share_checkpoint(copied, source.boundaries[0], checkpoint.blocks, checkpoint.number)
        return copied

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache:
        kv_cache = windowed(super().adopt(saved, number, parent_blocks))
        kv_cache.window, kv_cache.floor = self._window, saved.fields["floor"]
        if window := tuple(block for block in saved.blocks if block.kind == WINDOW_BLOCK):
            kv_cache.block_sizes = kv_cache.block_sizes[: -len(window)]
            self._share_checkpoint(kv_cache, saved.fields["boundary"], window, number, first=len(kv_cache.block_sizes))
        return kv_cache

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        """Tell blocks apart by how many of their tokens the sliding layers lack."""
        archived, floor = super().archived(kv_cache, line), windowed(kv_cache).floor
        if archived is None or not windowed(kv_cache).has_window(archived.saved.length):
            return None
        saved = archived.saved
        blocks = tuple(replace(each, kind=f"kv from {min(max(floor, each.start), each.stop)}") for each in saved.blocks)
        saved = replace(saved, blocks=blocks, min_length=floor + self._window if floor else 1, fields={"floor": floor})
        return self._with_system_checkpoint(replace(archived, saved=saved), windowed(kv_cache))

    def _with_system_checkpoint(self, archived: Archived, own: WindowedCache) -> Archived:
        saved, checkpoint = archived.saved, own.system_checkpoint
        if checkpoint is None or checkpoint.start >= own.floor or checkpoint.stop > saved.length:
            return archived
        parts = archived.parts if own.stored is None else _held_parts(own.stored, len(saved.blocks))
        lengths = checkpoint.start + self._window if checkpoint.start else 1, checkpoint.stop
        fields = {**saved.fields, "boundary": own.boundaries[0], CHECKPOINT_LENGTHS: lengths}
        saved = replace(saved, blocks=saved.blocks + checkpoint.blocks, fields=fields)
        return replace(archived, saved=saved, parts=[*parts, *_held_parts(checkpoint.number, len(checkpoint.blocks))])

    def _load(self) -> None:
        super()._load()
        if self._window != self._file.window:
            raise UnsupportedModel(f"llama.cpp uses a window of {self._window} tokens, not the file's", "add --swa-full")
        self._max_tokens = max_window_tokens(self._window)

    # -- eviction ------------------------------------------------------------------------------------------------------

    def _admit(self, kv_cache: LlamaSessionCache, rows: TreeRows) -> None:
        """Validate new rows, and evict old tokens from the sliding layers until they fit."""
        super()._admit(kv_cache, rows)
        own, tree = windowed(kv_cache), kv_cache.branches
        if len(tree.tokens) == 1:
            own.window, own.floor = self._window, 0
        first = first_position(tree, rows)
        if not own.has_window(first):
            raise PeerLost(f"the sliding window before token {first} has left the KV cache", "open the session again")
        if own.is_prefilling:
            del own.prompt_ends[1 if own.is_tool_step else 0 :]
            if len(rows.asked):
                own.is_prefilling = False
                own.prompt_ends.append(first + min(rows.asked) + 1)
        self._forget_checkpoints(own, first)
        floor, least = own.floor, len(tree.tokens) - 1 + len(rows.ids) - self._max_tokens
        if least <= floor:
            return
        trunk = _trunk_end(tree)
        stop = min(least + EVICTION_TOKENS, min(first, trunk.position + 1) - self._window)
        if stop < least:
            raise OutOfCapacity(f"over {MAX_ROLLBACK_TOKENS} tokens follow the token tree's first fork", "use fewer branches")
        self._run(self._sequences.settle(), {})
        self._save_checkpoints(own, trunk, first, stop)
        lengths = [(sequence, last.position + 1) for sequence, last in (tree.tips | tree.parked).items()]
        assert tree.guard is not None, "sliding-window sessions have a guard"
        self.send(Slide(source=sequence_through(trunk), start=floor, stop=stop, lengths=[*lengths, (tree.guard, stop)]))
        own.floor = stop

    def _require_window(self, kv_cache: SessionKvCache, length: int) -> WindowedCache:
        if not (own := windowed(kv_cache)).can_start_from(length):
            raise OutOfCapacity(f"the sliding window before token {length} has left the KV cache", "prefill it again")
        return own

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def _save_checkpoints(self, own: WindowedCache, trunk: BranchToken, first: int, floor: int) -> None:
        """Save the windows that a new `floor` cuts into. Tokens after `trunk`, or from position `first` on, may yet change."""
        for end in own.checkpoint_ends - own.checkpoints.keys():
            start, stop = max(0, end - CHECKPOINT_BEFORE - self._window), min(end + CHECKPOINT_AFTER, trunk.position + 1, first)
            start = max(start, own.floor)
            if start < floor and own.has_window(stop) and fits_in_host_memory(self.kv_bytes(stop - start)):
                own.checkpoints = own.checkpoints | {end: self._save_window(sequence_through(trunk), start, stop)}

    def _save_window(self, sequence: int, start: int, stop: int) -> WindowCheckpoint:
        """Use small blocks, since a restore may have only a tile of cells to spare. None straddles two of the KV cache's."""
        borders = (at for at in range(start + 1, stop) if at % TILE_ROWS == 0 or at % self._block_tokens == 0)
        number, ranges = self.new_number(), list(pairwise([start, *borders, stop]))
        sizes = self.send(SaveWindow(number=number, sequence=sequence, ranges=ranges)).fields["sizes"]
        blocks = tuple(Block(WINDOW_BLOCK, *ends, nbytes) for ends, nbytes in zip(ranges, sizes, strict=True))
        return WindowCheckpoint(blocks, number)

    def _share_checkpoint(
        self, own: WindowedCache, boundary: int, blocks: tuple[Block, ...], number: int, first: int = 0
    ) -> None:
        """Give a KV cache the system prompt's window, which the worker holds under the id `number` from block `first` on."""
        checkpoint = WindowCheckpoint(blocks, self.new_number())
        self.send(SaveBlocks(number=checkpoint.number, parts=[(HELD, number, first, first + len(blocks))]))
        own.boundaries, own.checkpoints = (boundary,), {boundary: checkpoint}

    def _start_from(self, source: WindowedCache, session: WindowedCache, length: int) -> None:
        """Give a session that has the first `length` tokens of `source` their window."""
        checkpoint = None if source.has_window(length) or not length else source.checkpoint_for(length)
        session.window, session.floor, session.is_prefilling = self._window, source.floor, True
        session.prompt_ends = [end for end in source.prompt_ends if end <= length + CHECKPOINT_BEFORE]
        if checkpoint is not None:
            self._finish_swap_in(session)
            self._run(self._sequences.settle(), {})
            tree = session.branches
            assert tree.guard is not None, "sliding-window sessions have a guard"
            ends = {sequence: last.position + 1 for sequence, last in (tree.tips | tree.parked).items()} | {tree.guard: length}
            lengths = [(sequence, min(end, session.floor)) for sequence, end in ends.items()]
            self.send(RestoreWindow(number=checkpoint.number, lengths=lengths))
            session.floor = checkpoint.start

    def _forget_checkpoints(self, own: WindowedCache, length: int) -> None:
        """Free the checkpoints of earlier prompts, and those that reach beyond the first `length` tokens."""
        if not (before := own.checkpoints):
            return
        ends = own.checkpoint_ends
        own.checkpoints = {end: each for end, each in before.items() if end in ends and each.stop <= length}
        for end in before.keys() - own.checkpoints.keys():
            self._free_stored(before[end].number)

    def _release(self, kv_cache: LlamaSessionCache) -> None:
        super()._release(kv_cache)
        self._forget_checkpoints(windowed(kv_cache), 0)

    def _drop(self, prefix: LlamaSessionCache) -> None:
        super()._drop(prefix)
        self._forget_checkpoints(windowed(prefix), 0)

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        filled = sum(min(capacity, self._max_tokens) for capacity in occupancy.capacities)
        # Each takes a sequence, and so does the scratch. Cached prefixes must leave the sessions some for their branches.
        least = (len(occupancy.capacities) + 1 + BRANCH_SEQUENCES * (occupancy.prefixes > 1)) * self._window
        return replace(super()._needs(occupancy), window_cells=max(filled, least))

    def _needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        size = super()._needs_after_resize(occupancy)
        return replace(size, window_cells=size.window_cells + min(occupancy.truncated, self._max_tokens))

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        return replace(size, window_cells=max(sessions, -(-size.window_cells // self._max_tokens)) * self._max_tokens)

    def _windows(self, size: CacheSize) -> int:
        """Return the size of the sliding layers in windows, or 0 to give them all cells."""
        windows = -(-size.window_cells // self._window)
        return windows if windows <= MAX_WINDOWS and windows * self._window + self._pass_limit.rows < size.cells else 0

    def _cache_bytes(self, size: CacheSize) -> int:
        windows = self._windows(size)
        saved = size.cells - windows * self._window - self._pass_limit.rows if windows else 0
        return super()._cache_bytes(size) - saved * self._file.window_position_bytes

    def _allocate_empty(self, cells: int) -> WindowAllocator:
        self._sequences = WindowAllocator(INITIAL_SEQUENCES, remembered=MAX_SAVED_INPUTS, window=self._window)
        size = CacheSize(cells, INITIAL_SEQUENCES, self._max_tokens)
        self._resize(size if self._is_affordable(size, 0) else replace(size, window_cells=self._window), empty=True)
        return self._sequences

    def _resize(self, size: CacheSize, *, empty: bool = False, windows: int | None = None) -> None:
        """Reallocate the KV cache, and move each session's latest branch into it. Other branches are evicted."""
        windows, usable = self._windows(size), self._sequences.usable
        saved = {} if empty else self._save_sessions()
        try:
            super()._resize(replace(size, window_cells=windows * self._window or size.cells), empty=True, windows=windows)
            usable = windows or size.sequences
        except OutOfCapacity:  # The worker has an empty cache of the old size, in which no cells will be shared.
            for prefix in self._prefixes:
                if self._occupancy().cells > self._cells:
                    self._drop(prefix)
                    self._free_stored(saved.pop(prefix.branches))
            raise
        finally:
            self._sequences.renumber(usable)
            if not self._worker.ended:
                self._restore_sessions(saved)

    def _save_sessions(self) -> dict[SessionTree, int]:
        """Copy the resident sessions' latest branches to the worker's host memory, and return the copies' ids."""
        self._sequences.evict_older_branches()
        self._run(self._sequences.settle(), {})
        saved = {kv_cache.branches: next(self._numbers) for kv_cache in self._kv_caches if kv_cache.branches.tips}
        for tree, number in saved.items():
            [(sequence, last)] = tree.tips.items()
            self.send(SwapOut(number=number, sequence=sequence, length=last.position + 1, block_tokens=self._window))
        return saved

    def _restore_sessions(self, saved: dict[SessionTree, int]) -> None:
        for tree, number in saved.items():
            [(sequence, last)] = tree.tips.items()
            assert tree.guard is not None, "sliding-window sessions have a guard"
            sequences = [sequence, tree.guard]
            self.send(SwapIn(number=number, sequences=sequences, length=last.position + 1, block_tokens=self._window))
            self.send(Free(number=number))


def _held_parts(number: int, blocks: int) -> list[tuple[str, int, int, int]]:
    return [(HELD, number, index, index + 1) for index in range(blocks)]


def _trunk_end(tree: SessionTree) -> BranchToken:
    """Return the last cached token before the tree's first fork."""
    token = tree.base
    while len(token.children) == 1 and token.children[0].cached:
        token = token.children[0]
    return token
