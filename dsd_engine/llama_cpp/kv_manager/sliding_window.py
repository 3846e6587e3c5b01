"""Manages a KV cache whose sliding-window layers keep only a session's latest tokens.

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
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.requests import HELD, Free, RestoreWindow, SaveBlocks, SaveWindow, Slide, SwapIn, SwapOut
from dsd_engine.llama_cpp.kv_cache.archive import Archived
from dsd_engine.llama_cpp.kv_cache.branches import BranchToken, SessionTree, sequence_through, tail_of
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.kv_cache.sequences import SequenceAllocator
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache, first_position
from dsd_engine.llama_cpp.kv_cache.window_cache import WindowCheckpoint, WindowedCache, windowed
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager, Pool
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_SEQUENCES, Sizing
from dsd_engine.llama_cpp.sizing.sliding_window import MAX_ROLLBACK_TOKENS, MAX_WINDOWS, WindowSizing, max_window_tokens
from dsd_engine.model.block_files import Bytes, fits_in_host_memory
from dsd_engine.model.interface import SessionKvCache, TreeRows
from dsd_engine.model.prefix_archive import CHECKPOINT_LENGTHS, Block, SavedPrefix

EVICTION_TOKENS = 256
"""Tokens evicted ahead of need, since each eviction scans the KV cache."""
REWIND_TOKENS = MAX_ROLLBACK_TOKENS - EVICTION_TOKENS
CHECKPOINT_BEFORE, CHECKPOINT_AFTER = BLOCK + 16, 16
"""How far from a prompt's end a next turn may diverge: within the answer's header, or at the start of a hashed block."""
FIRST_GUARD = MAX_WINDOWS // 2
"""The lowest id of a guard sequence."""
WINDOW_BLOCK = "window"
"""The kind of a checkpoint's blocks."""


class WindowAllocator(SequenceAllocator):
    """An allocator whose branches take the sequences 1 to `usable` - 1. `count` is the number that the span would like."""

    def __init__(self, window: int) -> None:
        super().__init__(INITIAL_SEQUENCES, saved_inputs=MAX_SAVED_INPUTS, window=window)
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


