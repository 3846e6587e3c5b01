"""Frees a span's KV capacity by evicting cached prefixes or resizing the cache, to the sizes that `../sizing/` chooses.

If a GPU's cache must be resized and the host has no memory for the copy, its contents are prefilled again.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.requests import AskFree
from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP, CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.kv_cache.sequences import Pass
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager
from dsd_engine.llama_cpp.kv_manager.pool import KvPool, eviction_cost
from dsd_engine.llama_cpp.loans.projector import projector_loan, reclaimed
from dsd_engine.llama_cpp.sizing.full_attention import Sizing
from dsd_engine.model.swapping import Allocation

PREALLOCATION_ATTEMPTS = 6
"""Each attempt asks for a quarter less, so a card that a game has mostly filled still gets some cells ahead of need."""
CHEAP_EVICTION_SHARE = 1 / 8
"""Prefixes of up to this share of a GPU's contents are evicted, where a resize would copy all of it."""


class Resizer:
    """Decides which prefixes leave and when the KV cache is reallocated. Start at `ensure_capacity`."""

    def __init__(self, context: LlamaContext, manager: FullAttentionManager, pool: KvPool, weight_bytes: int) -> None:
        self._context = context
        self._manager = manager
        self._pool = pool
        self._weight_bytes = weight_bytes
        self._initial_cells = 0
        self._planned_cells = 0
        self._is_serving = False
        self._is_shrunk = False
        self._was_crowded = False
        """Whether the KV cache was last resized for more sessions or cells than its layout has."""

    @property
    def sizing(self) -> Sizing:
        """The sizing of this moment. A resize, an eviction or a reclaimed loan outdates it. Thread-safe."""
        context = self._context
        return self._manager.sizing_class(
            file=context.file,
            options=context.options,
            memory=context.offload,
            gpus=context.gpus,
            weight_bytes=self._weight_bytes,
            size=context.size,
            allocated_bytes=context.allocated_bytes,
            pass_rows=context.pass_limit.rows,
            initial_cells=self._initial_cells,
            planned_cells=self._planned_cells,
            lent_from_bytes=context.loan.lent_from_bytes,
            is_deterministic=context.is_deterministic,
            has_kv_rows=context.has_kv_rows,
            can_roll_back=context.can_roll_back,
            is_empty=not self._pool.resident,
            is_serving=self._is_serving,
        )

    def preallocate(self, nbytes: int) -> None:
        self._is_serving = nbytes > 0
        cells = range(1, self.sizing.most_preallocated_cells + 1)
        self._planned_cells = round_cells(bisect_right(cells, nbytes, key=self._manager.kv_bytes))
        if not nbytes:
            self.shrink()

    def max_cache_bytes(self) -> int | None:
        """Return the size that the KV cache can reach, or None if free memory is unknown."""
        sizing, uncopied = self.sizing, 0
        if sizing.layout and (cells := sizing.most_preallocated_cells):
            uncopied = max(sizing.planned_bytes(replace(sizing.layout, tokens=cells)), self._manager.kv_bytes(cells))
        return self._context.offload.max_cache_bytes(sizing.allocated_bytes, uncopied)

    # -- eviction ------------------------------------------------------------------------------------------------------

    def displaced_by(self, allocation: Allocation) -> list[LlamaSessionCache]:
        pool = self._pool
        if self._regains_snapshots(allocation):
            return self._leaving_for_snapshots(allocation)
        if self._context.worker.ended or self.sizing.holds(wanted := pool.occupancy(allocation)):
            return []
        source = [] if allocation.replaces_source else [each for each in pool.prefixes if each is allocation.source]
        prefixes = [each for each in pool.prefixes if each is not allocation.source]
        self._context.measure_free_memory()  # A game may have started or ended.
        if source_to_drop := self._immovable_source(allocation):
            self._require_fit(allocation, pool.occupancy(Allocation(allocation.tokens), pool.resident))
            return [*prefixes, source_to_drop]
        self._require_fit(allocation, pool.occupancy(allocation, [*prefixes, *source]))
        sizing = self.sizing
        if sizing.needs(wanted).cells <= sizing.size.cells:  # Any prefix frees a sequence, however short it is.
            prefixes.sort(key=eviction_cost)

        def fewest_to_evict(suits: Callable[[Occupancy], bool], least: int = 0) -> list[LlamaSessionCache] | None:
            choices = (prefixes[:count] for count in range(max(0, least), len(prefixes) + 1))
            return next((evicted for evicted in choices if suits(pool.occupancy(allocation, evicted))), None)

        in_place = fewest_to_evict(sizing.holds, 1) if sizing.holds(pool.occupancy(allocation, prefixes)) else None
        if in_place is None:
            fewest = fewest_to_evict(sizing.may_grow_for, len(wanted.capacities) - sizing.max_resident)
            evicted = [*prefixes, *source] if fewest is None else fewest
            # A resize stops running sessions for as long as it copies. Prefixes can leave before it, between their passes.
            if self._planned_cells and pool.has_sessions:
                evicted += [each for each in pool.prefixes if each not in evicted and not pool.would_lose(each)]
            return evicted
        is_cheap = self._planned_cells and sum(map(eviction_cost, in_place)) <= CHEAP_EVICTION_SHARE * wanted.cells
        return in_place if is_cheap or not sizing.may_grow_for(wanted) else []

    def would_move_source(self, allocation: Allocation) -> bool:
        displaced = self.displaced_by(allocation)
        if allocation.source in displaced:
            return True
        is_rebuilt = self._planned_cells > 0 and not self.sizing.holds(self._pool.occupancy(allocation, displaced))
        return allocation.source in self._pool.resident and is_rebuilt

    def evict_until_held(self, size: CacheSize, *, keeps_sharing: bool = True) -> None:
        """Evict the prefixes that no longer fit, because they have stopped sharing cells."""
        for prefix in sorted(self._pool.prefixes, key=eviction_cost):
            occupancy = self._pool.occupancy()
            if self.sizing.needs(occupancy if keeps_sharing else replace(occupancy, shared=0)).cells <= size.cells:
                return
            self._pool.evict(prefix)

    def _immovable_source(self, allocation: Allocation) -> LlamaSessionCache | None:
        """Return the conversation that an allocation continues, if that needs a resize and the host cannot take its copy.

        A refusal would end its request, whereas a client prefills a lost KV cache again. Beside other sessions it can wait.
        """
        pool = self._pool
        source = next((each for each in pool.resident if each is allocation.source), None)
        prefixes = [each for each in pool.prefixes if each is not source]
        if source is None or not allocation.replaces_source or len(pool.resident) > len(prefixes) + 1:
            return None
        is_stuck = self._lacks_host_memory_for(source.nbytes) and not self.sizing.holds(pool.occupancy(allocation, prefixes))
        return source if is_stuck else None

    def _lacks_host_memory_for(self, copied_bytes: int) -> bool:
        """Return whether a GPU's KV cache cannot be copied. The memory plan reserves nothing for that."""
        return self._planned_cells > 0 and not self._context.offload.can_copy(copied_bytes)

    def _regains_snapshots(self, allocation: Allocation) -> bool:
        """Return whether a hybrid's KV cache lacks planned snapshots, and can have them once its cached prefixes have left.

        A running session tries that only in a cache that was resized for others, since a driver may refuse what looks free.
        """
        pool, sizing = self._pool, self.sizing
        lacks_snapshots = self._is_serving and sizing.size.snapshots < sizing.planned_snapshots
        if not (sizing.layout and lacks_snapshots) or self._context.worker.ended:
            return False
        is_running = allocation.replaces_source and allocation.source not in (*pool.prefixes, *pool.stored)
        occupancy = pool.occupancy(allocation, self._leaving_for_snapshots(allocation))
        has_thinned_out = self._was_crowded and not _exceeds(occupancy, sizing.layout)
        if len(occupancy.capacities) > sizing.layout.sessions or (is_running and not has_thinned_out):
            return False
        self._context.measure_free_memory()
        due = sizing.due(occupancy)
        return sizing.is_within_budget(due) and sizing.fits(due, occupancy.copied_bytes)

    def _leaving_for_snapshots(self, allocation: Allocation) -> list[LlamaSessionCache]:
        return [each for each in self._pool.prefixes if not (allocation.replaces_source and each is allocation.source)]

    # -- growing -------------------------------------------------------------------------------------------------------

    def ensure_capacity(self, allocation: Allocation) -> None:
        """Evict prefixes or enlarge the KV cache until an allocation fits. Raises OutOfCapacity."""
        pool = self._pool
        if self._regains_snapshots(allocation):
            for prefix in self._leaving_for_snapshots(allocation):
                pool.evict(prefix)
            self._reclaim_loan_for(pool.occupancy(allocation))
            with suppress(OutOfCapacity):
                self._grow_for(allocation)
        if self._is_shrunk and not pool.resident and self.sizing.allocates_ahead:
            self._context.measure_free_memory()
            with suppress(OutOfCapacity):
                self._grow_for(allocation)
        for prefix in self.displaced_by(allocation):
            pool.evict(prefix)
        if not self.sizing.holds(pool.occupancy(allocation)):
            self._grow_for(allocation)

    def _grow_for(self, allocation: Allocation) -> None:
        context, layout = self._context, self._context.options.layout
        with self._without_projector():
            occupancy = self._pool.occupancy(allocation)
            self._was_crowded = layout is not None and _exceeds(occupancy, layout)
            self._require_fit(allocation, occupancy)
            needed, due = self.sizing.needs_after_resize(occupancy), self.sizing.due(occupancy)
            size = self.sizing.ample(needed, due, occupancy.copied_bytes)
            self._is_shrunk = False
            # The driver may have promised more than it has. Each attempt copies the contents.
            attempts = 2 if self._pool.resident else PREALLOCATION_ATTEMPTS
            min_rows = context.pass_limit.min_rows if self._pool.resident else context.max_rows
            for _ in range(attempts):
                if size == needed:
                    break
                with suppress(OutOfCapacity), context.pass_limit.keeping(min_rows):
                    return self.rebuild(size)
                context.measure_free_memory()  # Or a game has started since it was asked.
                fewer = needed.cells + (size.cells - needed.cells) * 3 // 4 // CELL_STEP * CELL_STEP
                size = replace(size, cells=min(fewer, self.sizing.ample(needed, due, occupancy.copied_bytes).cells))
            self.rebuild(needed)

    def _require_fit(self, allocation: Allocation, occupancy: Occupancy) -> None:
        """Raise OutOfCapacity unless the KV cache holds `occupancy`, or can be resized for it."""
        if len(occupancy.capacities) > (most := self.sizing.max_sessions):
            raise OutOfCapacity(f"{most} sessions are open, the most that llama.cpp can hold", "ask another node")
        if self.sizing.holds(occupancy):
            return
        self._reclaim_loan_for(occupancy)
        with self._without_projector():
            if not self.sizing.can_resize_for(occupancy):
                self._context.loan.lend_beside(self._context.allocated_bytes)
                raise self._refusal(allocation.tokens, self.sizing.needs_after_resize(occupancy))

    def _refusal(self, tokens: int, needed: CacheSize) -> OutOfCapacity:
        size, kv_bytes = self._context.size, self._manager.kv_bytes
        if self._context.file.family.is_recurrent and needed.sequences > size.sequences and needed.cells <= size.cells:
            return OutOfCapacity(f"the recurrent states of another session ({kv_bytes(0)} bytes) do not fit", "ask later")
        need = f"{tokens} tokens need {kv_bytes(tokens)} bytes, more than is left"
        return OutOfCapacity(need, "ask for fewer, or close other programs that use this machine's memory")

    def _reclaim_loan_for(self, occupancy: Occupancy) -> None:
        """Unload the draft model if it has memory that is due to `occupancy`."""
        context, sizing = self._context, self.sizing
        due_bytes = sizing.cache_bytes(sizing.due(occupancy))
        if not context.loan.allows(due_bytes):
            with context.copying(context.allocated_bytes):  # The wait is the beginning of a resize.
                context.loan.reclaim_for(due_bytes, self._free_gpu_bytes if context.gpus else None)
            context.measure_free_memory()

    @contextmanager
    def _without_projector(self) -> Iterator[None]:
        """Keep projectors off the GPUs during the block, since they borrow whatever the KV cache has not allocated yet."""
        context = self._context
        with ExitStack() as reclaim:
            with context.copying(context.allocated_bytes):  # The wait is the beginning of a resize.
                had_projector = bool(context.gpus) and reclaim.enter_context(reclaimed(projector_loan(), self._free_gpu_bytes))
            if had_projector:
                context.measure_free_memory()
            yield

    def _free_gpu_bytes(self) -> int:
        return sum(self._context.send(AskFree()).free_bytes)

    # -- new contexts --------------------------------------------------------------------------------------------------

    def allocate_initial(self) -> None:
        """Allocate the first KV cache of a new worker."""
        self._initial_cells = self.sizing.affordable_initial_cells()
        self._allocate_empty()

    def shrink(self) -> None:
        """Shrink the KV cache if no session is active, unless it has its planned size and leaves a drafter its memory."""
        pool, loan = self._pool, self._context.loan
        if pool.has_sessions or (self._planned_cells and not loan.is_reclaimed):
            return
        sizing, occupancy = self.sizing, pool.occupancy()
        needed = sizing.needs(replace(occupancy, shared=0))
        wanted = replace(sizing.size, cells=max(self._initial_cells, 2 * needed.cells))
        frees_drafter = loan.is_reclaimed and sizing.cache_bytes(wanted) <= loan.limit
        is_copyable = not self._lacks_host_memory_for(occupancy.copied_bytes)
        with suppress(DsdError):  # the next session handles a dead worker
            if pool.resident and (sizing.size.cells > 2 * wanted.cells or frees_drafter) and is_copyable:
                self.rebuild(wanted)
            elif not pool.resident and not self._is_shrunk:
                self._allocate_empty()

    def clean(self) -> None:
        """Rebuild the context after a failed pass. Non-finite values in freed cells corrupt other rows even when masked.

        Cached prefixes, and then the longest sessions, are dropped until the host has memory for a copy of the rest.
        """
        for kv_cache in sorted(self._pool.resident, key=lambda each: (not each.is_kept, -each.nbytes)):
            if self._lacks_host_memory_for(self._pool.occupancy().copied_bytes):
                self._pool.drop(kv_cache)
        self.rebuild(self._context.size)

    def rebuild(self, size: CacheSize) -> None:
        """Resize the KV cache, and move its contents through host memory."""
        context, pool, sizing = self._context, self._pool, self.sizing
        with context.copying(max(context.allocated_bytes, sizing.cache_bytes(size))):
            pool.finish_swaps_in()
            if not sizing.resize_keeps_sharing:
                self.evict_until_held(size, keeps_sharing=False)
                for kv_cache in pool.resident:
                    pool.unshare(kv_cache, 0)
            if due := self._manager.sequences.take_due():  # The cells of closed sessions must not be copied.
                context.run(Pass(due, []), {})
            self._manager.resize(self.sizing, size, pool)
        self._manager.sequences.grow(size.sequences)

    def _allocate_empty(self) -> None:
        self._is_serving = False
        self._manager.allocate_empty(self.sizing, self._pool)
        self._is_shrunk = True


def _exceeds(occupancy: Occupancy, layout: MemoryLayout) -> bool:
    return len(occupancy.capacities) > layout.sessions or occupancy.cells > layout.tokens
