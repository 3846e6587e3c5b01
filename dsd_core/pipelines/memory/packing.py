"""The fastest layout of a span for a given KV cache and pass size.

GPUs are filled with consecutive layers, the fastest first. What they cannot hold spills to the host one step at a time: first
the routed experts of one layer after another, of which a token reads few, and then whole layers. A dense model's feed-forward
weights count here as experts that every token reads, so its attention and its KV cache are the last to leave the GPUs.
"""

from bisect import bisect_left, bisect_right
from dataclasses import astuple, dataclass, replace
from itertools import accumulate

from dsd_core.pipelines.memory.hardware import Hardware
from dsd_core.pipelines.memory.layout import PASS_ROWS, GpuShare, MemoryLayout
from dsd_core.pipelines.memory.model_parts import LayerParts, ModelParts

INITIAL_CACHE_TOKENS = 4096
"""The KV cache that a span allocates when it loads. Only a larger one is ever copied through host memory."""
MASK_BYTES = 2
"""Bytes of the attention mask per row and cached token. A GPU has one copy and the host another."""
QUEUED_PASSES = 8
"""The passes' worth of hidden states that a stage of a pipeline may have queued, merged or unsent."""
CPU_ATTENTION_FACTOR = 4
"""How often a CPU reads a KV cache in a pass: once for each row, and a round usually has three drafts."""


