"""The memory planner: how a machine serves a span. It applies the objective (`objective.py`), and `packing.py` does the sums.

1. The span fits, with the sessions and the context that the user insists on. If need be, passes get smaller.
2. As little as possible spills from the GPUs to the host. A q8_0 KV cache may avoid that (`kv_cache_type.py`).
3. A longer context and larger passes may slow the span as far as the objective allows.
4. A draft model has its memory if it gains more than that costs. If it can give way, the KV cache takes that memory too once a
   long context needs it.
5. All other memory is KV cache: for longer requests, then for the draft model's whole context, and for more sessions.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations

from dsd_core.errors import OutOfCapacity
from dsd_core.pipelines.memory import objective
from dsd_core.pipelines.memory.hardware import Hardware
from dsd_core.pipelines.memory.kv_cache_type import AMPLE_CONTEXT_FACTOR, Candidate, prefers_quantised
from dsd_core.pipelines.memory.layout import PASS_ROWS, MemoryLayout, Tier
from dsd_core.pipelines.memory.model_parts import ModelParts
from dsd_core.pipelines.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT
from dsd_core.pipelines.memory.packing import INITIAL_CACHE_TOKENS, Demand, Packer

REQUEST_SHARE = 7 / 8
"""The share of a node's KV cache that one request may reserve, or one peer may hold beyond its quota. The rest is left to
others: without it, a session that holds one byte could lock them all out."""
SMALL_PASS_ROWS = (256, 128, 64)
"""The pass sizes for a span that does not fit with PASS_ROWS."""
LARGE_PASS_ROWS = (4096, 2048, 1024)
"""The pass sizes for a span whose passes may have a high fixed cost. The stage measures how many rows pay."""
DRAFTER_FACTORS = (4, 2)
"""The multiples of its least memory that a draft model gets, if as much again is spare. It then needs no window."""
RETRY_SHARES = (0.9, 0.75, 0.5, 0.25, 0.0)
"""After a load has run out of memory: the shares of its planned GPU memory that the next attempts may take."""
MAX_SPREAD_TOKENS = 1 << 24
"""A KV cache that fills any GPUs. Planning for the largest that fits divides the layers by the GPUs' memory."""
CACHE_STEP = 256
"""The granularity of a KV cache, in tokens."""
SURPLUS_STEP = 16_384
"""The steps in which a context beyond AGENT_CONTEXT is bought with time."""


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
    drafter_may_spill: bool = True
    """Whether the draft model may have memory while weights spill to the host."""
    is_drafter_named: bool = False
    """Whether the user has asked for this draft model. It then keeps its gain beside a head."""
    has_head: bool = False
    """Whether the model has a draft head, on this stage or another. On a LAN, a draft model then gets only spare memory."""
    is_distant: bool = False
    """Whether the swarm has members in other homes. There a draft model keeps the pipeline full, which a head cannot."""
    kept_context: int = 0
    """The tokens that a span keeps beside a head if they fit, whatever time they cost. The head's gain pays for that."""
    last_kv_type: str = ""
    """The type of KV cache that the planner chose when the span was last loaded, or ""."""


