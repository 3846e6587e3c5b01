"""The memory planner: how a machine serves a span. It decides what to give up, and `packing.py` does the sums.

In order of importance:

1. The span fits, with the sessions that the user insists on, or else one. If need be, passes get smaller.
2. As little as possible spills from the GPUs to the host.
3. A draft model has its memory. If it can give way, the KV cache takes that too once a long context needs it.
   One that must spare the context has its memory only if the longest request stays as long.
4. One request can have TARGET_CONTEXT tokens.
5. Passes are large. If they upload weights, that comes before spare sessions. On GPUs alone, context comes first.
6. All other memory is KV cache: for longer requests, then for the draft model's whole context, and for more sessions.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations

from dsd_core.errors import OutOfCapacity
from dsd_core.pipelines.memory.hardware import Hardware
from dsd_core.pipelines.memory.layout import PASS_ROWS, MemoryLayout
from dsd_core.pipelines.memory.model_parts import ModelParts
from dsd_core.pipelines.memory.packing import INITIAL_CACHE_TOKENS, Demand, Packer

TARGET_CONTEXT = 32_768
"""The tokens of one request that a node aims at. A coding agent's first prompt alone has up to half as many."""
REQUEST_SHARE = 7 / 8
"""The share of a node's KV cache that one request may reserve, or one peer may hold beyond its quota. The rest is left to
others: without it, a session that holds one byte could lock them all out."""
SMALL_PASS_ROWS = (256, 128, 64)
"""The pass sizes for a span that does not fit with PASS_ROWS."""
LARGE_PASS_ROWS = (4096, 2048, 1024)
"""The pass sizes for a span whose passes may have a high fixed cost. The stage measures how many rows pay."""
MAX_SLOWDOWN = 4 / 3
"""The factor by which a longer context may slow the decoding of a span, by moving layers to a slower GPU or experts to the
host. These are the usual ways to run a large model, so they must hold an agent's request."""
MAX_CPU_SLOWDOWN = 1.1
"""The same if layers spill to the CPU, which is slow enough already."""
MAX_PASS_SLOWDOWN = 1.2
"""The same for larger passes, if each pass uploads weights. They make a prefill several times faster."""
MAX_DRAFTER_SLOWDOWN = 1.3
"""The same for a draft model's memory. Speculation usually gains more than this."""
DRAFTER_FACTORS = (4, 2)
"""The multiples of its least memory that a draft model gets, if as much again is spare. It then needs no window."""
RETRY_SHARES = (0.9, 0.75, 0.5, 0.25, 0.0)
"""After a load has run out of memory: the shares of its planned GPU memory that the next attempts may take."""
MAX_SPREAD_TOKENS = 1 << 24
"""A KV cache that fills any GPUs. Planning for the largest that fits divides the layers by the GPUs' memory."""
CACHE_STEP = 256
"""The granularity of a KV cache, in tokens."""


@dataclass(frozen=True, slots=True)
class Workload:
    """The requests that a node plans for."""

    context_length: int
    """The tokens of a session. The planner never goes below it."""
    sessions: int
    """How many such sessions the node should hold."""
    min_sessions: int
    max_context: int
    """The model's own limit."""
    drafter_bytes: int = 0
    """The memory to leave free on the fastest device for a draft model, if the span can spare it."""
    drafter_gives_way: bool = False
    """Whether the draft model can be unloaded while the KV cache needs its memory."""
    drafter_spares_context: bool = False
    """Whether a span rather goes without the draft model than with a shorter context."""