class SlidingWindowManager(FullAttentionManager):
    """Evicts old tokens from the sliding-window layers, and saves the windows at which a later prompt may diverge."""

    cache_class = WindowedCache
    sizing_class = WindowSizing
    archive_format = "WindowedSpan"

    def __init__(self, context: LlamaContext) -> None:
        super().__init__(context)
        self._window = context.file.window
        self._max_tokens = max_window_tokens(self._window)
        self.sequences: WindowAllocator = WindowAllocator(self._window)

    def on_load(self) -> None:
        if (window := self._context.window) != self._window:
            raise UnsupportedModel(f"llama.cpp uses a window of {window} tokens, not the file's", "add --swa-full")
        super().on_load()

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) - max(0, tokens - self._max_tokens) * self._file.window_position_bytes

    # -- the prefix cache on disk --------------------------------------------------------------------------------------

    def adopt(self, kv_cache: LlamaSessionCache, saved: SavedPrefix, parent_blocks: Sequence[Bytes]) -> None:
        own = windowed(kv_cache)
        assert own.stored is not None, "the prefix is swapped out"
        own.window, own.floor = self._window, saved.fields["floor"]
        if window := tuple(block for block in saved.blocks if block.kind == WINDOW_BLOCK):
            own.block_sizes = own.block_sizes[: -len(window)]
            self._share_checkpoint(own, saved.fields["boundary"], window, own.stored, first=len(own.block_sizes))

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

    # -- eviction ------------------------------------------------------------------------------------------------------

    def admit(self, kv_cache: LlamaSessionCache, rows: TreeRows, pool: Pool) -> None:
        """Evict old tokens from the sliding layers until the new rows fit."""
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
        self.settle()
        self._save_checkpoints(own, trunk, first, stop)
        lengths = [(sequence, last.position + 1) for sequence, last in (tree.tips | tree.parked).items()]
        assert tree.guard is not None, "sliding-window sessions have a guard"
        lengths.append((tree.guard, stop))
        self._context.send(Slide(source=sequence_through(trunk), start=floor, stop=stop, lengths=lengths))
        own.floor = stop

    def can_keep(self, kv_cache: SessionKvCache, length: int) -> bool:
        return windowed(kv_cache).has_window(length)

    def require_start(self, source: SessionKvCache, length: int) -> None:
        if not windowed(source).can_start_from(length):
            raise OutOfCapacity(f"the sliding window before token {length} has left the KV cache", "prefill it again")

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
        borders = (at for at in range(start + 1, stop) if at % TILE_ROWS == 0 or at % self.block_tokens == 0)
        number, ranges = self._context.new_number(), list(pairwise([start, *borders, stop]))
        sizes = self._context.send(SaveWindow(number=number, sequence=sequence, ranges=ranges)).block_bytes
        blocks = tuple(Block(WINDOW_BLOCK, *ends, nbytes) for ends, nbytes in zip(ranges, sizes, strict=True))
        return WindowCheckpoint(blocks, number)

    def _share_checkpoint(
        self, own: WindowedCache, boundary: int, blocks: tuple[Block, ...], number: int, first: int = 0
    ) -> None:
        """Give a KV cache the system prompt's window, which the worker holds under the id `number` from block `first` on."""
        checkpoint = WindowCheckpoint(blocks, self._context.new_number())
        self._context.send(SaveBlocks(number=checkpoint.number, parts=[(HELD, number, first, first + len(blocks))]))
        own.boundaries, own.checkpoints = (boundary,), {boundary: checkpoint}

    def start_from(self, source: LlamaSessionCache, session: LlamaSessionCache, length: int, pool: Pool) -> None:
        """Give a session that has the first `length` tokens of `source` their window, and a copy that of the system prompt."""
        source, session = windowed(source), windowed(session)
        checkpoint = None if source.has_window(length) or not length else source.checkpoint_for(length)
        session.window, session.floor, session.is_prefilling = self._window, source.floor, True
        session.prompt_ends = [end for end in source.prompt_ends if end <= length + CHECKPOINT_BEFORE]
        if checkpoint is not None:
            pool.finish_swap_in(session)
            self.settle()
            tree = session.branches
            assert tree.guard is not None, "sliding-window sessions have a guard"
            ends = {sequence: last.position + 1 for sequence, last in (tree.tips | tree.parked).items()} | {tree.guard: length}
            lengths = [(sequence, min(end, session.floor)) for sequence, end in ends.items()]
            self._context.send(RestoreWindow(number=checkpoint.number, lengths=lengths))
            session.floor = checkpoint.start
        if session is not source and (system := source.system_checkpoint) and system.stop <= length:
            self._share_checkpoint(session, source.boundaries[0], system.blocks, system.number)

    def _forget_checkpoints(self, own: WindowedCache, length: int) -> None:
        """Free the checkpoints of earlier prompts, and those that reach beyond the first `length` tokens."""
        if not (before := own.checkpoints):
            return
        ends = own.checkpoint_ends
        own.checkpoints = {end: each for end, each in before.items() if end in ends and each.stop <= length}
        for end in before.keys() - own.checkpoints.keys():
            self._context.free_blocks(before[end].number)

    def forget(self, kv_cache: LlamaSessionCache) -> None:
        self._forget_checkpoints(windowed(kv_cache), 0)

    # -- new contexts --------------------------------------------------------------------------------------------------

    def allocate_empty(self, sizing: Sizing, pool: Pool) -> None:
        self.sequences = WindowAllocator(self._window)
        self._move(sizing, sizing.empty_size(), {}, pool)

    def resize(self, sizing: Sizing, size: CacheSize, pool: Pool) -> None:
        """Reallocate the KV cache, and move each session's latest branch into it. Other branches are evicted."""
        self._move(sizing, size, self._save_sessions(pool), pool)

    def _move(self, sizing: Sizing, size: CacheSize, saved: dict[SessionTree, int], pool: Pool) -> None:
        assert isinstance(sizing, WindowSizing), "it is of the manager's `sizing_class`"
        context, windows, usable = self._context, sizing.windows(size), self.sequences.usable
        size = replace(size, window_cells=windows * self._window or size.cells)
        try:
            context.resize(sizing, size, empty=True, windows=windows)
            usable = windows or size.sequences
        except OutOfCapacity:  # The worker has an empty cache of the old size, in which no cells will be shared.
            for prefix in pool.prefixes:
                if pool.occupancy().cells > context.size.cells:
                    pool.drop(prefix)
                    context.free_blocks(saved.pop(prefix.branches))
            raise
        finally:
            self.sequences.renumber(usable)
            if not context.worker.ended:
                self._restore_sessions(saved)

    def _save_sessions(self, pool: Pool) -> dict[SessionTree, int]:
        """Copy the resident sessions' latest branches to the worker's host memory, and return the copies' ids."""
        self.sequences.evict_older_branches()
        self.settle()
        saved = {kv_cache.branches: self._context.new_number() for kv_cache in pool.resident if kv_cache.branches.tips}
        for tree, number in saved.items():
            [(sequence, last)] = tree.tips.items()
            self._context.send(SwapOut(number=number, sequence=sequence, length=last.position + 1, block_tokens=self._window))
        return saved

    def _restore_sessions(self, saved: dict[SessionTree, int]) -> None:
        for tree, number in saved.items():
            [(sequence, last)] = tree.tips.items()
            assert tree.guard is not None, "sliding-window sessions have a guard"
            sequences, length = [sequence, tree.guard], last.position + 1
            self._context.send(SwapIn(number=number, sequences=sequences, length=length, block_tokens=self._window))
            self._context.send(Free(number=number))


def _held_parts(number: int, blocks: int) -> list[tuple[str, int, int, int]]:
    return [(HELD, number, index, index + 1) for index in range(blocks)]


def _trunk_end(tree: SessionTree) -> BranchToken:
    """Return the last cached token before the tree's first fork."""
    token = tree.base
    while len(token.children) == 1 and token.children[0].cached:
        token = token.children[0]
    return token
