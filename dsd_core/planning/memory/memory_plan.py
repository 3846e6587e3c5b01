"""The memory planner: how a machine serves a span. `packing.py` does the sums.

1. The layout with the lowest score wins (`layout_search.py`). It has the sessions and the context that the user insists on.
   A context that the user has given is also the longest for which any decode speed is given up.
2. A draft model has its memory if it gains more than that costs. If it can give way, the KV cache takes that memory too once a
   long context needs it.
3. All other memory is KV cache: for longer requests and further conversations, and then for the draft model's whole context.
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
"""The pass sizes for a span whose passes may have a high fixed cost. The stage measures how many rows pay."""
GPU_CONVERSATIONS, CPU_CONVERSATIONS = 6, 3
"""The most conversations that get states or windows ahead of need: four agents and two chats. A CPU resizes quickly."""
CONVERSATIONS_SHARE = 1 / 8
"""The share of a context that they may take, if it keeps its level. Without them, each turn of another chat costs a swap."""
DRAFTER_FACTORS = (4, 2)
"""The multiples of its least memory that a draft model gets, if as much again is spare. It then needs no window."""
RETRY_SHARES = (0.9, 0.75, 0.5, 0.25, 0.0)
"""After a load has run out of memory: the shares of its planned GPU memory that the next attempts may take."""
MAX_SPREAD_TOKENS = 1 << 24
"""A KV cache that fills any GPUs. Planning for the largest that fits divides the layers by the GPUs' memory."""


