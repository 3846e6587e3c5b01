"""llama.cpp's compute devices as a worker lists them (`worker/devices.py`), and their selection by `--device` name."""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native.installed_build import SETUP

CPU, GPU, INTEGRATED, ACCELERATOR = 0, 1, 2, 3
"""Values of ggml_backend_dev_type. The last is an accelerator that assists the CPU, such as BLAS."""

MAX_DEVICE_BYTES = 1 << 44
"""More memory than any device has."""
MAX_FREE_SHARE = 1.05
"""A driver may count free and total memory from different heaps, so the former can be slightly larger."""


@dataclass(frozen=True, slots=True)
class Device:
    """A compute device. `name` is its `--device` value, such as cpu, cuda, cuda:1, metal, rocm or vulkan."""

    name: str
    description: str
    kind: int
    index: int
    """The device's index in llama.cpp's device list."""
    total_bytes: int
    free_bytes: int
    """Free device memory in bytes at the time of listing. For a CPU, llama.cpp reports the total instead."""
    uses_blas: bool = False
    """Whether this is a CPU that a BLAS backend assists."""
    kept_free_bytes: int = 0
    """The part of `free_bytes` that must stay free, or the driver pages to system memory."""
    bus_id: str = ""
    """The PCI address of a card whose memory was queried. NVML numbers the cards differently from CUDA and Vulkan."""

    @property
    def backend(self) -> str:
        return self.name.partition(":")[0]

    @property
    def has_plausible_memory(self) -> bool:
        """Whether its figures can be true. Some drivers report zeros, or a difference that has wrapped around."""
        return self.free_bytes <= self.total_bytes * MAX_FREE_SHARE and 0 < self.total_bytes <= MAX_DEVICE_BYTES

    @property
    def shares_host_memory(self) -> bool:
        """Whether the device's allocations reduce the host's free memory, which `free_bytes` does not reflect."""
        return self.kind != GPU or self.backend == "metal"


def choose(devices: Sequence[Device], wanted: str) -> Device:
    """Select a device by name; `auto` is the emptiest GPU, else the CPU. Raises UsageError for an unknown name."""
    if wanted == "auto":
        return max(choose_all(devices, "all"), key=lambda device: device.free_bytes)
    name = wanted.lower().removesuffix(":0")
    for device in devices:
        if device.name == name:
            return device
    there = ", ".join(device.name for device in devices)
    advice = f"run {SETUP} for a GPU, or use auto" if there == "cpu" else f"use auto or one of: {there}"
    raise UsageError(f"this build of llama.cpp has no device {wanted!r}", advice)


def choose_all(devices: Sequence[Device], wanted: str) -> list[Device]:
    """Select the GPUs of `--device`, or else the CPU: one, a comma-separated list, or `all`. Raises UsageError."""
    if wanted == "all":
        return _preferred([device for device in devices if device.kind == CPU or device.has_plausible_memory])
    chosen = list(dict.fromkeys(choose(devices, name) for name in names_in(wanted)))
    return [device for device in chosen if device.kind != CPU] or chosen


def lists_cpu(wanted: str) -> bool:
    return "cpu" in names_in(wanted)


def _preferred(devices: Sequence[Device]) -> list[Device]:
    """Return the devices of the fastest kind and its first backend. Another backend may list the same cards again."""
    first = min(devices, key=lambda device: (GPU, INTEGRATED, CPU).index(device.kind))
    return [device for device in devices if (device.kind, device.backend) == (first.kind, first.backend)]


def names_in(wanted: str) -> list[str]:
    return [name.strip().removesuffix(":0") for name in wanted.lower().split(",")]
