"""The fastest layout of a span for a given KV cache and pass size.

GPUs are filled with consecutive layers, the fastest first. What they cannot hold spills to the host one step at a time: first
the routed experts of one layer after another, of which a token reads few, and then whole layers. A dense model's feed-forward
weights count here as experts that every token reads, so its attention and its KV cache are the last to leave the GPUs.
"""

from bisect import bisect_left, bisect_right
from dataclasses import astuple, dataclass, replace
from itertools import accumulate

from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.layout import PASS_ROWS, GpuShare, MemoryLayout
from dsd_core.planning.memory.model_parts import LayerParts, ModelParts

INITIAL_CACHE_TOKENS = 4096
"""The KV cache that a span allocates when it loads."""
MAX_PREALLOCATED_CELLS = 1 << 18
"""The most cells that a GPU gets at the first request. llama.cpp scans all cells whenever a draft is dropped, which took 2 ms
per pass for twice this many."""
MASK_BYTES = 2
"""Bytes of the attention mask per row and cached token. A GPU has one copy and the host another."""
QUEUED_PASSES = 8
"""The passes' worth of hidden states that a stage of a pipeline may have queued, merged or unsent."""
CPU_ATTENTION_FACTOR = 4
"""How often a CPU reads a KV cache in a pass: once for each row, and a round usually has three drafts."""


@dataclass(frozen=True, slots=True)
class MemoryDemand:
    """A span's need for memory besides its weights: KV cache, sessions, activations and snapshots."""

    tokens: int
    """The cells of the KV cache, for all sessions together."""
    sessions: int
    pass_rows: int
    snapshots: int = 0

    @classmethod
    def of(cls, layout: MemoryLayout) -> "MemoryDemand":
        return cls(layout.tokens, layout.sessions, layout.pass_rows, layout.snapshots)


