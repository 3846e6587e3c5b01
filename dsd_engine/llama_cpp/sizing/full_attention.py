"""Decides the cells and sequences of a KV cache whose layers attend to all tokens.

llama.cpp can resize it only through host memory. So a stage's GPU gets all that its layout names at the first request, and
elsewhere it doubles as the sessions' reservations grow. A Mac gets only what other programs have left, and beyond that grows in
smaller steps.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from dsd_core.membership.record import REQUEST_SHARE
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.packing import MAX_PREALLOCATED_CELLS
from dsd_engine.llama_cpp.ipc import draft_head
from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP, CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.native.devices import Device
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.span_file import SpanFile

INITIAL_CELLS = 4096
"""The initial KV cache size in tokens, restored when the last session closes."""
MIN_CELLS = 512
"""The smallest initial KV cache size in tokens, used when memory is short."""
INITIAL_SEQUENCES, MAX_SEQUENCES = 64, 254
"""Sequences per context, initially and with many sessions.

llama.cpp allocates a row of logits for each. It allows 256, of which the worker uses two itself.
"""
MIN_SEQUENCES_PER_SESSION = 4
"""With fewer sequences than this for each session, a plain KV cache is rebuilt with the most that llama.cpp allows."""
MAX_SESSIONS = MAX_SEQUENCES // 2
"""Maximum concurrent sessions. With sliding-window attention, each needs two sequences."""
MAX_RESIDENT_WITH_STATE = 6
"""The conversations that stay resident if each needs a sliding window or recurrent states: four agents and two chats."""
PREALLOCATED_CONTEXTS = 4
"""A GPU gets cells for at most this many full contexts ahead of need."""
MAX_DISPLACING_FACTOR = 1.25
"""The multiple of its need that a KV cache may take from other programs. At 1, every turn would copy the whole conversation."""
CELL_INDEX_BYTES = 4
"""With llama.cpp's kv_rows, a pass has a list of cells for each sequence, and reserves it for the whole KV cache."""


class MemoryLimits(Protocol):
    """The free memory of the devices and the host, as `Offload` describes it. All arguments are bytes."""

    def fits(self, nbytes: int, allocated: int, copied: int) -> bool: ...

    def displaces_programs(self, nbytes: int, allocated: int) -> bool: ...

    def can_copy(self, nbytes: int) -> bool: ...


