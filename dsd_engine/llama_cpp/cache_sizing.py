"""Decides whether a span's KV cache evicts cached prefixes, grows or shrinks.

llama.cpp can resize it only through host memory. So a stage's GPU gets all that its layout names at the first request, and
elsewhere it doubles as the sessions' reservations grow. A Mac gets only what other programs have left, and beyond that grows in
smaller steps. If a GPU's cache must be resized and the host has no memory for the copy, its contents are prefilled again.
"""

from abc import abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.membership.record import REQUEST_SHARE
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.packing import MAX_PREALLOCATED_CELLS
from dsd_engine.llama_cpp.ipc import draft_head
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import (
    AskFree,
)
from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP, CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.llama_cpp.loans.drafter import DrafterLoan
from dsd_engine.llama_cpp.loans.projector import projector_loan, recalled
from dsd_engine.llama_cpp.native.devices import Device
from dsd_engine.llama_cpp.passes.pass_limit import PassLimit
from dsd_engine.llama_cpp.planning.offload import Offload
from dsd_engine.llama_cpp.shared_cache import SharedCacheSpan
from dsd_engine.model.block_files import fits_in_host_memory
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.swapping import Allocation

PREALLOCATED_CONTEXTS = 4
"""A GPU gets cells for at most this many full contexts ahead of need."""
PREALLOCATION_ATTEMPTS = 6
"""Each asks for a quarter less, so a card that a game has mostly filled still gets some cells ahead of need."""
CHEAP_EVICTION_SHARE = 1 / 8
"""Prefixes of up to this share of a GPU's contents are evicted, where a resize would copy all of it."""
MAX_DISPLACING_FACTOR = 1.25
"""The multiple of its need that a KV cache may take from other programs. At 1, every turn would copy the whole conversation."""
MIN_SEQUENCES_PER_SESSION = 4
"""With fewer sequences than this for each session, a plain KV cache is rebuilt with the most that llama.cpp allows."""
CELL_INDEX_BYTES = 4
"""With llama.cpp's kv_rows, a pass has a list of cells for each sequence, and reserves it for the whole KV cache."""

MIN_COPY_BYTES_PER_SECOND = 50e6
"""The lowest expected speed of a KV cache's way to host memory and back, as on a host that pages. It sets the timeouts."""


