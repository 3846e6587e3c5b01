"""The memory planner: it decides which weights of a span go to which device, and how large the KV cache is.

This is llama.cpp's `--fit` together with vLLM's sizing of the KV cache, computed from the model's header. A weight "spills" if
it is offloaded to host memory for lack of GPU memory. `MemoryPlanner.layout` takes three steps:

1. `layout_search.py` chooses the offloading, the type of KV cache and the least context, by predicted time per token.
2. Spare memory goes to larger prefill batches (`pass_rows`, llama.cpp's `n_ubatch`), and all the rest to the KV cache.
3. A draft model gets memory if it gains more than that costs. One that can be unloaded may borrow from the KV cache instead.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, cached_property
from itertools import combinations

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory import objective
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.layout import CACHE_STEP, PASS_ROWS, TILE_ROWS, MemoryLayout
from dsd_core.planning.memory.layout_search import LayoutSearch, ScoredLayout
from dsd_core.planning.memory.model_parts import ModelParts
from dsd_core.planning.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT
from dsd_core.planning.memory.packing import INITIAL_CACHE_TOKENS, MemoryDemand, Packer
from dsd_core.planning.memory.workload import Workload

LARGE_PASS_ROWS = (4096, 2048, 1024)
"""The prefill batch sizes for a span whose passes may have a high fixed cost. The stage measures how many rows pay."""
GPU_CONVERSATIONS, CPU_CONVERSATIONS = 6, 3
"""The most conversations with preallocated recurrent states or sliding windows: on a GPU, four agents and two chats."""
CONVERSATIONS_SHARE = 1 / 8
"""The largest share of the context that is given up for those conversations. Without them, each change of chat is a swap."""
DRAFTER_FACTORS = (4, 2)
"""The multiples of its least memory that a draft model gets, if as much again is spare. It then needs no window."""
RETRY_SHARES = (0.9, 0.75, 0.5, 0.25, 0.0)
"""The shares of the planned GPU memory that further attempts may take, after a load has run out of memory."""
MAX_SPREAD_TOKENS = 1 << 24
"""A KV cache size that no GPUs hold. Planning for the largest that fits divides the layers by the GPUs' memory."""


