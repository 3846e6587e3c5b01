"""How a span's layers are divided between devices, and how much device and host memory is left for its KV cache."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.planning.machine import dedicated_bytes, pages_out
from dsd_engine.model.block_files import fits_in_host_memory
from dsd_engine.model.host_memory import available_bytes, total_bytes, without_headroom
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.span_file import SpanFile

MASK_SHARE, MAX_MASK_BYTES = 0.1, 512 << 20
"""The part of a GPU's free memory that the KV cache leaves for the attention masks, which grow with it."""
MAX_PINNED_SHARE = 0.4
"""The share of host memory that weights may pin for Vulkan. RADV grants more than its limit of half, and then loses the device
(llama.cpp's pull request 29213)."""


def split_layers(layer_bytes: Sequence[int], free_bytes: Sequence[int], inseparable: int = 1) -> list[range]:
    """Give each device consecutive layers, possibly none, so that the fullest device is as empty as possible.

    The last `inseparable` layers stay together: the first of them counts for all.
    """
    layer_bytes = [*layer_bytes[:-inseparable], sum(layer_bytes[-inseparable:]), *[0] * (inseparable - 1)]

    def borders(fill: float) -> list[int]:
        found = [0]
        for free in free_bytes:
            found.append(found[-1] + sum(total <= fill * max(1, free) for total in accumulate(layer_bytes[found[-1] :])))
        return found

    low, high = 0.0, float(sum(layer_bytes))
    for _ in range(80):
        middle = (low + high) / 2
        low, high = (low, middle) if borders(middle)[-1] == len(layer_bytes) else (middle, high)
    return [range(*ends) for ends in pairwise(borders(high))]