class MemoryPlanner:
    """Plans the spans of one model on one machine."""

    def __init__(self, parts: ModelParts, hardware: Hardware, workload: Workload) -> None:
        self.parts = parts
        self.hardware = hardware
        self.workload = workload
        self._packer = Packer(parts)
        self.num_layers, self.refused = len(parts.layers), parts.refused
        tokens = workload.context_length * workload.min_sessions
        # Add the share that a request cannot reserve. For a short context, the headroom covers it.
        if tokens > INITIAL_CACHE_TOKENS:
            tokens = max(tokens, _cache_for(workload.context_length))
        self._least = Demand(tokens, workload.min_sessions, PASS_ROWS)
        self._quantised = MemoryPlanner(parts.quantised, hardware, workload) if parts.quantised and hardware.gpus else None
        self._chosen: dict[range, MemoryPlanner] = {}

    def for_context(self, context_length: int) -> "MemoryPlanner":
        return MemoryPlanner(self.parts, self.hardware, replace(self.workload, context_length=context_length))

    def keeping(self, context: int) -> "MemoryPlanner":
        """Return a planner whose workload has that `kept_context`. It shares this one's sums over the layers."""
        planner = copy(self)
        planner.workload = replace(self.workload, kept_context=context)
        planner._quantised = self._quantised and self._quantised.keeping(context)
        planner._chosen = {}
        return planner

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
        layout = self._packer.fastest(span, self.hardware, Demand(tokens, sessions, PASS_ROWS))
        return span not in self.refused and layout is not None and not layout.spills

    def layout(self, span: range) -> MemoryLayout | None:
        """Return how the machine should serve the span, or None if it cannot."""
        if span in self.refused:
            return None
        if (chosen := self._with_kv_type_for(span)) is not self:
            return _as_quantised(chosen.layout(span))
        alone = self._fill(span, self.hardware)
        if alone is None or not self.workload.drafter_bytes:
            return alone
        return self._beside_drafter(alone) or alone

    def for_target(self, span: range) -> MemoryLayout | None:
        """Return the span's layout if it aimed only at TARGET_CONTEXT, and had no draft model."""
        if span in self.refused:
            return None
        if (chosen := self._with_kv_type_for(span)) is not self:
            return _as_quantised(chosen.for_target(span))
        return self._filled_for_target(span)

    def surplus_units(self, span: range) -> float:
        """Return the layer units that the span spends of the allowance for further context and larger passes."""
        chosen = self._with_kv_type_for(span)
        needed = chosen._needed(span, self.hardware)
        return chosen._with_surplus(needed, self.hardware).layer_units - needed.layer_units if needed else 0.0

    def token_units(self, layout: MemoryLayout) -> float:
        """Return a whole token's time in layer units, if the other layers are as fast as this machine's fastest memory."""
        parts = self.parts
        return layout.layer_units + self.num_layers - len(layout.span) + parts.lm_head_bytes / parts.read_bytes

    def attempts(self, span: range) -> Iterator[MemoryLayout]:
        """Yield the span's layout, and then ever smaller ones, for as long as loading runs out of memory."""
        if (chosen := self._with_kv_type_for(span)) is not self:
            yield from (replace(layout, quantises_kv=True) for layout in chosen.attempts(span))
            return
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
        return (layout.pass_rows - PASS_ROWS) * self.parts.row_bytes + mask

    def _spans(self) -> list[range]:
        return [span for ends in combinations(range(self.num_layers + 1), 2) if (span := range(*ends)) not in self.refused]

    def _has_memory_for(self, span: range) -> bool:
        if self._packer.fastest(span, self.hardware, replace(self._least, pass_rows=SMALL_PASS_ROWS[-1])):
            return True
        return self._quantised is not None and self._quantised._has_memory_for(span)

    def _with_kv_type_for(self, span: range) -> "MemoryPlanner":
        """Return this planner, or the one with a q8_0 KV cache if the span should have that."""
        if self._quantised is None:
            return self
        if span not in self._chosen:
            workload = self.workload
            needed = min(workload.max_context, max(workload.context_length, TARGET_CONTEXT))
            is_quantised = not self._holds_unspilled(span, needed) and prefers_quantised(
                self._candidate(span, needed), self._quantised._candidate(span, needed), needed, workload.last_kv_type
            )
            self._chosen[span] = self._quantised if is_quantised else self
        return self._chosen[span]

    def _holds_unspilled(self, span: range, context: int) -> bool:
        margin = AMPLE_CONTEXT_FACTOR if self.workload.last_kv_type == "q8_0" else 1.0
        tokens = math.ceil(margin * max(self._least.tokens, _cache_for(context)))
        layout = self._packer.fastest(span, self.hardware, replace(self._least, tokens=tokens))
        return layout is not None and not layout.spills

    def _candidate(self, span: range, context: int) -> Candidate | None:
        if (layout := self._filled_for_target(span)) is None:
            return None
        depth_units = self._packer.depth_units(layout, self.hardware, context // 2)
        return Candidate(self.context_tokens(layout), layout.layer_units + depth_units, bool(layout.gpus))

    def _filled_for_target(self, span: range) -> MemoryLayout | None:
        layout = self._for_target(span, self.hardware)
        return layout and self._with_all_memory(layout, self.hardware)

    def _smallest(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        demands = (replace(self._least, pass_rows=rows) for rows in (PASS_ROWS, *SMALL_PASS_ROWS))
        layout = next(filter(None, (self._packer.fastest(span, hardware, demand) for demand in demands)), None)
        is_long = self.workload.context_length > TARGET_CONTEXT
        if is_long and layout and layout.pass_rows == PASS_ROWS and _spills_few_ffn(layout):
            # The buffers of so long a context are large, and each layer that they push to the CPU slows every token.
            halved = self._packer.fastest(span, hardware, replace(self._least, pass_rows=SMALL_PASS_ROWS[0]))
            return halved if halved and halved.layer_units < layout.layer_units else layout
        return layout

    def _fill(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        needed = self._needed(span, hardware)
        return needed and self._with_all_memory(self._with_surplus(needed, hardware), hardware)

    def _needed(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        layout = self._for_target(span, hardware)
        return layout and self._with_upload_passes(self._for_agents(layout, hardware), hardware)

    def _for_target(self, span: range, hardware: Hardware) -> MemoryLayout | None:
        """Return the layout with TARGET_CONTEXT, or with the longest part of it that is worth its time."""
        if (layout := self._smallest(span, hardware)) is None:
            return None
        if (kept := self._demand(layout, self.workload.kept_context)).tokens > layout.tokens:
            layout = self._packer.fastest(span, hardware, kept) or layout
        contexts = (TARGET_CONTEXT >> halvings for halvings in range(4))
        longer = (demand for context in contexts if (demand := self._demand(layout, context)).tokens > layout.tokens)
        # A dense layer reads as fast on the CPU as its feed-forward weights do, so this context is worth that further tier.
        tier = Tier.CPU_LAYERS if layout.host_ffn else None
        upgraded = self._upgrade(layout, hardware, longer, objective.TARGET_SLOWDOWN * layout.layer_units, tier)
        return self._with_context_of_slower_gpus(upgraded, hardware)

    def _for_agents(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Return the layout with AGENT_CONTEXT if that is worth its time, even if experts only then begin to spill."""
        demand = self._demand(layout, AGENT_CONTEXT)
        if demand.tokens <= layout.tokens:
            return layout
        # Stages that spill all pay for this context, each in proportion. Otherwise one stage pays for the whole pipeline.
        base = layout.layer_units if layout.spills else self.token_units(layout)
        limit = layout.layer_units + (objective.AGENT_SLOWDOWN - 1) * base
        longer = self._packer.fastest(layout.span, hardware, demand)
        if longer is None or bool(longer.gpus) != bool(layout.gpus):
            return layout
        if longer.cpu_layers and not layout.cpu_layers:  # They only seem cheap, since a CPU attends slowly.
            return layout
        if longer.host_ffn and not layout.spills and len(layout.span) < self.num_layers:  # A stage should give a layer away.
            return layout
        return longer if longer.layer_units <= limit else layout

    def _with_upload_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        if not _gains_from_large_passes(layout):
            return layout
        sizes = (rows for rows in LARGE_PASS_ROWS if rows <= objective.UPLOAD_PASS_ROWS)
        demands = (Demand(layout.tokens, self._least.sessions, rows) for rows in sizes)
        return self._upgrade(layout, hardware, demands, objective.UPLOAD_SLOWDOWN * layout.layer_units)

    def _with_surplus(self, needed: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Spend the one allowance on further context, and what is left of it on larger passes."""
        is_whole = len(needed.span) == self.num_layers
        limit = needed.layer_units * (objective.SURPLUS_SLOWDOWN if is_whole else 1.0)
        contexts = range(objective.SURPLUS_CONTEXT, AGENT_CONTEXT, -SURPLUS_STEP)
        longer = (demand for context in contexts if (demand := self._demand(needed, context)).tokens > needed.tokens)
        layout = self._upgrade(needed, _up_to_last_used(hardware, needed), longer, limit)
        if not _gains_from_large_passes(layout):
            return self._with_free_large_passes(layout, hardware)
        sizes = (rows for rows in LARGE_PASS_ROWS if rows > layout.pass_rows)
        return self._upgrade(layout, hardware, (Demand(layout.tokens, self._least.sessions, rows) for rows in sizes), limit)

    def _demand(self, layout: MemoryLayout, context: int) -> Demand:
        """Return the demand of a layout's passes and of `context` tokens, or as many as the model has."""
        return Demand(_cache_for(min(self.workload.max_context, context)), self._least.sessions, layout.pass_rows)

    def _beside_drafter(self, alone: MemoryLayout) -> MemoryLayout | None:
        """Return the layout that leaves memory for the draft model, or None if that is not worth it. `alone` leaves none."""
        workload = self.workload
        is_beside_head = workload.has_head and not workload.is_drafter_named
        if is_beside_head and not workload.is_distant:
            return None if alone.spills else self._in_spare_memory(alone, AGENT_CONTEXT)
        if alone.spills and not workload.drafter_may_spill:
            return None
        if shared := self._in_spare_memory(alone, TARGET_CONTEXT if workload.drafter_gives_way else AGENT_CONTEXT):
            return shared
        shared = self._in_reserved_memory(alone, objective.SURPLUS_SLOWDOWN if is_beside_head else objective.DRAFTER_GAIN)
        if shared and (workload.drafter_may_spill or not shared.spills):
            return shared
        return self._lending(alone) if workload.drafter_gives_way else None

    def _in_spare_memory(self, alone: MemoryLayout, context: int) -> MemoryLayout | None:
        """Put the draft model into memory that `context` tokens leave, without slowing the span. None if there is none."""
        rest, demand = self.hardware.without(self.workload.drafter_bytes), self._demand(alone, context)
        beside = self._packer.like(alone, rest, replace(demand, tokens=max(demand.tokens, self._least.tokens)))
        if beside is None or beside.layer_units > alone.layer_units:
            return None
        return self._sharing(self._with_all_memory(beside, rest), alone)

    def _in_reserved_memory(self, alone: MemoryLayout, gain: float) -> MemoryLayout | None:
        """Lay out a span in the memory that the draft model leaves. Return None if that slows it by more than `gain`."""
        beside = self._fill(alone.span, self.hardware.without(self.workload.drafter_bytes))
        return self._sharing(beside, alone) if beside and beside.layer_units <= gain * alone.layer_units else None

    def _sharing(self, beside: MemoryLayout, alone: MemoryLayout) -> MemoryLayout | None:
        """Give a draft model the memory that `beside` leaves. If it can give way, the span keeps the context of `alone`."""
        workload, context = self.workload, self.context_tokens(alone)
        if workload.drafter_gives_way and self.context_tokens(beside) < workload.max_context:
            grown = self._with_all_memory(beside, self.hardware)
            return self._lending(grown if self.context_tokens(grown) > context else alone)
        if workload.drafter_spares_context and self.context_tokens(beside) < context:
            return None
        return self._with_drafter(beside, workload.drafter_bytes)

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
        slower = replace(hardware, gpus=hardware.gpus[1:])
        alone = self._for_target(layout.span, slower)
        if alone is None or alone.spills:
            return layout
        tokens = min(self._with_all_memory(alone, slower).tokens, target)
        if tokens <= layout.tokens:
            return layout
        return self._upgrade(layout, hardware, [Demand(tokens, self._least.sessions, layout.pass_rows)], math.inf)

    def _with_free_large_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Enlarge passes that upload nothing, if that costs neither time nor context."""
        workload, parts = self.workload, self.parts
        if not parts.row_bytes or (layout.gpus and parts.active_share == 1):
            return layout  # A GPU is saturated by PASS_ROWS rows, unless they are spread over many experts.
        context = workload.max_context if layout.gpus else min(workload.max_context, AGENT_CONTEXT)
        tokens = max(_cache_for(context), workload.context_length * workload.sessions)
        sizes = LARGE_PASS_ROWS[1:] if layout.gpus else LARGE_PASS_ROWS
        return self._upgrade(layout, hardware, (Demand(tokens, workload.sessions, rows) for rows in sizes), layout.layer_units)

    def _upgrade(
        self, layout: MemoryLayout, hardware: Hardware, demands: Iterable[Demand], limit: float, tier: Tier | None = None
    ) -> MemoryLayout:
        """Return the layout of the first demand within `limit` layer units, and within `tier` or else that of `layout`."""
        for demand in demands:
            larger = self._packer.fastest(layout.span, hardware, demand)
            if larger and larger.tier <= (tier or layout.tier) and larger.layer_units <= limit:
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


def _as_quantised(layout: MemoryLayout | None) -> MemoryLayout | None:
    return layout and replace(layout, quantises_kv=True)


def _spills_few_ffn(layout: MemoryLayout) -> bool:
    return 0 < layout.host_ffn < len(layout.span) / 2


def _gains_from_large_passes(layout: MemoryLayout) -> bool:
    """A GPU uploads a dense layer in about the time in which it computes PASS_ROWS rows of it. So a few of them cost little."""
    return layout.uploads and not _spills_few_ffn(layout)


def _up_to_last_used(hardware: Hardware, layout: MemoryLayout) -> Hardware:
    """Leave out the GPUs behind a layout's last. A slower one would get the LM head, whose time is not planned."""
    used = {gpu.name for gpu in layout.gpus}
    count = max((number for number, gpu in enumerate(hardware.gpus, 1) if gpu.name in used), default=len(hardware.gpus))
    return replace(hardware, gpus=hardware.gpus[:count])


def _cache_for(context: int) -> int:
    """Return the KV cache, in tokens, in which one request may use `context` tokens."""
    return math.ceil(context / REQUEST_SHARE)