class MemoryPlanner:
    """Plans the spans of one model on one machine."""

    def __init__(self, parts: ModelParts, hardware: Hardware, workload: Workload) -> None:
        self.parts = parts
        self.hardware = hardware
        self.workload = workload
        self.num_layers, self.refused = len(parts.layers), parts.refused
        self.search = LayoutSearch(parts, workload, may_quantise=bool(hardware.gpus))
        self._min_demand = self.search.min_demand
        self._best: dict[range, ScoredLayout | None] = {}

    def for_context(self, context_length: int) -> "MemoryPlanner":
        return MemoryPlanner(self.parts, self.hardware, replace(self.workload, context_length=context_length))

    @cached_property
    def allowed(self) -> list[range] | None:
        """The spans at which the model can be cut, or None if it can be cut anywhere."""
        return self._spans() if self.refused else None

    @cached_property
    def fitting_spans(self) -> frozenset[range]:
        """The spans that fit fully, or if none does, those that fit in any way. Raises OutOfCapacity if there are none."""
        spans = self._spans()
        if fitting := frozenset(filter(self.fits_fully, spans)) or frozenset(filter(self.fits, spans)):
            return fitting
        hardware, workload = self.hardware, self.workload
        size = self.parts.size(workload.context_length, workload.min_sessions)
        smallest = min(spans, key=lambda span: (size.span_bytes(span), len(span)))
        what = "a layer" if len(smallest) == 1 else f"the smallest part, {len(smallest)} layers,"
        usable = f"{hardware.fast_bytes} can be used"
        if hardware.gpus and hardware.host_budget is not None:
            usable += f" on GPUs, with {hardware.host_budget} beside them"
        needs = f"{size.span_bytes(smallest)} bytes of memory"
        raise OutOfCapacity(f"{what} of the model needs {needs} and {usable}", "serve a smaller model")

    def fits(self, span: range) -> bool:
        """Return whether the span can be served in any way."""
        return span not in self.refused and self._has_memory_for(span)

    def widest(self, start: int) -> range:
        """Return the longest span from `start` on that can be served; empty if there is none."""
        stops = range(start + 1, self.num_layers + 1)
        count = bisect_left(stops, True, key=lambda stop: not self._has_memory_for(range(start, stop)))
        spans = (range(start, stop) for stop in reversed(stops[:count]))
        return next((span for span in spans if span not in self.refused), range(start, start))

    def fits_fully(self, span: range) -> bool:
        """Return whether the span can be served with all sessions, and without spilling."""
        sessions = self.workload.sessions
        tokens = max(self._min_demand.tokens, self.workload.context_length * sessions)
        layout = self.search.packers[0].fastest(span, self.hardware, MemoryDemand(tokens, sessions, PASS_ROWS))
        return span not in self.refused and layout is not None and not layout.spills

    def best(self, span: range) -> ScoredLayout | None:
        """Return the span's layout with the lowest score, before any spare memory is given out; None if it does not fit."""
        if span not in self._best:
            self._best[span] = None if span in self.refused else self.search.best(span, self.hardware)
        return self._best[span]

    def layout(self, span: range) -> MemoryLayout | None:
        """Return how the machine should serve the span, or None if it cannot."""
        if (best := self.best(span)) is None:
            return None
        alone = self._use_spare_memory(best.layout, self.hardware)
        if not self.workload.drafter_bytes:
            return alone
        return self._place_larger_drafter(alone) or self._place_drafter(alone) or alone

    def attempts(self, span: range) -> Iterator[MemoryLayout]:
        """Yield the span's layout, and then ever smaller ones, for as long as loading runs out of memory."""
        if (first := self.layout(span)) is None:
            return
        yield first
        # The KV cache is allocated later, so a load that fails says that even the rest was too much.
        loaded = self._repack(first, self.hardware, tokens=self._min_demand.tokens, snapshots=0) or first
        used, last = {gpu.name: gpu.nbytes for gpu in loaded.gpus}, first
        for share in RETRY_SHARES:
            budgets = [int(share * used.get(gpu.name, gpu.budget)) for gpu in self.hardware.gpus]
            smaller = self._search_again(first, self.hardware.with_budgets(budgets))
            if smaller is not None and not smaller.loads_like(last):
                yield (last := smaller)
        if last.pass_rows > TILE_ROWS:
            yield replace(last, pass_rows=TILE_ROWS)

    def context_tokens(self, layout: MemoryLayout) -> int:
        """Return the tokens that one request may use."""
        return self.workload.context_in(layout.tokens)

    def has_own_drafter(self, layout: MemoryLayout) -> bool:
        """Return whether a layout leaves memory for the node's own draft model, besides any that the gateway borrows."""
        if not (layout.reserved_bytes and self.workload.drafter_gives_way):
            return layout.reserved_bytes > 0
        rest = self.hardware.without(layout.reserved_bytes + self.workload.drafter_bytes)
        beside = self._repack(layout, rest, sessions=layout.sessions)
        return beside is not None and beside.loads_like(layout)

    def packer_of(self, layout: MemoryLayout) -> Packer:
        return self.search.packers[layout.quantises_kv]

    def shared_cache_bytes(self, layout: MemoryLayout) -> int:
        """Return the KV cache bytes that a lone session does not reserve: snapshots, and others' states or windows."""
        packer = self.packer_of(layout)
        lone = MemoryDemand(layout.tokens, 1, layout.pass_rows)
        return packer.cache_bytes(layout.span, MemoryDemand.of(layout)) - packer.cache_bytes(layout.span, lone)

    def large_pass_bytes(self, layout: MemoryLayout) -> int:
        """Return by how much the buffers of the layout's largest pass exceed the activations of a usual one."""
        if layout.pass_rows <= PASS_ROWS:
            return 0
        return (layout.pass_rows - PASS_ROWS) * self.parts.row_bytes + self.packer_of(layout).mask_bytes(
            MemoryDemand.of(layout)
        )

    def _spans(self) -> list[range]:
        return [span for ends in combinations(range(self.num_layers + 1), 2) if (span := range(*ends)) not in self.refused]

    def _has_memory_for(self, span: range) -> bool:
        return any(packer.fastest(span, self.hardware, self.search.smallest_demand) for packer in self.search.packers)

    def _repack(self, layout: MemoryLayout, hardware: Hardware, **changes: int) -> MemoryLayout | None:
        """Return `layout` with the same offloading but `changes` to its demand, or None if that does not fit `hardware`."""
        demand = MemoryDemand(layout.tokens, self._min_demand.sessions, layout.pass_rows, layout.snapshots)
        return self.packer_of(layout).like(layout, hardware, replace(demand, **changes) if changes else demand)

    def _search_again(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout | None:
        """Search again within the budgets of `hardware`, keeping the layout's type of KV cache."""
        best = self.search.best_with(self.packer_of(layout), layout.span, hardware)
        return self._use_spare_memory(best.layout, hardware) if best else None

    # -- step 2: spare memory ------------------------------------------------------------------------------------------

    def _use_spare_memory(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        layout = self.search.with_upload_passes(layout, hardware)
        return self._grow_kv_cache(self._grow_prefill_batch(layout, hardware), hardware)

    def _grow_prefill_batch(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Return the layout with the largest useful prefill batch that costs neither decode speed nor context."""
        workload, parts = self.workload, self.parts
        if not parts.row_bytes or (layout.gpus and parts.active_share == 1):
            return layout  # A GPU is saturated by PASS_ROWS rows, unless they are spread over many experts.
        context = workload.given_context or (workload.max_context if layout.gpus else AGENT_CONTEXT)
        if len(layout.span) < self.num_layers:
            context = max(context, TARGET_CONTEXT)  # The split may aim at this much for another machine's owner.
        tokens = self._cells_for_all_sessions(context)
        useful = LARGE_PASS_ROWS[1:] if layout.gpus and not layout.uploads else LARGE_PASS_ROWS
        sizes = (rows for rows in useful if rows > layout.pass_rows)
        larger = (self._repack(layout, hardware, tokens=tokens, sessions=workload.sessions, pass_rows=rows) for rows in sizes)
        return next((each for each in larger if each and each.relative_time <= layout.relative_time), layout)

    def _grow_kv_cache(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Give all spare memory to the KV cache: to a long context, and in a hybrid or sliding-window model to more chats."""
        longest = self._largest_kv_cache(layout, hardware, self._min_demand.sessions, layout.tokens) or layout
        has_memory_per_session = layout.snapshots or (layout.gpus and self.parts.window_tokens)
        if not has_memory_per_session:
            return longest
        workload, context = self.workload, self.context_tokens(longest)
        level = min(context, workload.given_context * workload.sessions) or objective.context_level(context) or context
        kept_context = max(level, (1 - CONVERSATIONS_SHARE) * (workload.request_share * longest.tokens))
        min_tokens = min(longest.tokens, max(workload.cells_for(kept_context), self._min_demand.tokens))
        counts = range(GPU_CONVERSATIONS if layout.gpus else CPU_CONVERSATIONS, longest.sessions, -1)
        layouts = (self._largest_kv_cache(layout, hardware, sessions, min_tokens) for sessions in counts)
        return next(filter(None, layouts), longest)

    def _largest_kv_cache(
        self, layout: MemoryLayout, hardware: Hardware, sessions: int, min_tokens: int
    ) -> MemoryLayout | None:
        """Return the layout with the largest KV cache that does not slow decoding, or None if `min_tokens` do not fit."""
        workload = self.workload
        max_tokens = self._cells_for_all_sessions(workload.max_context)
        if len(hardware.gpus) > 1:  # A loaded span cannot move layers to free memory for more sessions.
            max_tokens = max(max_tokens, MAX_SPREAD_TOKENS if hardware.spreads else workload.max_context * workload.sessions)

        @cache
        def grown(tokens: int) -> MemoryLayout | None:
            larger = self._repack(layout, hardware, tokens=tokens, sessions=sessions)
            return larger if larger and (hardware.spreads or larger.relative_time <= layout.relative_time) else None

        if (smallest := grown(min_tokens)) is None:
            return None
        sizes = range(min_tokens, max(min_tokens, max_tokens) + CACHE_STEP, CACHE_STEP)
        guess = 1 + self.packer_of(layout).spare_tokens(smallest, hardware) // CACHE_STEP
        return grown(sizes[first_true(sizes, lambda tokens: grown(tokens) is None, guess) - 1])

    def _cells_for_all_sessions(self, context: int) -> int:
        """Return the KV cells for one request of `context` tokens, and at least those for all the wanted sessions."""
        return max(self.workload.cells_for(context), self.workload.context_length * self.workload.sessions)

    # -- step 3: the draft model. `alone` is the layout without it, and `beside` one that leaves it memory ------------------

    def _place_larger_drafter(self, alone: MemoryLayout) -> MemoryLayout | None:
        """Return the layout that leaves memory for the larger draft model, or None unless that memory is spare."""
        workload = self.workload
        if not workload.larger_drafter_bytes or alone.spills:
            return None
        larger = MemoryPlanner(self.parts, self.hardware, replace(workload, drafter_bytes=workload.larger_drafter_bytes))
        return larger._drafter_in_spare_memory(alone, workload.context_beside_drafter)

    def _place_drafter(self, alone: MemoryLayout) -> MemoryLayout | None:
        """Return the layout that leaves memory for the draft model, or None if that is not worth it."""
        workload = self.workload
        is_beside_head = workload.has_head and not workload.is_drafter_named
        if is_beside_head and not workload.is_distant:
            return None if alone.spills else self._drafter_in_spare_memory(alone, AGENT_CONTEXT)
        if alone.spills and not workload.drafter_may_spill:
            return None
        if shared := self._drafter_in_spare_memory(alone, workload.context_beside_drafter):
            return shared
        shared = self._drafter_in_own_memory(alone, objective.SURPLUS_SLOWDOWN if is_beside_head else objective.DRAFTER_GAIN)
        if shared and (workload.drafter_may_spill or not shared.spills):
            return shared
        return self._drafter_in_kv_cache(alone) if workload.drafter_gives_way else None

    def _drafter_in_spare_memory(self, alone: MemoryLayout, context: int) -> MemoryLayout | None:
        """Put the draft model into memory that `context` tokens leave, without slowing the span. None if there is none."""
        rest = self.hardware.without(self.workload.drafter_bytes)
        beside = self._repack(alone, rest, tokens=max(self.workload.cells_for(context), self._min_demand.tokens))
        if beside is None or beside.relative_time > alone.relative_time:
            return None
        return self._settle_context(self._grow_kv_cache(beside, rest), alone)

    def _drafter_in_own_memory(self, alone: MemoryLayout, gain: float) -> MemoryLayout | None:
        """Lay out a span in the memory that the draft model leaves. Return None if that slows it by more than `gain`."""
        beside = self._search_again(alone, self.hardware.without(self.workload.drafter_bytes))
        if beside is None or beside.relative_time > gain * alone.relative_time or beside.snapshots < alone.snapshots:
            return None
        return self._settle_context(beside, alone)

    def _settle_context(self, beside: MemoryLayout, alone: MemoryLayout) -> MemoryLayout | None:
        """Reserve the memory that `beside` leaves. If that shortens the context, borrow it instead where that is allowed."""
        workload, context = self.workload, self.context_tokens(alone)
        if workload.drafter_gives_way and self.context_tokens(beside) < workload.max_context:
            grown = self._grow_kv_cache(beside, self.hardware)
            return self._drafter_in_kv_cache(grown if self.context_tokens(grown) > context else alone)
        if workload.drafter_spares_context and not workload.given_context and self.context_tokens(beside) < context:
            return None
        return self._reserve_for_drafter(beside, workload.drafter_bytes)

    def _reserve_for_drafter(self, layout: MemoryLayout, least: int) -> MemoryLayout:
        """Reserve the `least` bytes that a layout leaves to a draft model, or more if that costs the layout nothing."""

        def beside(reserved: int) -> MemoryLayout | None:
            other = self._repack(layout, self.hardware.without(reserved), sessions=layout.sessions)
            return replace(other, reserved_bytes=reserved) if other and other.loads_like(layout) else None

        ample = (beside(factor * least) for factor in DRAFTER_FACTORS if beside((2 * factor - 1) * least))
        return next(ample, None) or replace(layout, reserved_bytes=least)

    def _drafter_in_kv_cache(self, layout: MemoryLayout) -> MemoryLayout | None:
        """Lend a draft model the unused part of the KV cache. Return None if not even a short chat would fit beside it."""
        reserved = self.workload.drafter_bytes
        rest = self.hardware.without(reserved)

        def layers_on_fastest_gpu(each: MemoryLayout) -> int:
            return sum(gpu.layers for gpu in each.gpus if gpu.name == rest.gpus[0].name)

        def displaces_drafter(tokens: int) -> bool:
            beside = self._repack(layout, rest, tokens=tokens, sessions=layout.sessions)
            return beside is None or layers_on_fastest_gpu(beside) < layers_on_fastest_gpu(layout)

        sizes = range(min(INITIAL_CACHE_TOKENS, self._min_demand.tokens), layout.tokens + 1, CACHE_STEP)
        guess = len(sizes) + self.packer_of(layout).spare_tokens(layout, rest) // CACHE_STEP
        fitting_sizes = first_true(sizes, displaces_drafter, guess)
        if not fitting_sizes:
            # A draft model gains more than a prefill batch of twice the size does.
            rows = layout.pass_rows // 2
            halved = self._repack(layout, self.hardware, pass_rows=rows) if rows >= PASS_ROWS else None
            return halved and self._drafter_in_kv_cache(self._grow_kv_cache(halved, self.hardware))
        demand = replace(MemoryDemand.of(layout), tokens=sizes[fitting_sizes - 1])
        cache_bytes = self.packer_of(layout).cache_bytes(layout.span, demand)
        return replace(layout, reserved_bytes=reserved, cache_beside_drafter=cache_bytes)


def first_true(values: range, holds: Callable[[int], bool], guess: int) -> int:
    """Return the index of the first value for which `holds` is true, or `len(values)`. It must be true for all later ones.

    `guess` is the expected index. If it is right, two values are tested. It mostly is, since sizes are nearly linear.
    """
    guess = max(0, min(guess, len(values)))
    if guess < len(values) and not holds(values[guess]):
        return bisect_left(values, True, guess + 1, key=holds)
    if guess == 0 or not holds(values[guess - 1]):
        return guess
    return bisect_left(values, True, 0, guess - 1, key=holds)