class MemoryPlanner:
    """Plans the spans of one model on one machine."""

    def __init__(self, parts: ModelParts, hardware: Hardware, workload: Workload) -> None:
        self.parts = parts
        self.hardware = hardware
        self.workload = workload
        self.num_layers, self.refused = len(parts.layers), parts.refused
        self.search = LayoutSearch(parts, workload, may_quantise=bool(hardware.gpus))
        self._least = self.search.least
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
        tokens = max(self._least.tokens, self.workload.context_length * sessions)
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
        alone = self._filled(best.layout, self.hardware)
        if not self.workload.drafter_bytes:
            return alone
        return self._beside_larger_drafter(alone) or self._beside_drafter(alone) or alone

    def attempts(self, span: range) -> Iterator[MemoryLayout]:
        """Yield the span's layout, and then ever smaller ones, for as long as loading runs out of memory."""
        if (first := self.layout(span)) is None:
            return
        yield first
        # The KV cache is allocated later, so a load that fails says that even the rest was too much.
        loaded = self._like(first, self.hardware, tokens=self._least.tokens, snapshots=0) or first
        used, last = {gpu.name: gpu.nbytes for gpu in loaded.gpus}, first
        for share in RETRY_SHARES:
            budgets = [int(share * used.get(gpu.name, gpu.budget)) for gpu in self.hardware.gpus]
            smaller = self._planned_anew(first, self.hardware.with_budgets(budgets))
            if smaller is not None and not smaller.loads_like(last):
                yield (last := smaller)
        if last.pass_rows > TILE_ROWS:
            yield replace(last, pass_rows=TILE_ROWS)

    def context_tokens(self, layout: MemoryLayout) -> int:
        """Return the tokens that one request may use."""
        return self.workload.context_in(layout.tokens)

    def has_own_drafter(self, layout: MemoryLayout) -> bool:
        """Return whether a layout leaves memory for the node's draft model. One that gives way is the gateway's copy."""
        if not (layout.reserved_bytes and self.workload.drafter_gives_way):
            return layout.reserved_bytes > 0
        rest = self.hardware.without(layout.reserved_bytes + self.workload.drafter_bytes)
        beside = self._like(layout, rest, sessions=layout.sessions)
        return beside is not None and beside.loads_like(layout)

    def packer_of(self, layout: MemoryLayout) -> Packer:
        return self.search.packers[layout.quantises_kv]

    def shared_cache_bytes(self, layout: MemoryLayout) -> int:
        """Return what a lone session does not reserve of a layout's KV cache: snapshots, and others' states or windows."""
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
        return any(packer.fastest(span, self.hardware, self.search.smallest) for packer in self.search.packers)

    def _like(self, layout: MemoryLayout, hardware: Hardware, **changes: int) -> MemoryLayout | None:
        """Return a layout with the same parts on the host, for the fewest sessions and with `changes` to its demand."""
        kept = {"tokens": layout.tokens, "pass_rows": layout.pass_rows, "snapshots": layout.snapshots}
        return self.packer_of(layout).like(
            layout, hardware, MemoryDemand(**kept | {"sessions": self._least.sessions} | changes)
        )

    def _planned_anew(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout | None:
        """Return the best layout in other memory that has the same type of KV cache."""
        best = self.search.best_with(self.packer_of(layout), layout.span, hardware)
        return self._filled(best.layout, hardware) if best else None

    def _filled(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        layout = self.search.with_upload_passes(layout, hardware)
        return self._with_all_memory(self._with_free_large_passes(layout, hardware), hardware)

    def _beside_larger_drafter(self, alone: MemoryLayout) -> MemoryLayout | None:
        """Return the layout that leaves memory for the larger draft model, or None unless that memory is spare."""
        workload = self.workload
        if not workload.larger_drafter_bytes or alone.spills:
            return None
        larger = MemoryPlanner(self.parts, self.hardware, replace(workload, drafter_bytes=workload.larger_drafter_bytes))
        return larger._in_spare_memory(alone, workload.context_beside_drafter)

    def _beside_drafter(self, alone: MemoryLayout) -> MemoryLayout | None:
        """Return the layout that leaves memory for the draft model, or None if that is not worth it. `alone` leaves none."""
        workload = self.workload
        is_beside_head = workload.has_head and not workload.is_drafter_named
        if is_beside_head and not workload.is_distant:
            return None if alone.spills else self._in_spare_memory(alone, AGENT_CONTEXT)
        if alone.spills and not workload.drafter_may_spill:
            return None
        if shared := self._in_spare_memory(alone, workload.context_beside_drafter):
            return shared
        shared = self._in_reserved_memory(alone, objective.SURPLUS_SLOWDOWN if is_beside_head else objective.DRAFTER_GAIN)
        if shared and (workload.drafter_may_spill or not shared.spills):
            return shared
        return self._lending(alone) if workload.drafter_gives_way else None

    def _in_spare_memory(self, alone: MemoryLayout, context: int) -> MemoryLayout | None:
        """Put the draft model into memory that `context` tokens leave, without slowing the span. None if there is none."""
        rest = self.hardware.without(self.workload.drafter_bytes)
        beside = self._like(alone, rest, tokens=max(self.workload.cells_for(context), self._least.tokens))
        if beside is None or beside.relative_time > alone.relative_time:
            return None
        return self._sharing(self._with_all_memory(beside, rest), alone)

    def _in_reserved_memory(self, alone: MemoryLayout, gain: float) -> MemoryLayout | None:
        """Lay out a span in the memory that the draft model leaves. Return None if that slows it by more than `gain`."""
        beside = self._planned_anew(alone, self.hardware.without(self.workload.drafter_bytes))
        is_worth_it = beside and beside.relative_time <= gain * alone.relative_time and beside.snapshots >= alone.snapshots
        return self._sharing(beside, alone) if beside and is_worth_it else None

    def _sharing(self, beside: MemoryLayout, alone: MemoryLayout) -> MemoryLayout | None:
        """Give a draft model the memory that `beside` leaves. If it can give way, the span keeps the context of `alone`."""
        workload, context = self.workload, self.context_tokens(alone)
        if workload.drafter_gives_way and self.context_tokens(beside) < workload.max_context:
            grown = self._with_all_memory(beside, self.hardware)
            return self._lending(grown if self.context_tokens(grown) > context else alone)
        if workload.drafter_spares_context and not workload.given_context and self.context_tokens(beside) < context:
            return None
        return self._with_drafter(beside, workload.drafter_bytes)

    def _with_drafter(self, layout: MemoryLayout, least: int) -> MemoryLayout:
        """Reserve the `least` bytes that a layout leaves to a draft model, or more if that costs the layout nothing."""

        def beside(reserved: int) -> MemoryLayout | None:
            other = self._like(layout, self.hardware.without(reserved), sessions=layout.sessions)
            return replace(other, reserved_bytes=reserved) if other and other.loads_like(layout) else None

        ample = (beside(factor * least) for factor in DRAFTER_FACTORS if beside((2 * factor - 1) * least))
        return next(ample, None) or replace(layout, reserved_bytes=least)

    def _lending(self, layout: MemoryLayout) -> MemoryLayout | None:
        """Put a draft model into the memory of a layout's KV cache. Return None if no short chat would fit beside it."""
        reserved = self.workload.drafter_bytes
        rest = self.hardware.without(reserved)

        def on_fastest(each: MemoryLayout) -> int:
            return sum(gpu.layers for gpu in each.gpus if gpu.name == rest.gpus[0].name)

        def displaces_drafter(tokens: int) -> bool:
            beside = self._like(layout, rest, tokens=tokens, sessions=layout.sessions)
            return beside is None or on_fastest(beside) < on_fastest(layout)

        sizes = range(min(INITIAL_CACHE_TOKENS, self._least.tokens), layout.tokens + 1, CACHE_STEP)
        guess = len(sizes) + self.packer_of(layout).spare_tokens(layout, rest) // CACHE_STEP
        if not (count := first_true(sizes, displaces_drafter, guess)):
            # A draft model gains more than the larger half of a pass.
            rows = layout.pass_rows // 2
            halved = self._like(layout, self.hardware, pass_rows=rows) if rows >= PASS_ROWS else None
            return halved and self._lending(self._with_all_memory(halved, self.hardware))
        cache = self.packer_of(layout).cache_bytes(layout.span, replace(MemoryDemand.of(layout), tokens=sizes[count - 1]))
        return replace(layout, reserved_bytes=reserved, cache_beside_drafter=cache)

    def _with_free_large_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Enlarge the passes if that costs neither time nor context."""
        workload, parts = self.workload, self.parts
        if not parts.row_bytes or (layout.gpus and parts.active_share == 1):
            return layout  # A GPU is saturated by PASS_ROWS rows, unless they are spread over many experts.
        context = workload.given_context or (workload.max_context if layout.gpus else AGENT_CONTEXT)
        if len(layout.span) < self.num_layers:
            context = max(context, TARGET_CONTEXT)  # The split may aim at this much for another machine's owner.
        tokens = max(workload.cells_for(context), workload.context_length * workload.sessions)
        useful = LARGE_PASS_ROWS[1:] if layout.gpus and not layout.uploads else LARGE_PASS_ROWS
        sizes = (rows for rows in useful if rows > layout.pass_rows)
        larger = (self._like(layout, hardware, tokens=tokens, sessions=workload.sessions, pass_rows=rows) for rows in sizes)
        return next((each for each in larger if each and each.relative_time <= layout.relative_time), layout)

    def _with_all_memory(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Give the KV cache all that it can use without slowing the span. Layers may move on to an equally fast GPU."""
        workload = self.workload
        most = max(workload.cells_for(workload.max_context), workload.context_length * workload.sessions)
        if len(hardware.gpus) > 1:  # A loaded span cannot move layers to free memory for more sessions.
            most = max(most, MAX_SPREAD_TOKENS if hardware.spreads else workload.max_context * workload.sessions)

        def widest(sessions: int, least: int) -> MemoryLayout | None:
            @cache
            def grown(tokens: int) -> MemoryLayout | None:
                larger = self._like(layout, hardware, tokens=tokens, sessions=sessions)
                return larger if larger and (hardware.spreads or larger.relative_time <= layout.relative_time) else None

            if (shortest := grown(least)) is None:
                return None
            sizes = range(least, max(least, most) + CACHE_STEP, CACHE_STEP)
            guess = 1 + self.packer_of(layout).spare_tokens(shortest, hardware) // CACHE_STEP
            return grown(sizes[first_true(sizes, lambda tokens: grown(tokens) is None, guess) - 1])

        alone = widest(self._least.sessions, layout.tokens) or layout
        if not (layout.snapshots or (layout.gpus and self.parts.window_tokens)):
            return alone
        context = self.context_tokens(alone)
        usable = workload.request_share * alone.tokens
        level = min(context, workload.given_context * workload.sessions) or objective.context_level(context) or context
        kept = max(level, (1 - CONVERSATIONS_SHARE) * usable)
        least = min(alone.tokens, max(workload.cells_for(kept), self._least.tokens))
        counts = range(GPU_CONVERSATIONS if layout.gpus else CPU_CONVERSATIONS, alone.sessions, -1)
        return next(filter(None, (widest(sessions, least) for sessions in counts)), alone)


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