@dataclass(frozen=True, kw_only=True)
class Sizing:
    """A snapshot of a span's KV cache and its memory. The methods derive sizes from it, and change nothing."""

    file: SpanFile
    options: MemoryOptions
    memory: MemoryLimits
    gpus: Sequence[Device]
    weight_bytes: int
    size: CacheSize
    allocated_bytes: int
    pass_rows: int
    initial_cells: int
    planned_cells: int = 0
    """The cells that a GPU gets whenever its KV cache is allocated, as far as they fit; 0 to follow the sessions."""
    lent_from_bytes: int | None = None
    """The size beyond which the KV cache would take memory that a draft model may be using."""
    is_deterministic: bool = False
    has_kv_rows: bool = False
    can_roll_back: bool = True
    is_empty: bool = True
    is_serving: bool = False
    """Whether a stage has asked for the KV cache. A draft model, which steps one row at a time, has no use for snapshots."""

    # -- limits, which the other kinds of layers override --------------------------------------------------------------

    max_sessions = MAX_SESSIONS
    max_resident = INITIAL_SEQUENCES // MIN_SEQUENCES_PER_SESSION
    """The most sessions and prefixes for which the KV cache grows instead of evicting a prefix."""
    initial_sequences = INITIAL_SEQUENCES
    resize_keeps_sharing = True
    """Whether cells that sessions share are still shared after a resize."""

    @property
    def layout(self) -> MemoryLayout | None:
        return self.options.layout

    @property
    def planned_snapshots(self) -> int:
        return 0

    @property
    def allocates_ahead(self) -> bool:
        """Whether a first session gets a larger KV cache than the initial one, even if it needs none."""
        return self.planned_cells > self.size.cells

    @property
    def most_preallocated_cells(self) -> int:
        most = min(PREALLOCATED_CONTEXTS * self.file.max_positions, MAX_PREALLOCATED_CELLS) if self.gpus else 0
        is_unified = any(gpu.shares_host_memory for gpu in self.gpus)
        if self.layout and (is_unified or self.layout.tokens < self.file.max_positions):
            return min(most, self.layout.tokens)
        return most

    # -- the size that an occupancy needs ------------------------------------------------------------------------------

    def holds(self, occupancy: Occupancy) -> bool:
        return len(occupancy.capacities) <= self.max_sessions and self.size.holds(self.needs(occupancy))

    def needs(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy`. Sequences never become fewer while it is in use."""
        slack = CELL_STEP if self.is_deterministic else 0  # a full append-only cache would be compacted at every pass
        are_few = len(occupancy.capacities) * MIN_SEQUENCES_PER_SESSION > self.size.sequences
        return CacheSize(round_cells(occupancy.cells + slack), MAX_SEQUENCES if are_few else self.size.sequences)

    def needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy` that also takes a source before it is truncated."""
        shared = occupancy.shared if self.resize_keeps_sharing else 0
        size = self.needs(replace(occupancy, shared=shared - occupancy.truncated))
        return replace(size, cells=max(size.cells, self.initial_cells))

    def due(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy` that has what the plan promises its sessions."""
        return self.needs_after_resize(occupancy)

    # -- the memory that a size takes ----------------------------------------------------------------------------------

    def cache_bytes(self, size: CacheSize) -> int:
        return size.cells * self.file.position_bytes + size.sequences * (1 + size.snapshots) * self.file.state_bytes

    def planned_bytes(self, layout: MemoryLayout) -> int:
        return self.cache_bytes(self._with_headroom(CacheSize(layout.tokens, self.initial_sequences), layout.sessions))

    def _buffer_bytes(self, size: CacheSize) -> int:
        """Return what kv_rows adds to the GPUs' compute buffers beyond the plan, whose headroom covers the first lists."""
        if not (self.has_kv_rows and self.gpus):
            return 0
        indices = size.cells * self._unplanned_sequences(size) * len(self.gpus)
        head_grows = self.file.head is not None and not self.file.head.cells
        if head_grows and self.layout:
            indices += draft_head.SEQUENCES * max(0, size.cells - self.layout.tokens)
        return CELL_INDEX_BYTES * indices

    def _unplanned_sequences(self, size: CacheSize) -> int:
        planned = max(self.initial_sequences, self.layout.sequences if self.layout else 0)
        return max(0, size.sequences - planned)

    # -- whether a size may be allocated -------------------------------------------------------------------------------

    def fits(self, size: CacheSize, copied_bytes: int) -> bool:
        """Return whether a KV cache of this size fits in memory, with a temporary host copy of its contents."""
        nbytes, allocated = self.cache_bytes(size), self.allocated_bytes
        if not self.memory.fits(nbytes + self._buffer_bytes(size), allocated + self._buffer_bytes(self.size), copied_bytes):
            return False
        return nbytes >= allocated or self.memory.can_copy(copied_bytes)  # The copy is made before a larger cache is freed.

    def can_resize_for(self, occupancy: Occupancy) -> bool:
        """Return whether the smallest KV cache for `occupancy` fits, without the sequences of an earlier burst.

        Their lists of cells come out of the headroom, and not the context. They count while more sessions run than the plan
        provides for, so a resize for those is refused instead.
        """
        size = self.needs_after_resize(occupancy)
        if self.layout and not self.file.state_bytes:
            planned_sessions = max(self.layout.sessions, self.initial_sequences // MIN_SEQUENCES_PER_SESSION)
            if size.cells <= self.layout.tokens and len(occupancy.capacities) <= planned_sessions:
                size = replace(size, sequences=self.initial_sequences)
        return self.fits(size, occupancy.copied_bytes)

    def is_within_budget(self, size: CacheSize) -> bool:
        budget = self.options.budget
        return budget is None or self.weight_bytes + self.cache_bytes(size) <= budget - self.options.reserved

    def is_affordable(self, size: CacheSize, copied_bytes: int, needed: CacheSize | None = None) -> bool:
        """Return whether a KV cache of this size may be allocated, although only a smaller one is `needed`, or none yet."""
        nbytes = self.cache_bytes(size)
        is_near_need = needed is not None and nbytes <= MAX_DISPLACING_FACTOR * self.cache_bytes(needed)
        if not is_near_need and self._displaces(size):
            return False
        spares_drafter = self.lent_from_bytes is None or nbytes <= self.lent_from_bytes
        return self.is_within_budget(size) and spares_drafter and self.fits(size, copied_bytes)

    def may_grow_for(self, occupancy: Occupancy) -> bool:
        """Return whether a larger KV cache is worth its memory, although cached prefixes would take part of it."""
        # The longest conversation and a short chat beside it count as needed, or each chat would cost it a prefill.
        needed = self.due(Occupancy([max(occupancy.capacities, default=0), CELL_STEP]))
        is_affordable = self.is_affordable(self.due(occupancy), occupancy.copied_bytes, needed)
        return len(occupancy.capacities) <= self.max_resident and is_affordable

    def _displaces(self, size: CacheSize) -> bool:
        return self.memory.displaces_programs(self.cache_bytes(size), self.allocated_bytes)

    # -- the size to allocate ------------------------------------------------------------------------------------------

    def affordable_initial_cells(self) -> int:
        cells = INITIAL_CELLS
        while cells > MIN_CELLS and not self.is_affordable(CacheSize(cells, self.initial_sequences), 0):
            cells //= 2
        return cells

    def empty_size(self) -> CacheSize:
        """Return the size of a KV cache without sessions or prefixes."""
        return CacheSize(self.initial_cells, self.initial_sequences)

    def ample(self, needed: CacheSize, due: CacheSize, copied_bytes: int) -> CacheSize:
        """Return the size to allocate: the planned one, or else twice the present one, as far as memory allows."""

        def widest(size: CacheSize, cells: int) -> CacheSize | None:
            def is_too_large(step: int) -> bool:
                return not self.is_affordable(replace(size, cells=step), copied_bytes, size)

            steps = range(size.cells, max(size.cells, cells) + 1, CELL_STEP)
            count = bisect_left(steps, True, key=is_too_large)
            return replace(size, cells=steps[count - 1]) if count else None

        if needed.cells > self.planned_cells:
            cells = max(2 * self.size.cells, needed.cells * 3 // 2) if needed.cells > self.size.cells else self.size.cells
            return widest(self._with_headroom(needed), cells) or widest(needed, cells) or needed
        alone = widest(self._with_headroom(needed, 1), self.planned_cells) or needed
        # Beyond the plan, windows and states come from what one request could not use. Only due ones displace other programs.
        usable = self.options.request_share * self.layout.tokens if self.layout else REQUEST_SHARE * alone.cells
        context = min(self.file.max_positions, usable, alone.cells)
        roomier = self._roomier(needed)
        allowed = (size for size in roomier if size == due or not self._displaces(replace(size, cells=alone.cells)))
        sizes = (widest(size, alone.cells) for size in allowed)
        return next((size for size in sizes if size and (size.cells >= context or self._is_planned(size))), alone)

    def _is_planned(self, size: CacheSize) -> bool:
        """Return whether the layout provides for all of a KV cache but its cells."""
        planned = self._with_headroom(CacheSize(0, 0), self.layout.sessions if self.layout else 0)
        return size.window_cells <= planned.window_cells

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        """Round up what sessions need besides cells, so that resizes stay rare, and provide it for at least `sessions`."""
        return size

    def _roomier(self, needed: CacheSize) -> Iterator[CacheSize]:
        """Yield the sizes that a GPU would rather have than one for a single conversation, the best first."""
        return (self._with_headroom(needed, count) for count in range(self.max_resident, 1, -1))