class Packer:
    """Lays out the spans of one model. Every sum over layers takes constant time, since placement asks about many spans."""

    def __init__(self, parts: ModelParts, *, quantises_kv: bool = False) -> None:
        self.parts = parts
        self._quantises_kv = quantises_kv
        self._is_dense = any(layer.feed_forward for layer in parts.layers)
        layers = list(map(_with_ffn_as_experts, parts.layers))
        self._sums = [[0, *accumulate(column)] for column in zip(*map(astuple, layers), strict=True)]
        self._known_sums: dict[tuple[int, int], LayerParts] = {}
        self._experts = [0, *accumulate(layer.experts for layer in layers)]
        """The bytes of experts before each layer boundary."""
        self._read_weights = [0, *accumulate(one.weights * parts.runs(layer) for layer, one in enumerate(layers))]
        self._read_experts = [0, *accumulate(one.experts * parts.runs(layer) for layer, one in enumerate(layers))]
        """The bytes of other weights and of experts before each layer boundary, each counted as often as it runs."""
        self._known_residents: dict[MemoryDemand, list[int]] = {}
        self._inseparable_layers = parts.inseparable_layers

    def fastest(self, span: range, hardware: Hardware, demand: MemoryDemand) -> MemoryLayout | None:
        """Return the layout that spills least, or None if the span does not fit in any way."""
        packed = self._least_spill(span, hardware, demand) if hardware.gpus else None
        on_gpus = self._layout(span, hardware, demand, *packed) if packed else None
        return on_gpus or self._on_cpu(span, hardware, demand)

    def _least_spill(self, span: range, hardware: Hardware, demand: MemoryDemand) -> tuple[int, list[GpuShare]] | None:
        """Return the fewest steps of spilling after which the GPUs hold the rest, and their shares."""
        steps = range(len(span) if self._has_cpu_moe(hardware) else 0, 2 * len(span) - self._inseparable_layers + 1)
        if shares := self._pack(span, hardware, demand, steps.start):  # No spill is a case apart: it needs no upload buffer.
            return (steps.start, shares) if steps else None
        for step in range(max(steps.start + 1, self._pooled_steps(span, hardware, demand)), steps.stop):
            if shares := self._pack(span, hardware, demand, step):
                return step, shares
        return None

    def _pooled_steps(self, span: range, hardware: Hardware, demand: MemoryDemand) -> int:
        """Return the steps that a span which spills would need if its GPUs were one. Several need as many, or a few more."""
        if (residents := self._known_residents.get(demand)) is None:
            sums = (self._sum(0, stop) for stop in range(len(self._experts)))
            residents = self._known_residents[demand] = [held.weights + self._cache(held, demand) for held in sums]
        experts, start, stop = self._experts, span.start, span.stop
        buffers = self._buffer_bytes(demand) + self.parts.upload_bytes + self._head_bytes(span, uploads=True)
        budget = sum(gpu.budget for gpu in hardware.gpus) - buffers
        if (for_experts := budget - (residents[stop] - residents[start])) >= 0:
            return bisect_left(experts, experts[stop] - for_experts, start, stop) - start
        return len(span) + bisect_left(residents, residents[stop] - budget, start, stop) - start

    def like(self, layout: MemoryLayout, hardware: Hardware, demand: MemoryDemand) -> MemoryLayout | None:
        """Return a layout for another demand that has the same parts on the host, or None if there is none."""
        span = layout.span
        if not layout.gpus:
            return self._on_cpu(span, hardware, demand)
        step = len(span) + layout.cpu_layers if layout.cpu_layers else layout.host_layers
        shares = self._pack(span, hardware, demand, step)
        return self._layout(span, hardware, demand, step, shares) if shares else None

    def spare_tokens(self, layout: MemoryLayout, hardware: Hardware) -> int:
        """Estimate by how many tokens a layout's KV cache can grow, from the memory that its devices have left."""
        held, demand = self._sum(layout.span.start + layout.cpu_layers, layout.span.stop), MemoryDemand.of(layout)
        spare = sum(gpu.budget for gpu in hardware.gpus) - sum(gpu.nbytes for gpu in layout.gpus)
        return spare // max(1, held.token_bytes + len(layout.gpus) * self._cell_buffer_bytes(demand))

    def _layout(
        self, span: range, hardware: Hardware, demand: MemoryDemand, step: int, shares: list[GpuShare]
    ) -> MemoryLayout | None:
        """Return the layout after `step` steps of spilling, or None if the host lacks the memory for it."""
        parts, (cpu_stop, experts_stop) = self.parts, _stops(span, step)
        on_cpu, experts = self._sum(span.start, cpu_stop), self._experts[experts_stop] - self._experts[span.start]
        weights = on_cpu.weights + (0 if self._has_cpu_moe(hardware) else experts)
        cpu_cache = self._cache(on_cpu, demand)
        spilled = weights + cpu_cache
        host = on_cpu.weights + experts + cpu_cache
        host += demand.pass_rows * parts.row_bytes if host > 0 else 0
        host += parts.host_ends.nbytes(starts=span.start == 0, ends=span.stop == len(parts.layers))
        host += self._working_bytes(span, hardware, demand, MAX_PREALLOCATED_CELLS)
        unified = sum(gpu.host_bytes(share.nbytes) for gpu, share in zip(hardware.gpus, shares, strict=True))
        if _exceeds(host + unified, hardware.host_budget) or _exceeds(spilled, hardware.spill_budget):
            return None

        seconds = self._read_bytes(span.start, cpu_stop, span.start, experts_stop) / hardware.host_bytes_per_second
        start = cpu_stop
        for gpu, share in zip(hardware.gpus, shares, strict=True):
            stop = start + share.layers
            seconds += self._read_bytes(start, stop, min(stop, max(start, experts_stop)), stop) / gpu.bytes_per_second
            start = stop
        divided_layers = experts_stop - span.start if experts else 0
        return MemoryLayout(
            span,
            gpus=tuple(share for share in shares if share.layers),
            cpu_layers=cpu_stop - span.start,
            host_experts=0 if self._is_dense else divided_layers,
            pass_rows=demand.pass_rows,
            tokens=demand.tokens,
            host_bytes=host,
            relative_time=self._relative_time(span, hardware, seconds),
            spills=spilled > 0,
            spilled_bytes=weights,
            host_ffn=divided_layers if self._is_dense else 0,
            quantises_kv=self._quantises_kv,
            sessions=demand.sessions,
            snapshots=demand.snapshots,
        )

    def attention_time(self, layout: MemoryLayout, hardware: Hardware, tokens: int) -> float:
        """Return the relative time that a conversation of `tokens` tokens adds to a pass, beyond attending to f16 on a GPU."""
        speeds = {gpu.name: gpu.bytes_per_second for gpu in hardware.gpus}
        on_cpu = self.attended_bytes(layout.span[: layout.cpu_layers], tokens)
        seconds = CPU_ATTENTION_FACTOR * on_cpu / hardware.host_bytes_per_second if speeds else 0.0
        for gpu, layers in layout.gpu_layers():
            seconds += self.parts.kv_conversion * self.attended_bytes(layers, tokens) / speeds[gpu.name]
        unspilled = self._unspilled_seconds(layout.span, hardware)
        return len(layout.span) * seconds / unspilled if unspilled else 0.0

    def attended_bytes(self, layers: range, tokens: int) -> int:
        """Return the KV cache that a pass over `layers` reads, in a conversation of `tokens` tokens."""
        held = self._sum(layers.start, layers.start + len(layers))
        return held.token_bytes * tokens + held.window_token_bytes * min(tokens, self.parts.window_tokens)

    def _has_cpu_moe(self, hardware: Hardware) -> bool:
        return hardware.experts_on_host and not self._is_dense

    def _pack(self, span: range, hardware: Hardware, demand: MemoryDemand, step: int) -> list[GpuShare] | None:
        """Return the share of each GPU after `step` steps of spilling, or None if they cannot hold the rest."""
        parts, (start, experts_stop) = self.parts, _stops(span, step)
        uploads = start > span.start or self._experts[experts_stop] > self._experts[span.start]
        head, buffers = self._head_bytes(span, uploads=uploads), self._buffer_bytes(demand)
        upload = parts.upload_bytes if uploads else 0  # llama.cpp uploads to the first GPU in use

        def nbytes(stop: int) -> int:
            held, experts = self._sum(start, stop), self._experts[stop] - self._experts[min(stop, max(start, experts_stop))]
            return held.weights + experts + self._cache(held, demand) + buffers + upload + (head if stop == span.stop else 0)

        shares: list[GpuShare] = []
        for gpu in hardware.gpus:
            count, used = span.stop - start, nbytes(span.stop)
            if used > gpu.budget and count:
                if len(shares) == len(hardware.gpus) - 1:
                    return None
                count = bisect_right(range(start + 1, span.stop + 1 - self._inseparable_layers), gpu.budget, key=nbytes)
                used = nbytes(start + count)
            used *= count > 0
            limit = self._cache_limit(self._sum(start, start + count), demand, gpu.budget - used)
            shares.append(GpuShare(gpu.name, count, used, limit))
            start, upload = start + count, 0 if count else upload
        return shares

    def _head_bytes(self, span: range, *, uploads: bool) -> int:
        parts = self.parts
        if span.stop == len(parts.layers):
            return parts.gpu_head
        return parts.idle_gpu_head if uploads and span.start == 0 else 0

    def _buffer_bytes(self, demand: MemoryDemand) -> int:
        """Return the compute buffers of each GPU."""
        parts = self.parts
        activations = demand.pass_rows * parts.row_bytes
        return parts.common_bytes + activations + self.mask_bytes(demand) + demand.tokens * parts.scratch_token_bytes

    def _cell_buffer_bytes(self, demand: MemoryDemand) -> int:
        """Return what each cell of the KV cache adds to them."""
        parts = self.parts
        return (parts.full_masks * MASK_BYTES + parts.bias_bytes) * demand.pass_rows + parts.scratch_token_bytes

    def _cache_limit(self, layers: LayerParts, demand: MemoryDemand, spare: int) -> int:
        """Return the bytes to which a GPU's KV cache may grow with `spare` more. Each further cell widens its buffers too."""
        cell = min(layers.token_bytes, layers.window_token_bytes) or max(layers.token_bytes, layers.window_token_bytes)
        growth = spare * cell // (cell + self._cell_buffer_bytes(demand)) if cell else spare
        return self._cache(layers, demand) + growth

    def _on_cpu(self, span: range, hardware: Hardware, demand: MemoryDemand) -> MemoryLayout | None:
        parts, held = self.parts, self._sum(span.start, span.stop)
        nbytes = held.weights + held.experts + self._cache(held, demand)
        nbytes += parts.cpu_ends.nbytes(starts=span.start == 0, ends=span.stop == len(parts.layers))
        nbytes += parts.common_bytes + demand.pass_rows * parts.row_bytes
        host = nbytes + self._working_bytes(span, hardware, demand, INITIAL_CACHE_TOKENS)
        if _exceeds(host, hardware.host_budget) or (hardware.gpus and _exceeds(nbytes, hardware.spill_budget)):
            return None
        seconds = self._read_bytes(span.start, span.stop, span.start, span.stop) / hardware.host_bytes_per_second
        spills = bool(hardware.gpus)
        return MemoryLayout(
            span,
            gpus=(),
            cpu_layers=len(span),
            host_experts=0,
            pass_rows=demand.pass_rows,
            tokens=demand.tokens,
            host_bytes=host,
            relative_time=self._relative_time(span, hardware, seconds),
            spills=spills,
            host_name=hardware.host_name,
            spilled_bytes=held.weights + held.experts if spills else 0,
            quantises_kv=self._quantises_kv,
            sessions=demand.sessions,
            snapshots=demand.snapshots,
        )

    def _working_bytes(self, span: range, hardware: Hardware, demand: MemoryDemand, allocated_tokens: int) -> int:
        """Return the host memory that a span needs besides weights, activations and KV cache.

        A KV cache grows beyond the `allocated_tokens` that it has at the first request by a copy through host memory.
        """
        parts = self.parts
        saves_only_ids = span.start == 0 and parts.max_saved_inputs is None  # A hybrid's first stage replays its tokens.
        saved = 0 if saves_only_ids else parts.saved_input_bytes(demand.tokens, demand.sessions)
        saved += self._sum(span.start, span.stop).host_session_bytes * demand.sessions
        if not hardware.counts_transients:  # A budget for weights and KV cache still pays for a pass beyond the usual.
            return saved + (self.mask_bytes(demand) if demand.pass_rows > PASS_ROWS or parts.bias_bytes > 0 else 0)
        copy = self.cache_bytes(span, demand) if demand.tokens > allocated_tokens else 0
        queued = QUEUED_PASSES * demand.pass_rows * parts.input_bytes if len(span) < len(parts.layers) else 0
        return saved + copy + queued + (self.mask_bytes(demand) if parts.row_bytes > 0 else 0)

    def cache_bytes(self, span: range, demand: MemoryDemand) -> int:
        return self._cache(self._sum(span.start, span.stop), demand)

    def mask_bytes(self, demand: MemoryDemand) -> int:
        parts = self.parts
        in_windows = min(demand.tokens, demand.sessions * parts.window_tokens + demand.pass_rows) if parts.window_tokens else 0
        cells = demand.tokens + demand.sessions * parts.state_cells if demand.tokens > 0 else 0
        masks = MASK_BYTES * (parts.full_masks * cells + in_windows)
        return demand.pass_rows * (masks + parts.bias_bytes * (cells + in_windows))

    def _relative_time(self, span: range, hardware: Hardware, seconds: float) -> float:
        """Convert a span's seconds per token to multiples of one of its layers on the fastest device."""
        unspilled = self._unspilled_seconds(span, hardware)
        return len(span) * max(1.0, round(seconds / unspilled, 6)) if unspilled else float(len(span))

    def _unspilled_seconds(self, span: range, hardware: Hardware) -> float:
        host = hardware.host_bytes_per_second
        fastest = hardware.gpus[0].bytes_per_second if hardware.gpus else host
        experts_speed = host if self._has_cpu_moe(hardware) else fastest
        weights = self._read_weights[span.stop] - self._read_weights[span.start]
        experts = self._read_experts[span.stop] - self._read_experts[span.start]
        return weights / fastest + experts * self.parts.active_share / experts_speed

    def _sum(self, start: int, stop: int) -> LayerParts:
        if (known := self._known_sums.get((start, stop))) is None:
            known = self._known_sums[start, stop] = LayerParts(*[sums[stop] - sums[start] for sums in self._sums])
        return known

    def _read_bytes(self, start: int, stop: int, experts_start: int, experts_stop: int) -> float:
        """Return what a token reads of the layers from `start` to `stop` without their experts, and of some layers' experts."""
        experts = self._read_experts[experts_stop] - self._read_experts[experts_start]
        return self._read_weights[stop] - self._read_weights[start] + experts * self.parts.active_share

    def _cache(self, layers: LayerParts, demand: MemoryDemand) -> int:
        return self.parts.cache_bytes(layers, demand.tokens, demand.sessions, demand.pass_rows, demand.snapshots)


def _with_ffn_as_experts(layer: LayerParts) -> LayerParts:
    return replace(layer, weights=layer.weights - layer.feed_forward, experts=layer.experts + layer.feed_forward)


def _stops(span: range, step: int) -> tuple[int, int]:
    """Return the end of the layers on the CPU, and of those whose experts are on the host, after `step` steps of spilling."""
    return span.start + max(0, step - len(span)), span.start + min(step, len(span))


def _exceeds(nbytes: int, budget: int | None) -> bool:
    return budget is not None and nbytes > budget
