"""Decides how many sequences and snapshots the context of a span with recurrent layers gets.

llama.cpp allocates a state for every sequence of a context, used or not, and snapshots multiply those states. The layout names
both. Cached prefixes beyond its sequences are swapped out. Running sessions beyond them take memory from the snapshots or the
cells, which returns once they have ended.

A session reserves six states on a discrete GPU, and eight on a CPU or a Mac. A state of Qwen3.8 27B has 150 MiB across the
pipeline.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_engine.llama_cpp.ipc.requests import AskFree
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.llama_cpp.span import INITIAL_SEQUENCES, MAX_RESIDENT_WITH_STATE, MAX_SEQUENCES, LlamaSpan
from dsd_engine.model.replay import ReplayingSpan
from dsd_engine.model.swapping import Allocation
from dsd_engine.weights.gguf.recurrent import (
    MAX_CHECKPOINTS,
    MAX_SNAPSHOTS,
    SEQUENCES_PER_SESSION,
    STATES_PER_SESSION,
    reserved_states,
)

BUFFERED_LAYER_STATES = 2
"""The compute buffer per sequence, in states of an average layer. Qwen3.5-27B took about this on a virtual GPU."""
SPARE_SEQUENCES = 3
"""The sequences for frames in flight and further conversations on a CPU, which can resize its KV cache quickly."""
MIN_SNAPSHOTS = 2
"""Fewer would only suit frames that are too short to pay."""


class StateSizingSpan(LlamaSpan, ReplayingSpan):
    """The part of `RecurrentSpan` that fits its states into memory."""

    _max_sessions = MAX_SEQUENCES // STATES_PER_SESSION
    _initial_sequences = SEQUENCES_PER_SESSION
    _max_resident = MAX_RESIDENT_WITH_STATE
    _can_roll_back = True
    """Whether nothing has ruled snapshots out. Once cleared it stays so, also for a restarted worker."""
    _is_serving = False
    """Whether a stage has asked for the KV cache. A draft model, which steps one row at a time, has no use for snapshots."""
    _was_crowded = False
    """Whether the KV cache was last resized for more sessions or cells than its layout has."""

    @property
    def rollback_rows(self) -> int:
        """The snapshots that a new session would get. Beside running ones, it may get fewer."""
        is_in_use = len(self._kv_caches) > len(self._prefixes)
        is_allocated = self._is_serving and (is_in_use or not self._planned_snapshots)
        return self._size.snapshots if is_allocated else self._most_snapshots

    @property
    def _planned_snapshots(self) -> int:
        return self.layout.snapshots if self.layout and self._can_roll_back else 0

    @property
    def _most_snapshots(self) -> int:
        """The plan leaves out those of separate caches, which take what is spare, as a span without a layout does."""
        if self.layout and self._file.family.shares_cells:
            return self._planned_snapshots
        return MAX_SNAPSHOTS * self._can_roll_back

    def kv_bytes(self, tokens: int) -> int:
        return super().kv_bytes(tokens) + reserved_states(is_in_host=self._is_in_host) * self._file.state_bytes

    @property
    def _is_in_host(self) -> bool:
        """Whether the KV cache lies in the same memory as the checkpoints."""
        return not self._gpus or self._is_unified

    def preallocate(self, nbytes: int) -> None:
        self._is_serving = nbytes > 0
        super().preallocate(nbytes)

    @property
    def _allocates_ahead(self) -> bool:
        return self._is_serving or super()._allocates_ahead

    @property
    def _session_sequences(self) -> int:
        """The sequences of a session without snapshots. Separate caches load only into a context with equally many, so theirs
        are as many as a stored prefix is likely to have had."""
        return SEQUENCES_PER_SESSION if self._file.family.shares_cells else STATES_PER_SESSION

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        """With snapshots a session seldom needs a draft state, so all can share one."""
        cells, count = super()._needs(occupancy).cells, len(occupancy.capacities)
        if not self._file.family.shares_cells:
            cells = round_cells(max(occupancy.capacities, default=0) + occupancy.truncated)
        return CacheSize(cells, count + 1 if self._size.snapshots else count * self._session_sequences)

    def _needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return a size without snapshots, which takes no more than the sessions have reserved."""
        sequences = max(1, len(occupancy.capacities)) * self._session_sequences
        if not self._file.family.shares_cells and self._needs(occupancy).sequences <= self._size.sequences:
            sequences = self._size.sequences
        return replace(super()._needs_after_resize(occupancy), sequences=sequences)

    def _due(self, occupancy: Occupancy) -> CacheSize:
        size, sequences = self._needs_after_resize(occupancy), len(occupancy.capacities) + 1
        snapshots = self._planned_snapshots or self._size.snapshots * self._file.family.shares_cells
        is_within_plan = not (self.layout and self._planned_cells) or sequences <= self.layout.sequences
        return replace(size, sequences=sequences, snapshots=snapshots) if snapshots and is_within_plan else size

    def _is_planned(self, size: CacheSize) -> bool:
        return 0 < size.snapshots <= self._planned_snapshots

    def _planned_bytes(self, layout: MemoryLayout) -> int:
        sequences = layout.sequences if layout.snapshots else layout.sessions * STATES_PER_SESSION
        return self._cache_bytes(CacheSize(layout.tokens, sequences, snapshots=layout.snapshots))

    def _may_grow_for(self, occupancy: Occupancy) -> bool:
        """A cached prefix takes no snapshots. Nor does it add to separate caches, which then lose every state."""
        if self._planned_snapshots and not self._due(occupancy).snapshots:
            return False
        keeps_states = self._file.family.shares_cells or self._needs(occupancy).sequences <= self._size.sequences
        return keeps_states and super()._may_grow_for(occupancy)

    def displaced_by(self, allocation: Allocation) -> list[LlamaSessionCache]:
        if self._regains_snapshots(allocation):
            return self._leaving_for_snapshots(allocation)
        return super().displaced_by(allocation)

    def _ensure_capacity(self, allocation: Allocation) -> None:
        if self._regains_snapshots(allocation):
            for prefix in self._leaving_for_snapshots(allocation):
                self._evict(prefix)
            self._reclaim_loan_for(self._occupancy(allocation))
            with suppress(OutOfCapacity), self._without_projector():
                self._grow_for(allocation)
        super()._ensure_capacity(allocation)

    def _grow_for(self, allocation: Allocation) -> None:
        self._was_crowded = self.layout is not None and _exceeds(self._occupancy(allocation), self.layout)
        super()._grow_for(allocation)

    def _regains_snapshots(self, allocation: Allocation) -> bool:
        """Return whether the KV cache lacks planned snapshots, and can have them once its cached prefixes have left.

        A running session tries that only in a cache that was resized for others, since a driver may refuse what looks free.
        """
        if not (self.layout and self._is_serving) or self._size.snapshots >= self._planned_snapshots or self._worker.ended:
            return False
        is_running = allocation.replaces_source and allocation.source not in (*self._prefixes, *self._stored)
        occupancy = self._occupancy(allocation, self._leaving_for_snapshots(allocation))
        has_thinned_out = self._was_crowded and not _exceeds(occupancy, self.layout)
        if len(occupancy.capacities) > self.layout.sessions or (is_running and not has_thinned_out):
            return False
        self._offload.update(self.send(AskFree()).fields["free"])
        due = self._due(occupancy)
        return self._is_within_budget(due) and self._fits(due, occupancy.copied_bytes)

    def _leaving_for_snapshots(self, allocation: Allocation) -> list[LlamaSessionCache]:
        return [each for each in self._prefixes if not (allocation.replaces_source and each is allocation.source)]

    def _roomier(self, needed: CacheSize) -> Iterator[CacheSize]:
        """Yield sizes with ever fewer snapshots, each with ever fewer sequences for drafts and further conversations."""
        count = needed.sequences // self._session_sequences
        spare = max(count // 4, self._is_serving * (self._max_resident if self._gpus else SPARE_SEQUENCES))
        snapshots = range(self._most_snapshots * self._is_serving, MIN_SNAPSHOTS - 1, -1)
        if not self._file.family.shares_cells:
            counts = range(self._max_resident if self._planned_cells and not self._kv_caches else count, count - 1, -1)
            for conversations, each in product(counts, [*snapshots[:1], 0]):
                yield replace(needed, sequences=conversations * self._session_sequences, snapshots=each)
            return
        most = max(self.layout.sequences, count + 1 + count // 4) if self.layout else count + spare
        for each, sequences in product(snapshots, range(most, count, -1)):
            yield replace(needed, sequences=sequences, snapshots=each)
        for further in range(spare - self._is_serving, 0, -1):
            yield replace(needed, sequences=(count + further) * SEQUENCES_PER_SESSION)

    def _ample(self, needed: CacheSize, due: CacheSize, copied_bytes: int) -> CacheSize:
        if needed.cells <= self._planned_cells:
            return super()._ample(needed, due, copied_bytes)
        # Snapshots come before spare cells, and spare cells before spare sequences.
        with_snapshots = (each for each in self._roomier(needed) if each.snapshots)
        least = next((each for each in with_snapshots if self._is_affordable(each, copied_bytes, due)), needed)
        size = super()._ample(least, due, copied_bytes)
        roomier = (replace(each, cells=size.cells) for each in self._roomier(needed) if each.snapshots >= size.snapshots)
        return next((each for each in roomier if self._is_affordable(each, copied_bytes)), size)

    def _cache_bytes(self, size: CacheSize) -> int:
        """Checkpoints count only where they lie in the same memory as the KV cache."""
        unshared = size.sequences // self._session_sequences
        cells = size.cells if self._file.family.shares_cells else size.cells * max(1, unshared)
        sessions = size.sequences - 1 if size.snapshots else unshared  # the most that `_needs` admits
        checkpoints = self._is_in_host * sessions * MAX_CHECKPOINTS
        return super()._cache_bytes(replace(size, cells=cells)) + checkpoints * self._file.state_bytes

    def _buffer_bytes(self, size: CacheSize) -> int:
        """Each state beyond the plan widens a GPU's compute buffers. The plan has rows of logits for INITIAL_SEQUENCES."""
        if not self._gpus:
            return 0
        states = self._unplanned_sequences(size) * (1 + size.snapshots)
        state_bytes = states * BUFFERED_LAYER_STATES * self._file.state_bytes // len(self._file.layers)
        logit_rows = max(0, size.sequences * (1 + size.snapshots) - INITIAL_SEQUENCES) if self.ends else 0
        return super()._buffer_bytes(size) + state_bytes + logit_rows * 4 * self.vocab_size

    def _refusal(self, tokens: int, size: CacheSize) -> OutOfCapacity:
        if size.sequences > self._size.sequences and size.cells <= self._cells:
            return OutOfCapacity(f"the recurrent states of another session ({self.kv_bytes(0)} bytes) do not fit", "ask later")
        return super()._refusal(tokens, size)


def _exceeds(occupancy: Occupancy, layout: MemoryLayout) -> bool:
    return len(occupancy.capacities) > layout.sessions or occupancy.cells > layout.tokens