class ResizingSpan(SharedCacheSpan):
    """The part of `LlamaSpan` that fits allocations into its KV cache, and that cache into memory."""

    layout: MemoryLayout | None
    weight_bytes: int
    _options: MemoryOptions
    _worker: WorkerProcess
    _gpus: list[Device]
    _offload: Offload
    _loan: DrafterLoan
    _pass_limit: PassLimit
    _max_rows: int
    _max_sessions: int
    _max_resident: int
    """The most sessions and prefixes for which the KV cache grows instead of evicting a prefix."""
    _resize_keeps_sharing = True
    _size: CacheSize
    _allocated_bytes: int
    _initial_cells: int
    _initial_sequences: int
    _is_shrunk: bool
    _planned_cells = 0
    """The cells that a GPU gets whenever its KV cache is allocated, as far as they fit; 0 to follow the sessions."""

    @abstractmethod
    def _needs(self, occupancy: Occupancy) -> CacheSize: ...

    @abstractmethod
    def _rebuild(self, size: CacheSize) -> None: ...

    @abstractmethod
    def _empty_cache(self, cells: int) -> None: ...

    def displaced_by(self, allocation: Allocation) -> list[LlamaSessionCache]:
        if self._worker.ended or self._holds(wanted := self._occupancy(allocation)):
            return []
        source = [] if allocation.replaces_source else [each for each in self._prefixes if each is allocation.source]
        prefixes = [each for each in self._prefixes if each is not allocation.source]
        self._offload.update(self.send(AskFree()).fields["free"])  # A game may have started or ended.
        if source_to_drop := self._immovable_source(allocation):
            self._require_fit(allocation, self._occupancy(Allocation(allocation.tokens), self._kv_caches))
            return [*prefixes, source_to_drop]
        self._require_fit(allocation, self._occupancy(allocation, [*prefixes, *source]))
        if self._needs(wanted).cells <= self._cells:  # Any prefix frees a sequence, however short it is.
            prefixes.sort(key=self._eviction_cost)

        def fewest_to_evict(suits: Callable[[Occupancy], bool], least: int = 0) -> list[LlamaSessionCache] | None:
            choices = (prefixes[:count] for count in range(max(0, least), len(prefixes) + 1))
            return next((evicted for evicted in choices if suits(self._occupancy(allocation, evicted))), None)

        in_place = fewest_to_evict(self._holds, 1) if self._holds(self._occupancy(allocation, prefixes)) else None
        if in_place is None:
            fewest = fewest_to_evict(self._may_grow_for, len(wanted.capacities) - self._max_resident)
            evicted = [*prefixes, *source] if fewest is None else fewest
            # A resize stops running sessions for as long as it copies. Prefixes can leave before it, between their passes.
            if self._planned_cells and len(self._prefixes) < len(self._kv_caches):
                evicted += [each for each in self._prefixes if each not in evicted and not self.would_lose(each)]
            return evicted
        is_cheap = self._planned_cells and sum(map(self._eviction_cost, in_place)) <= CHEAP_EVICTION_SHARE * wanted.cells
        return in_place if is_cheap or not self._may_grow_for(wanted) else []

    def _immovable_source(self, allocation: Allocation) -> LlamaSessionCache | None:
        """Return the conversation that an allocation continues, if that needs a resize and the host cannot take its copy.

        A refusal would end its request, whereas a client prefills a lost KV cache again. Beside other sessions it can wait.
        """
        source = next((each for each in self._kv_caches if each is allocation.source), None)
        prefixes = [each for each in self._prefixes if each is not source]
        if source is None or not allocation.replaces_source or len(self._kv_caches) > len(prefixes) + 1:
            return None
        is_stuck = self._lacks_host_memory_for(source.nbytes) and not self._holds(self._occupancy(allocation, prefixes))
        return source if is_stuck else None

    def _lacks_host_memory_for(self, copied_bytes: int) -> bool:
        """Return whether a GPU's KV cache cannot be copied. The memory plan reserves nothing for that."""
        return self._planned_cells > 0 and self._offload.counts_host and not fits_in_host_memory(copied_bytes)

    def _drop_until_copyable(self) -> None:
        """Drop cached prefixes, and then the longest sessions, until the host has memory for a copy of the rest."""
        for kv_cache in sorted(self._kv_caches, key=lambda each: (not each.is_kept, -each.nbytes)):
            if self._lacks_host_memory_for(self._occupancy().copied_bytes):
                self._drop(kv_cache)

    def would_move_source(self, allocation: Allocation) -> bool:
        displaced = self.displaced_by(allocation)
        if allocation.source in displaced:
            return True
        is_rebuilt = self._planned_cells > 0 and not self._holds(self._occupancy(allocation, displaced))
        return allocation.source in self._kv_caches and is_rebuilt

    def _ensure_capacity(self, allocation: Allocation) -> None:
        """Evict prefixes or enlarge the KV cache until an allocation fits. Raises OutOfCapacity."""
        if self._allocates_ahead and self._is_shrunk and not self._kv_caches:
            self._offload.update(self.send(AskFree()).fields["free"])
            with suppress(OutOfCapacity), self._without_projector():
                self._grow_for(allocation)
        for prefix in self.displaced_by(allocation):
            self._evict(prefix)
        if not self._holds(self._occupancy(allocation)):
            with self._without_projector():
                self._grow_for(allocation)

    def _evict_until_held(self, size: CacheSize, *, keeps_sharing: bool = True) -> None:
        """Evict the prefixes that no longer fit, because they have stopped sharing cells."""
        for prefix in sorted(self._prefixes, key=self._eviction_cost):
            occupancy = self._occupancy()
            if self._needs(occupancy if keeps_sharing else replace(occupancy, shared=0)).cells <= size.cells:
                return
            self._evict(prefix)

    def _holds(self, occupancy: Occupancy) -> bool:
        return len(occupancy.capacities) <= self._max_sessions and self._size.holds(self._needs(occupancy))

    def _may_grow_for(self, occupancy: Occupancy) -> bool:
        """Return whether a larger KV cache is worth its memory, although cached prefixes would take part of it."""
        # The longest conversation and a short chat beside it count as needed, or each chat would cost it a prefill.
        needed = self._due(Occupancy([max(occupancy.capacities, default=0), CELL_STEP]))
        is_affordable = self._is_affordable(self._due(occupancy), occupancy.copied_bytes, needed)
        return len(occupancy.capacities) <= self._max_resident and is_affordable

    def _require_fit(self, allocation: Allocation, occupancy: Occupancy) -> None:
        """Raise OutOfCapacity unless the KV cache holds `occupancy`, or can be resized for it."""
        if len(occupancy.capacities) > self._max_sessions:
            raise OutOfCapacity(f"{self._max_sessions} sessions are open, the most that llama.cpp can hold", "ask another node")
        if self._holds(occupancy):
            return
        size = self._needs_after_resize(occupancy)
        self._reclaim_loan_for(occupancy)
        with self._without_projector():
            if not self._fits(self._as_planned(size, occupancy), occupancy.copied_bytes):
                self._loan.lend_beside(self._allocated_bytes)
                raise self._refusal(allocation.tokens, size)

    def _reclaim_loan_for(self, occupancy: Occupancy) -> None:
        """Unload the draft model if it has memory that is due to `occupancy`."""
        due_bytes = self._cache_bytes(self._due(occupancy))
        if not self._loan.allows(due_bytes):
            with self._copying(self._allocated_bytes):  # The wait is the beginning of a resize.
                self._loan.reclaim_for(due_bytes, self._free_gpu_bytes if self._gpus else None)
            self._offload.update(self.send(AskFree()).fields["free"])

    @contextmanager
    def _without_projector(self) -> Iterator[None]:
        """Keep projectors off the GPUs during the block, since they borrow whatever the KV cache has not allocated yet."""
        with ExitStack() as recall:
            with self._copying(self._allocated_bytes):  # The wait is the beginning of a resize.
                had_projector = bool(self._gpus) and recall.enter_context(recalled(projector_loan(), self._free_gpu_bytes))
            if had_projector:
                self._offload.update(self.send(AskFree()).fields["free"])
            yield

    def _free_gpu_bytes(self) -> int:
        return sum(self.send(AskFree()).fields["free"])

    def _refusal(self, tokens: int, size: CacheSize) -> OutOfCapacity:
        need = f"{tokens} tokens need {self.kv_bytes(tokens)} bytes, more than is left"
        return OutOfCapacity(need, "ask for fewer, or close other programs that use this machine's memory")

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def gpu_bytes(self) -> dict[str, int]:
        """Estimate what the span takes of each GPU now, by name: its plan, with the KV cache that is allocated. Thread-safe."""
        if (layout := self.layout) is None:
            return {gpu.name: (self.weight_bytes + self._allocated_bytes) // len(self._gpus) for gpu in self._gpus}
        unallocated = self._planned_bytes(layout) - self._allocated_bytes
        return {gpu.name: max(0, gpu.nbytes - unallocated * gpu.layers // len(layout.span)) for gpu in layout.gpus}

    def _planned_bytes(self, layout: MemoryLayout) -> int:
        return self._cache_bytes(self._with_headroom(CacheSize(layout.tokens, self._initial_sequences), layout.sessions))

    def preallocate(self, nbytes: int) -> None:
        cells = range(1, self._most_preallocated_cells + 1)
        self._planned_cells = round_cells(bisect_right(cells, nbytes, key=self.kv_bytes))
        if not nbytes:
            self._shrink()

    @property
    def _most_preallocated_cells(self) -> int:
        most = min(PREALLOCATED_CONTEXTS * self._file.max_positions, MAX_PREALLOCATED_CELLS) if self._gpus else 0
        if self.layout and (self._is_unified or self.layout.tokens < self._file.max_positions):
            return min(most, self.layout.tokens)
        return most

    def _max_cache_bytes(self) -> int | None:
        """Return the size that the KV cache can reach, or None if free memory is unknown."""
        cells, uncopied = self._most_preallocated_cells, 0
        if self.layout and cells:
            uncopied = max(self._planned_bytes(replace(self.layout, tokens=cells)), self.kv_bytes(cells))
        return self._offload.max_cache_bytes(self._allocated_bytes, uncopied)

    @property
    def _is_unified(self) -> bool:
        """Whether a GPU uses the host's memory, in which other programs live too."""
        return any(gpu.shares_host_memory for gpu in self._gpus)

    @property
    def _allocates_ahead(self) -> bool:
        """Whether a first session gets a larger KV cache than the initial one, even if it needs none."""
        return self._planned_cells > self._cells

    @property
    def _cells(self) -> int:
        return self._size.cells

    def _needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy` that also takes a source before it is truncated."""
        if not self._resize_keeps_sharing:
            occupancy = replace(occupancy, shared=0)
        size = self._needs(replace(occupancy, shared=occupancy.shared - occupancy.truncated))
        return replace(size, cells=max(size.cells, self._initial_cells))

    def _due(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy` that has what the plan promises its sessions."""
        return self._needs_after_resize(occupancy)

    def _as_planned(self, size: CacheSize, occupancy: Occupancy) -> CacheSize:
        """Leave out the sequences of an earlier burst. Their lists of cells come out of the headroom, and not the context.

        They count while more sessions run than the plan provides for, so a resize for those is refused instead.
        """
        if self.layout is None or self._file.state_bytes:
            return size
        planned_sessions = max(self.layout.sessions, self._initial_sequences // MIN_SEQUENCES_PER_SESSION)
        is_planned = size.cells <= self.layout.tokens and len(occupancy.capacities) <= planned_sessions
        return replace(size, sequences=self._initial_sequences) if is_planned else size

    def _is_planned(self, size: CacheSize) -> bool:
        """Return whether the layout provides for all of a KV cache but its cells."""
        planned = self._with_headroom(CacheSize(0, 0), self.layout.sessions if self.layout else 0)
        return size.window_cells <= planned.window_cells

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        """Round up what sessions need besides cells, so that resizes stay rare, and provide it for at least `sessions`."""
        return size

    def _roomier(self, needed: CacheSize) -> Iterator[CacheSize]:
        """Yield the sizes that a GPU would rather have than one for a single conversation, the best first."""
        return (self._with_headroom(needed, count) for count in range(self._max_resident, 1, -1))

    def _cache_bytes(self, size: CacheSize) -> int:
        return size.cells * self._file.position_bytes + size.sequences * (1 + size.snapshots) * self._file.state_bytes

    def _fits(self, size: CacheSize, copied_bytes: int) -> bool:
        """Return whether a KV cache of this size fits in memory, with a temporary host copy of its contents."""
        nbytes, allocated = self._cache_bytes(size), self._allocated_bytes
        with_buffers = nbytes + self._buffer_bytes(size), allocated + self._buffer_bytes(self._size)
        # The copy is made before a larger cache is freed.
        return self._offload.fits(*with_buffers, copied_bytes) and (
            nbytes >= allocated or not self._offload.counts_host or fits_in_host_memory(copied_bytes)
        )

    def _buffer_bytes(self, size: CacheSize) -> int:
        """Return what a KV cache of this size adds to the GPUs' compute buffers beyond the plan."""
        return self._cell_list_bytes(size)

    def _unplanned_sequences(self, size: CacheSize) -> int:
        planned = max(self._initial_sequences, self.layout.sequences if self.layout else 0)
        return max(0, size.sequences - planned)

    def _cell_list_bytes(self, size: CacheSize) -> int:
        """Return what kv_rows adds to the GPUs' compute buffers beyond the plan, whose headroom covers the first lists."""
        if not (self._has_kv_rows and self._gpus):
            return 0
        indices = size.cells * self._unplanned_sequences(size) * len(self._gpus)
        head_grows = self._file.head is not None and not self._file.head.cells
        if head_grows and self.layout:
            indices += draft_head.SEQUENCES * max(0, size.cells - self.layout.tokens)
        return CELL_INDEX_BYTES * indices

    def _is_affordable(self, size: CacheSize, copied_bytes: int, needed: CacheSize | None = None) -> bool:
        """Return whether a KV cache of this size may be allocated, although only a smaller one is `needed`, or none yet."""
        nbytes = self._cache_bytes(size)
        is_near_need = needed is not None and nbytes <= MAX_DISPLACING_FACTOR * self._cache_bytes(needed)
        if not is_near_need and self._displaces(size):
            return False
        return self._is_within_budget(size) and self._loan.allows(nbytes) and self._fits(size, copied_bytes)

    def _is_within_budget(self, size: CacheSize) -> bool:
        budget = self._options.budget
        return budget is None or self.weight_bytes + self._cache_bytes(size) <= budget - self._options.reserved

    def _displaces(self, size: CacheSize) -> bool:
        return self._offload.displaces_programs(self._cache_bytes(size), self._allocated_bytes)

    def _grow_for(self, allocation: Allocation) -> None:
        occupancy = self._occupancy(allocation)
        self._require_fit(allocation, occupancy)
        needed = self._needs_after_resize(occupancy)
        due = self._due(occupancy)
        size = self._ample(needed, due, occupancy.copied_bytes)
        self._is_shrunk = False
        # The driver may have promised more than it has. Each attempt copies the contents.
        attempts, min_rows = (2, self._pass_limit.min_rows) if self._kv_caches else (PREALLOCATION_ATTEMPTS, self._max_rows)
        for _ in range(attempts):
            if size == needed:
                break
            with suppress(OutOfCapacity), self._pass_limit.keeping(min_rows):
                return self._rebuild(size)
            self._offload.update(self.send(AskFree()).fields["free"])  # Or a game has started since it was asked.
            fewer = needed.cells + (size.cells - needed.cells) * 3 // 4 // CELL_STEP * CELL_STEP
            size = replace(size, cells=min(fewer, self._ample(needed, due, occupancy.copied_bytes).cells))
        self._rebuild(needed)

    def _ample(self, needed: CacheSize, due: CacheSize, copied_bytes: int) -> CacheSize:
        """Return the size to allocate: the planned one, or else twice the present one, as far as memory allows."""

        def widest(size: CacheSize, cells: int) -> CacheSize | None:
            def is_too_large(step: int) -> bool:
                return not self._is_affordable(replace(size, cells=step), copied_bytes, size)

            steps = range(size.cells, max(size.cells, cells) + 1, CELL_STEP)
            count = bisect_left(steps, True, key=is_too_large)
            return replace(size, cells=steps[count - 1]) if count else None

        if needed.cells > self._planned_cells:
            cells = max(2 * self._cells, needed.cells * 3 // 2) if needed.cells > self._cells else self._cells
            return widest(self._with_headroom(needed), cells) or widest(needed, cells) or needed
        alone = widest(self._with_headroom(needed, 1), self._planned_cells) or needed
        # Beyond the plan, windows and states come from what one request could not use. Only due ones displace other programs.
        usable = self._options.request_share * self.layout.tokens if self.layout else REQUEST_SHARE * alone.cells
        context = min(self._file.max_positions, usable, alone.cells)
        roomier = self._roomier(needed)
        allowed = (size for size in roomier if size == due or not self._displaces(replace(size, cells=alone.cells)))
        sizes = (widest(size, alone.cells) for size in allowed)
        return next((size for size in sizes if size and (size.cells >= context or self._is_planned(size))), alone)

    def _shrink(self) -> None:
        """Shrink the KV cache if no session is active, unless it has its planned size and leaves a drafter its memory."""
        if len(self._prefixes) < len(self._kv_caches) or (self._planned_cells and not self._loan.is_reclaimed):
            return
        needed = self._needs(replace(self._occupancy(), shared=0))
        wanted = max(self._initial_cells, 2 * needed.cells)
        frees_drafter = self._loan.is_reclaimed and self._cache_bytes(replace(self._size, cells=wanted)) <= self._loan.limit
        is_copyable = not self._lacks_host_memory_for(self._occupancy().copied_bytes)
        with suppress(DsdError):  # the next session handles a dead worker
            if self._kv_caches and (self._cells > 2 * wanted or frees_drafter) and is_copyable:
                self._rebuild(replace(self._size, cells=wanted))
            elif not self._kv_caches and not self._is_shrunk:
                self._empty_cache(self._initial_cells)

    @contextmanager
    def _copying(self, nbytes: int) -> Iterator[None]:
        """Extend the timeouts of a block that copies `nbytes` in one go."""
        before = self.copy_seconds
        self.copy_seconds += nbytes / MIN_COPY_BYTES_PER_SECOND
        try:
            yield
        finally:
            self.copy_seconds = before