class Offload:
    """A span's place on the CPU and on GPUs. Construction raises OutOfCapacity if its weights do not fit."""

    def __init__(self, file: SpanFile, devices: Sequence[Device], options: MemoryOptions) -> None:
        self._file = file
        self._pass_rows = options.pass_rows
        self._expert_cache_bytes = options.layout.expert_cache_bytes if options.layout else 0
        self._cpu_share = options.expert_cache_cpu_share
        self._device_name = devices[0].name
        gpus, layout = [device for device in devices if device.kind != CPU], options.layout
        weights = file.layer_weight_bytes or (file.weight_bytes,)
        if layout is not None:
            self._cpu_layers, self._host_experts = layout.cpu_layers, layout.host_experts
            split = [range(*ends) for ends in pairwise(accumulate([layout.cpu_layers, *(gpu.layers for gpu in layout.gpus)]))]
        else:
            self._cpu_layers, self._host_experts = 0 if gpus else len(weights), len(weights) * (options.cpu_moe and bool(gpus))
            split = split_layers(weights, [gpu.free_bytes for gpu in gpus], file.inseparable_layers) if gpus else []
        self._host_ffn = layout.host_ffn if layout else 0
        self._host_layers = max(self._cpu_layers, self._host_experts, self._host_ffn)
        self._layers = {gpu: layers for gpu, layers in zip(gpus, split, strict=True) if layers}
        self._free = {gpu: gpu.free_bytes for gpu in self._layers}
        self._planned = {gpu.name: gpu.cache_limit for gpu in layout.gpus} if layout else {}
        self._cache_limit = options.cache_limit
        self.counts_host = not pages_out(gpus) or bool(self._host_layers)
        """Whether the host's available memory is a limit. macOS instead frees memory for a span that is wholly on Metal."""

        on_gpus = {gpu: sum(weights[layers.start : layers.stop]) for gpu, layers in self._layers.items()}
        on_host = file.host_weight_bytes if gpus else file.weight_bytes
        on_host += sum(max(0, nbytes - self._dedicated(gpu)) for gpu, nbytes in on_gpus.items() if gpu.shares_host_memory)
        self._require(on_host, self._host_free(), "")
        for gpu, nbytes in on_gpus.items():
            self._require(nbytes, gpu.free_bytes if gpu.has_plausible_memory else None, f" on {gpu.name}")

    def request(self) -> dict[str, Any]:
        """Return the fields of the worker's `load` request that place the tensors."""
        file = self._file
        fields = {
            "device": ",".join(gpu.name for gpu in self._layers) or self._device_name,
            "holes": file.holes,
            "on_host": file.on_host,
            "lazy": file.lazy_bytes > 0,
            "host_experts": self._host_experts,
            "host_ffn": self._host_ffn,
            "cpu_layers": self._cpu_layers if self._layers else 0,
            "pinned_layers": self._pinned_layers(),
            # The GPU would keep the uploaded weights of all looped layers until their last run.
            "cpu_moe": bool(self._layers and self._host_layers) and not file.repeated_layers,
            "pass_rows": self._pass_rows,
        }
        if not self._layers:
            return fields
        if self._expert_cache_bytes:
            fields |= {"expert_cache_bytes": self._expert_cache_bytes, "expert_cache_cpu_share": self._cpu_share}
        # llama.cpp counts MTP and repeated layers and the LM head as further layers. The half keeps borders clear of rounding.
        split = [float(len(layers)) for layers in self._layers.values()]
        split[0] -= 0.5
        split[-1] += 1.5 + max(0, file.stored_layers - len(file.layers)) + file.repeated_layers
        return fields | {"tensor_split": split} | ({"gpu_layers": round(sum(split))} if self._cpu_layers else {})

    def update(self, free_bytes: Sequence[int]) -> None:
        """Record each GPU's free bytes."""
        self._free = dict(zip(self._layers, free_bytes, strict=True))

    def max_cache_bytes(self, allocated: int, uncopied: int = 0) -> int | None:
        """Return the size to which a full KV cache of now `allocated` bytes can grow, or None if free memory is unknown.

        A resize copies the contents through host memory. That halves the limit only if the cache is there too. A cache of up
        to `uncopied` bytes is allocated while it is empty.
        """
        limits = self._limits(allocated)
        if (host := self._host_free()) is not None:
            share, dedicated = self._cache_in_host()
            usable = host + share * allocated
            with_copy = min(usable, (usable + dedicated) / (1 + share))
            without_copy = min(uncopied, (usable + dedicated) / share) if share else uncopied
            limits.append(int(max(allocated, with_copy, without_copy)))
        return min(limits, default=None)

    def fits(self, nbytes: int, allocated: int, copied: int) -> bool:
        """Return whether a KV cache of `nbytes` can replace one of `allocated` bytes, of which `copied` are in use."""
        if any(nbytes > limit for limit in self._limits(allocated)):
            return False
        host, (share, dedicated) = self._host_free(), self._cache_in_host()
        growth = share * (nbytes - allocated)
        return host is None or copied + min(growth, max(0, growth - dedicated)) <= host

    def can_copy(self, nbytes: int) -> bool:
        return not self.counts_host or fits_in_host_memory(nbytes)

    def displaces_programs(self, nbytes: int, allocated: int) -> bool:
        """Return whether a KV cache that grows to `nbytes` would push other programs into swap, although it `fits`.

        Metal wires its buffers, and its free memory counts only what is on the GPU.
        """
        available = None if self.counts_host else available_bytes()
        return available is not None and nbytes - allocated > without_headroom(available)

    def _pinned_layers(self) -> int:
        """Return how many of the first layers may have their host weights in pinned memory, which uploads faster."""
        on_host, host = self._host_layers, total_bytes()
        if not any(gpu.backend == "vulkan" for gpu in self._layers):
            return on_host
        return min(on_host, int(on_host * MAX_PINNED_SHARE * (host or 0) / max(1, self._file.host_weight_bytes)))

    def _limits(self, allocated: int) -> list[int]:
        """Return the sizes of the whole KV cache at which a GPU is full, or its plan. A layer's cache lies with the layer."""
        limits = [] if self._cache_limit is None else [self._cache_limit]
        for gpu, layers in self._layers.items():
            share = self._cache_share(layers)
            if share and gpu.name in self._planned:  # Sliding layers also hold a pass, which the plan leaves to its headroom.
                limits.append(int(self._planned[gpu.name] / share) + PASS_ROWS * self._file.window_position_bytes)
            if share and gpu.has_plausible_memory:
                usable = self._free[gpu] + share * allocated
                limits.append(int((usable - min(MASK_SHARE * usable, MAX_MASK_BYTES)) / share))
        return limits

    def _cache_in_host(self) -> tuple[float, int]:
        """Return the share of the KV cache that may lie in host memory, and the dedicated bytes that it fills first."""
        unified = [gpu for gpu in self._layers if gpu.shares_host_memory]
        share = sum(map(self._cache_share, [range(self._cpu_layers), *(self._layers[gpu] for gpu in unified)]))
        return share if self._layers else 1.0, sum(map(self._dedicated, unified))

    def _cache_share(self, layers: range) -> float:
        cache = self._file.layer_cache_bytes or (1,)
        return sum(cache[layers.start : layers.stop]) / max(1, sum(cache))

    def _dedicated(self, gpu: Device) -> int:
        return dedicated_bytes(replace(gpu, free_bytes=self._free[gpu]))

    def _host_free(self) -> int | None:
        return available_bytes() if self.counts_host else None

    def _require(self, nbytes: int, free: int | None, where: str) -> None:
        if free is not None and nbytes > free:
            layers = f"{self._file.layers.start}:{self._file.layers.stop}"
            raise OutOfCapacity(f"layers {layers} need {nbytes} bytes{where} and {free} are free", "serve fewer layers")
