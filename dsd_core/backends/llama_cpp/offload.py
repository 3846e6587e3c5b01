"""How a span's layers are divided between devices, and how much device and host memory is left for its KV cache."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

from dsd_core.backends.llama_cpp.devices import CPU, Device
from dsd_core.errors import OutOfCapacity
from dsd_core.gguf.span_file import SpanFile
from dsd_core.model.host_memory import available_bytes
from dsd_core.model.memory_options import MemoryOptions

MAX_DEVICE_FILL = 0.9
"""The share of a GPU's free memory that the KV cache may take. The attention masks grow with it."""


def split_layers(layer_bytes: Sequence[int], free_bytes: Sequence[int]) -> list[range]:
    """Give each device consecutive layers, possibly none, so that the fullest device is as empty as possible."""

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
    """A span's place on the CPU or on GPUs. Construction raises OutOfCapacity if its weights do not fit."""

    def __init__(self, file: SpanFile, devices: Sequence[Device], options: MemoryOptions) -> None:
        self._file = file
        self._pass_rows = options.pass_rows
        self._cpu_moe = options.cpu_moe and devices[0].kind != CPU
        self._shares_host_memory = any(device.shares_host_memory for device in devices)
        weights = file.layer_weight_bytes or (file.weight_bytes,)
        split = split_layers(weights, [device.free_bytes for device in devices])
        self._layers = {device: layers for device, layers in zip(devices, split, strict=True) if layers}
        self._require(file.weight_bytes if self._shares_host_memory else file.host_weight_bytes, available_bytes(), "")
        for device, layers in self._layers.items():
            if device.kind != CPU:
                self._require(sum(weights[layers.start : layers.stop]), device.free_bytes, f" on {device.name}")
        self._device_free: int | None = None

    def request(self) -> dict[str, Any]:
        """Return the fields of the worker's `load` request that place the tensors."""
        # llama.cpp counts the LM head as one more layer. The half keeps each border clear of rounding.
        split = [float(len(layers)) for layers in self._layers.values()]
        split[0] -= 0.5
        split[-1] += 1.5
        return {
            "device": ",".join(device.name for device in self._layers),
            "tensor_split": split,
            "holes": self._file.holes,
            "on_host": self._file.on_host,
            "cpu_moe": self._cpu_moe,
            "pass_rows": self._pass_rows,
        }

    def update(self, free_bytes: Sequence[int]) -> None:
        """Record each GPU's free bytes. The KV cache lies with its layers, so the first GPU to fill up limits it."""
        cache = self._file.layer_cache_bytes or (1,)
        shares = [sum(cache[layers.start : layers.stop]) / max(1, sum(cache)) for layers in self._layers.values()]
        limits = [int(free / share) for free, share in zip(free_bytes, shares, strict=False) if share]
        self._device_free = min(limits, default=None)

    def max_cache_bytes(self, allocated: int) -> int | None:
        """Return the size to which a full KV cache of now `allocated` bytes can grow, or None if free memory is unknown.

        A resize copies the contents through host memory. That halves the limit only if the cache is there too.
        """
        limits = [] if self._device_free is None else [self._device_free + allocated]
        if (host := available_bytes()) is not None:
            limits.append((host + allocated) // 2 if self._shares_host_memory else host)
        return min(limits, default=None)

    def fits(self, nbytes: int, allocated: int, copied: int) -> bool:
        """Return whether a KV cache of `nbytes` can replace one of `allocated` bytes, of which `copied` are in use."""
        if self._device_free is not None and nbytes > MAX_DEVICE_FILL * (self._device_free + allocated):
            return False
        host = available_bytes()
        return host is None or copied + (nbytes - allocated) * self._shares_host_memory <= host

    def _require(self, nbytes: int, free: int | None, where: str) -> None:
        if free is not None and nbytes > free:
            layers = f"{self._file.layers.start}:{self._file.layers.stop}"
            raise OutOfCapacity(f"layers {layers} need {nbytes} bytes{where} and {free} are free; serve fewer layers")