class MemoryPlanner:
    """Plans the spans of one model on one machine."""

    def __init__(self, parts: ModelParts, hardware: Hardware, workload: Workload) -> None:
        self.hardware = hardware
        self.workload = workload
        self._packer = Packer(parts)
        self.num_layers, self.refused = len(parts.layers), parts.refused
        tokens = workload.context_length * workload.min_sessions
        # Add the share that a request cannot reserve. For a short context, the headroom covers it.
        if tokens > INITIAL_CACHE_TOKENS:
            tokens = max(tokens, _cache_for(workload.context_length))
        self._least = Demand(tokens, workload.min_sessions, PASS_ROWS)

    def for_context(self, context_length: int) -> "MemoryPlanner":
        return MemoryPlanner(self._packer.parts, self.hardware, replace(self.workload, context_length=context_length))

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
        size = self._packer.parts.size(workload.context_length, workload.min_sessions)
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
        layout = self._packer.fastest(span, self.hardware, Demand(tokens, sessions, PASS_ROWS))
        return span not in self.refused and layout is not None and not layout.spills

    def layout(self, span: range) -> MemoryLayout | None:
        """Return how the machine should serve the span, or None if it cannot."""
        if span in self.refused:
            return None
        workload = self.workload
        shared = self._beside_drafter(span) if workload.drafter_bytes else None
        if shared and (not workload.drafter_spares_context or self.context_tokens(shared) == workload.max_context):
            return shared
        layout = self._fill(span, self.hardware)
        if shared and layout and self.context_tokens(shared) >= self.context_tokens(layout):
            return shared
        return (self._lending(layout) if layout and workload.drafter_bytes and workload.drafter_gives_way else None) or layout

    def attempts(self, span: range) -> Iterator[MemoryLayout]:
        """Yield the span's layout, and then ever smaller ones, for as long as loading runs out of memory."""
        if (first := self.layout(span)) is None:
            return
        yield first
        # The KV cache is allocated later, so a load that fails says that even the rest was too much.
        loaded = self._packer.like(first, self.hardware, replace(self._least, pass_rows=first.pass_rows)) or first
        used, last = {gpu.name: gpu.nbytes for gpu in loaded.gpus}, first
        for share in RETRY_SHARES:
            budgets = [int(share * used.get(gpu.name, gpu.budget)) for gpu in self.hardware.gpus]
            smaller = self._fill(span, self.hardware.with_budgets(budgets))
            if smaller is not None and not smaller.loads_like(last):
                yield (last := smaller)
        if last.pass_rows > SMALL_PASS_ROWS[-1]:
            yield replace(last, pass_rows=SMALL_PASS_ROWS[-1])

    def context_tokens(self, layout: MemoryLayout) -> int:
        """Return the tokens that one request may use."""
        return min(self.workload.max_context, int(layout.tokens * REQUEST_SHARE))

    def large_pass_bytes(self, layout: MemoryLayout) -> int:
        """Return by how much the buffers of the layout's largest pass exceed the activations of a usual one."""
        if layout.pass_rows <= PASS_ROWS:
            return 0
        mask = self._packer.mask_bytes(Demand(layout.tokens, self._least.sessions, layout.pass_rows))
        return (layout.pass_rows - PASS_ROWS) * self._packer.parts.row_bytes + mask

    def _spans(self) -> list[range]:
        return [span for ends in combinations(range(self.num_layers + 1), 2) if (span := range(*ends)) not in self.refused]

    def _has_memory_for(self, span: range) -> bool:
        return self._packer.fastest(span, self.hardware, replace(self._least, pass_rows=SMALL_PASS_ROWS[-1])) is not None

    def _smallest(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        demands = (replace(self._least, pass_rows=rows) for rows in (PASS_ROWS, *SMALL_PASS_ROWS))
        return next(filter(None, (self._packer.fastest(span, hardware, demand) for demand in demands)), None)

    def _fill(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        if (layout := self._smallest(span, hardware)) is None:
            return None
        demand = replace(self._least, pass_rows=layout.pass_rows)
        contexts = (min(self.workload.max_context, TARGET_CONTEXT >> halvings) for halvings in range(4))
        longer = (tokens for context in contexts if (tokens := _cache_for(context)) > demand.tokens)
        slowdown = MAX_CPU_SLOWDOWN if layout.cpu_layers else MAX_SLOWDOWN
        layout = self._upgrade(layout, hardware, (replace(demand, tokens=tokens) for tokens in longer), slowdown)
        layout = self._with_context_of_slower_gpus(layout, hardware)
        return self._with_all_memory(self._with_large_passes(layout, hardware), hardware)

    def _beside_drafter(self, span: range) -> MemoryLayout | None:
        """Lay out a span in the memory that the draft model leaves. Return None if it then does not fit, or is too slow."""
        workload, rest = self.workload, self.hardware.without(self.workload.drafter_bytes)
        alone, beside = self._smallest(span, self.hardware), self._smallest(span, rest)
        if not (alone and beside and beside.layer_units <= MAX_DRAFTER_SLOWDOWN * alone.layer_units):
            return None
        shared = self._fill(span, rest) or beside
        if not workload.drafter_gives_way or self.context_tokens(shared) == workload.max_context:
            return self._with_drafter(shared, workload.drafter_bytes)
        return self._lending(self._with_all_memory(shared, self.hardware))

    def _with_drafter(self, layout: MemoryLayout, least: int) -> MemoryLayout:
        """Reserve the `least` bytes that a layout leaves to a draft model, or more if that costs the layout nothing."""
        demand = Demand(layout.tokens, self._least.sessions, layout.pass_rows)

        def beside(reserved: int) -> MemoryLayout | None:
            other = self._packer.like(layout, self.hardware.without(reserved), demand)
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
            beside = self._packer.like(layout, rest, Demand(tokens, self._least.sessions, layout.pass_rows))
            return beside is None or on_fastest(beside) < on_fastest(layout)

        sizes = range(min(INITIAL_CACHE_TOKENS, self._least.tokens), layout.tokens + 1, CACHE_STEP)
        if not (count := bisect_left(sizes, True, key=displaces_drafter)):
            return None
        cache = self._packer.cache_bytes(layout.span, Demand(sizes[count - 1], self._least.sessions, layout.pass_rows))
        return replace(layout, reserved_bytes=reserved, cache_beside_drafter=cache)

    def _with_context_of_slower_gpus(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Do not let a small, fast GPU cost the context that the other GPUs alone would give. It still speeds the span up."""
        target = _cache_for(min(self.workload.max_context, TARGET_CONTEXT))
        if layout.spills or layout.tokens >= target or len(hardware.gpus) < 2:
            return layout
        alone = self._fill(layout.span, replace(hardware, gpus=hardware.gpus[1:]))
        if alone is None or alone.spills or alone.tokens <= layout.tokens:
            return layout
        most = Demand(min(alone.tokens, _cache_for(self.workload.max_context)), self._least.sessions, layout.pass_rows)
        layout = self._upgrade(layout, hardware, [replace(most, tokens=min(most.tokens, target))], math.inf)
        return self._upgrade(layout, hardware, [most], MAX_SLOWDOWN)

    def _with_large_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        workload, parts = self.workload, self._packer.parts
        if layout.uploads:
            demands = (Demand(layout.tokens, self._least.sessions, rows) for rows in LARGE_PASS_ROWS)
            return self._upgrade(layout, hardware, demands, MAX_PASS_SLOWDOWN)
        if not parts.row_bytes or (layout.gpus and parts.active_share == 1):
            return layout  # A GPU is saturated by PASS_ROWS rows, unless they are spread over many experts.
        context = workload.max_context if layout.gpus else min(workload.max_context, TARGET_CONTEXT)
        tokens = max(_cache_for(context), workload.context_length * workload.sessions)
        sizes = LARGE_PASS_ROWS[1:] if layout.gpus else LARGE_PASS_ROWS
        return self._upgrade(layout, hardware, (Demand(tokens, workload.sessions, rows) for rows in sizes), 1.0)

    def _upgrade(self, layout: MemoryLayout, hardware: Hardware, demands: Iterable[Demand], slowdown: float) -> MemoryLayout:
        """Return the layout of the first demand that costs at most `slowdown`, and needs no further kind of spilling."""
        for demand in demands:
            larger = self._packer.fastest(layout.span, hardware, demand)
            if larger is None or _slowest_tier(larger) > _slowest_tier(layout):
                continue
            if larger.layer_units <= slowdown * layout.layer_units:
                return larger
        return layout

    def _with_all_memory(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Give the KV cache all that it can use without slowing the span. Layers may move on to an equally fast GPU."""

        def grown(tokens: int) -> MemoryLayout | None:
            larger = self._packer.like(layout, hardware, Demand(tokens, self._least.sessions, layout.pass_rows))
            return larger if larger and (hardware.spreads or larger.layer_units <= layout.layer_units) else None

        workload = self.workload
        most = max(_cache_for(workload.max_context), workload.context_length * workload.sessions)
        if len(hardware.gpus) > 1:  # A loaded span cannot move layers to free memory for more sessions.
            most = max(most, MAX_SPREAD_TOKENS if hardware.spreads else workload.max_context * workload.sessions)
        sizes = range(layout.tokens + CACHE_STEP, most + CACHE_STEP, CACHE_STEP)
        count = bisect_left(sizes, True, key=lambda tokens: grown(tokens) is None)
        return (grown(sizes[count - 1]) if count else None) or layout


def _slowest_tier(layout: MemoryLayout) -> int:
    """Return 0 without spilling, 1 with experts on the host, 2 with layers on the CPU, and 3 if no GPU is left in use."""
    return layout.spills * (1 + bool(layout.cpu_layers) + (not layout.gpus))


def _cache_for(context: int) -> int:
    """Return the KV cache, in tokens, in which one request may use `context` tokens."""
    return math.ceil(context / REQUEST_SHARE)