@dataclass(frozen=True, slots=True)
class Demand:
    """What a span needs memory for, besides its weights."""

    tokens: int
    """The cells of the KV cache, for all sessions together."""
    sessions: int
    pass_rows: int
    snapshots: int = 0

    @classmethod
    def of(cls, layout: MemoryLayout) -> "Demand":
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
        reads = ((one.weights * parts.runs(layer), one.experts * parts.runs(layer)) for layer, one in enumerate(layers))
        self._read_sums = [[0, *accumulate(column)] for column in zip(*reads, strict=True)]

    def fastest(self, span: range, hardware: Hardware, demand: Demand) -> MemoryLayout | None:
        """Return the layout that spills least, or None if the span does not fit in any way."""
        if hardware.gpus:
            steps = range(len(span) * self._has_cpu_moe(hardware), 2 * len(span) - self.parts.inseparable_layers + 1)
            fewest = steps.start
            if self._pack(span, hardware, demand, fewest) is None:  # No spill is a case apart: it needs no upload buffer.
                fewest += bisect_left(steps, True, 1, key=lambda step: self._pack(span, hardware, demand, step) is not None)
            if fewest in steps and (layout := self.at_step(span, hardware, demand, fewest)):
                return layout
        return self._on_cpu(span, hardware, demand)

    def like(self, layout: MemoryLayout, hardware: Hardware, demand: Demand) -> MemoryLayout | None:
        """Return a layout for another demand that has the same parts on the host, or None if there is none."""
        span = layout.span
        if not layout.gpus:
            return self._on_cpu(span, hardware, demand)
        return self.at_step(span, hardware, demand, len(span) + layout.cpu_layers if layout.cpu_layers else layout.host_layers)

    def at_step(self, span: range, hardware: Hardware, demand: Demand, step: int) -> MemoryLayout | None:
        """Return the layout after `step` steps of spilling, or None if a GPU or the host lacks the memory for it."""
        if (shares := self._pack(span, hardware, demand, step)) is None:
            return None
        parts, (cpu_stop, experts_stop) = self.parts, _stops(span, step)
        on_cpu, experts = self._sum(span.start, cpu_stop), self._sum(span.start, experts_stop).experts
        weights = on_cpu.weights + experts * (not self._has_cpu_moe(hardware))
        spilled = weights + self._cache(on_cpu, demand)
        host = on_cpu.weights + experts + self._cache(on_cpu, demand)
        host += demand.pass_rows * parts.row_bytes * (host > 0)
        host += parts.host_ends.nbytes(starts=span.start == 0, ends=span.stop == len(parts.layers))
        host += self._working_bytes(span, hardware, demand)
        unified = sum(gpu.host_bytes(share.nbytes) for gpu, share in zip(hardware.gpus, shares, strict=True))
        if _exceeds(host + unified, hardware.host_budget) or _exceeds(spilled, hardware.spill_budget):
            return None

        on_host = self._read(span.start, cpu_stop).weights + self._read(span.start, experts_stop).experts * parts.active_share
        seconds, start = on_host / hardware.host_bytes_per_second, cpu_stop
        for gpu, share in zip(hardware.gpus, shares, strict=True):
            stop = start + share.layers
            resident_experts = self._read(min(stop, max(start, experts_stop)), stop).experts
            seconds += (self._read(start, stop).weights + resident_experts * parts.active_share) / gpu.bytes_per_second
            start = stop
        used = tuple(share for share in shares if share.layers)
        divided_layers = experts_stop - span.start if experts else 0
        host_experts, host_ffn = (0, divided_layers) if self._is_dense else (divided_layers, 0)
        counts = cpu_stop - span.start, host_experts
        units = self._units(span, hardware, seconds)
        layout = MemoryLayout(span, used, *counts, demand.pass_rows, demand.tokens, host, units, spills=spilled > 0)
        return self._completed(layout, demand, weights, host_ffn)

    def depth_units(self, layout: MemoryLayout, hardware: Hardware, tokens: int) -> float:
        """Return the layer units that a conversation of `tokens` tokens adds to a pass, beyond attending to f16 on a GPU."""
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

    def _pack(self, span: range, hardware: Hardware, demand: Demand, step: int) -> list[GpuShare] | None:
        """Return the share of each GPU after `step` steps of spilling, or None if they cannot hold the rest."""
        parts, (start, experts_stop) = self.parts, _stops(span, step)
        uploads = start > span.start or self._sum(span.start, experts_stop).experts > 0
        head = parts.gpu_head if span.stop == len(parts.layers) else parts.idle_gpu_head * (uploads and span.start == 0)
        buffers = parts.common_bytes + demand.pass_rows * parts.row_bytes + self.mask_bytes(demand)
        buffers += demand.tokens * parts.scratch_token_bytes
        upload = parts.upload_bytes * uploads  # llama.cpp uploads to the first GPU in use

        def nbytes(stop: int) -> int:
            held, experts = self._sum(start, stop), self._sum(min(stop, max(start, experts_stop)), stop).experts
            return held.weights + experts + self._cache(held, demand) + buffers + upload + head * (stop == span.stop)

        if len(hardware.gpus) == 1 and nbytes(span.stop) > hardware.gpus[0].budget:
            return None
        shares = []
        for gpu in hardware.gpus:
            count = bisect_right(range(start + 1, span.stop + 1), gpu.budget, key=nbytes)
            if start + count < span.stop:
                count = min(count, max(0, span.stop - parts.inseparable_layers - start))
            used = nbytes(start + count) if count else 0
            limit = self._cache_limit(self._sum(start, start + count), demand, gpu.budget - used)
            shares.append(GpuShare(gpu.name, count, used, limit))
            start, upload = start + count, 0 if count else upload
        return shares if start == span.stop else None

    def _cache_limit(self, layers: LayerParts, demand: Demand, spare: int) -> int:
        """Return the bytes to which a GPU's KV cache may grow with `spare` more. Each further cell widens its buffers too."""
        cell = min(filter(None, (layers.token_bytes, layers.window_token_bytes)), default=0)
        mask = (self.parts.full_masks * MASK_BYTES + self.parts.bias_bytes) * demand.pass_rows
        growth = spare * cell // (cell + mask + self.parts.scratch_token_bytes) if cell else spare
        return self._cache(layers, demand) + growth

    def _on_cpu(self, span: range, hardware: Hardware, demand: Demand) -> MemoryLayout | None:
        parts, held = self.parts, self._sum(span.start, span.stop)
        nbytes = held.weights + held.experts + self._cache(held, demand)
        nbytes += parts.cpu_ends.nbytes(starts=span.start == 0, ends=span.stop == len(parts.layers))
        nbytes += parts.common_bytes + demand.pass_rows * parts.row_bytes
        host = nbytes + self._working_bytes(span, hardware, demand)
        if _exceeds(host, hardware.host_budget) or (hardware.gpus and _exceeds(nbytes, hardware.spill_budget)):
            return None
        read = self._read(span.start, span.stop)
        units = self._units(span, hardware, (read.weights + read.experts * parts.active_share) / hardware.host_bytes_per_second)
        spills = bool(hardware.gpus)
        layout = MemoryLayout(span, (), len(span), 0, demand.pass_rows, demand.tokens, host, units, spills, hardware.host_name)
        return self._completed(layout, demand, (held.weights + held.experts) * spills, 0)

    def _completed(self, layout: MemoryLayout, demand: Demand, spilled_bytes: int, host_ffn: int) -> MemoryLayout:
        layout = replace(layout, spilled_bytes=spilled_bytes, host_ffn=host_ffn)
        return replace(layout, quantises_kv=self._quantises_kv, sessions=demand.sessions, snapshots=demand.snapshots)

    def _working_bytes(self, span: range, hardware: Hardware, demand: Demand) -> int:
        """Return the host memory that a span needs besides weights, activations and KV cache."""
        parts = self.parts
        saves_only_ids = span.start == 0 and parts.max_saved_inputs is None  # A hybrid's first stage replays its tokens.
        saved = 0 if saves_only_ids else parts.saved_input_bytes(demand.tokens, demand.sessions)
        saved += self._sum(span.start, span.stop).host_session_bytes * demand.sessions
        if not hardware.counts_transients:  # A budget for weights and KV cache still pays for a pass beyond the usual.
            return saved + self.mask_bytes(demand) * (demand.pass_rows > PASS_ROWS or parts.bias_bytes > 0)
        copy = self.cache_bytes(span, demand) * (demand.tokens > INITIAL_CACHE_TOKENS)
        queued = QUEUED_PASSES * demand.pass_rows * parts.input_bytes * (len(span) < len(parts.layers))
        return saved + copy + queued + self.mask_bytes(demand) * (parts.row_bytes > 0)

    def cache_bytes(self, span: range, demand: Demand) -> int:
        return self._cache(self._sum(span.start, span.stop), demand)

    def mask_bytes(self, demand: Demand) -> int:
        parts = self.parts
        in_windows = min(demand.tokens, demand.sessions * parts.window_tokens + demand.pass_rows) * (parts.window_tokens > 0)
        cells = demand.tokens + demand.sessions * parts.state_cells * (demand.tokens > 0)
        masks = MASK_BYTES * (parts.full_masks * cells + in_windows)
        return demand.pass_rows * (masks + parts.bias_bytes * (cells + in_windows))

    def _units(self, span: range, hardware: Hardware, seconds: float) -> float:
        """Convert a span's seconds per token to multiples of one of its layers on the fastest device."""
        unspilled = self._unspilled_seconds(span, hardware)
        return len(span) * max(1.0, round(seconds / unspilled, 6)) if unspilled else float(len(span))

    def _unspilled_seconds(self, span: range, hardware: Hardware) -> float:
        read, host = self._read(span.start, span.stop), hardware.host_bytes_per_second
        fastest = hardware.gpus[0].bytes_per_second if hardware.gpus else host
        experts_speed = host if self._has_cpu_moe(hardware) else fastest
        return read.weights / fastest + read.experts * self.parts.active_share / experts_speed

    def _sum(self, start: int, stop: int) -> LayerParts:
        if (start, stop) not in self._known_sums:
            self._known_sums[start, stop] = LayerParts(*[sums[stop] - sums[start] for sums in self._sums])
        return self._known_sums[start, stop]

    def _read(self, start: int, stop: int) -> LayerParts:
        """Return the weights and experts of some layers, each counted as often as it runs."""
        return LayerParts(*[sums[stop] - sums[start] for sums in self._read_sums])

    def _cache(self, layers: LayerParts, demand: Demand) -> int:
        return self.parts.cache_bytes(layers, demand.tokens, demand.sessions, demand.pass_rows, demand.snapshots)


def _with_ffn_as_experts(layer: LayerParts) -> LayerParts:
    return replace(layer, weights=layer.weights - layer.feed_forward, experts=layer.experts + layer.feed_forward)


def _stops(span: range, step: int) -> tuple[int, int]:
    """Return the end of the layers on the CPU, and of those whose experts are on the host, after `step` steps of spilling."""
    return span.start + max(0, step - len(span)), span.start + min(step, len(span))


def _exceeds(nbytes: int, budget: int | None) -> bool:
    return budget is not None and nbytes > budget
