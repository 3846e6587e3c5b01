"""Discovery of llama.cpp's compute devices, and selection by `--device` name."""

import ctypes as C
import re
from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace

from dsd_core.backends.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_core.backends.llama_cpp.native import backend_libraries
from dsd_core.backends.llama_cpp.native.cpu_kernels import describe_kernels
from dsd_core.backends.llama_cpp.native.installed_build import SETUP
from dsd_core.backends.llama_cpp.native.library import Library
from dsd_core.backends.llama_cpp.planning.other_processes import (
    KEPT_FREE_BYTES,
    MetalMemory,
    bus_id_of,
    free_on_windows,
    is_windows_driver,
)
from dsd_core.backends.llama_cpp.worker import error_log
from dsd_core.errors import UsageError

CPU, GPU, INTEGRATED, ACCELERATOR = 0, 1, 2, 3
"""Values of ggml_backend_dev_type. The last is an accelerator that assists the CPU, such as BLAS."""

NAMES = {"mtl": "metal"}
"""A map from llama.cpp's device names to `--device` names, where they differ."""

MAX_DEVICE_BYTES = 1 << 44
"""More memory than any device has."""
MAX_FREE_SHARE = 1.05
"""A driver may count free and total memory from different heaps, so the former can be slightly larger."""

_metal_memory = MetalMemory()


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


def devices_of(library: Library, wanted: str = "all", *, in_pass: bool = False) -> list[Device]:
    """Return the CPUs and GPUs that can run a model, in llama.cpp's order.

    Memory is queried only for the devices that `wanted` may select, since a query leaves a driver context on the GPU.
    `in_pass` leaves out the readings that are too slow for a forward pass.
    """
    calls = library.calls
    found = []
    for index in range(calls.ggml_backend_dev_count()):
        handle = calls.ggml_backend_dev_get(index)
        kind = calls.ggml_backend_dev_type(handle)
        if kind in (CPU, GPU, INTEGRATED):
            name = _plain_name(calls.ggml_backend_dev_name(handle).decode())
            free, total = C.c_size_t(), C.c_size_t()
            bus_id = ""
            if wanted in ("auto", "all") or name in _names(wanted):
                calls.ggml_backend_dev_memory(handle, C.byref(free), C.byref(total))
                bus_id = bus_id_of(calls, handle) if kind == GPU and name != "metal" else ""
            description = calls.ggml_backend_dev_description(handle).decode(errors="replace")
            uses_blas = kind == CPU and has_accelerator(library)
            kept_free = KEPT_FREE_BYTES if kind == GPU and is_windows_driver() else 0
            device = Device(name, description, kind, index, total.value, free.value, uses_blas, kept_free, bus_id)
            found.append(replace(device, free_bytes=_free_beside_others(device, in_pass=in_pass)))
    return found


def _free_beside_others(device: Device, *, in_pass: bool) -> int:
    """Return a device's free bytes, with all processes counted as far as the system tells."""
    if device.kind != GPU or not device.has_plausible_memory:
        return device.free_bytes
    if device.backend == "metal":
        return _metal_memory.free_bytes(device.total_bytes, device.free_bytes, in_pass=in_pass)
    if is_windows_driver():
        return free_on_windows(device.bus_id, device.free_bytes)
    return device.free_bytes


def accelerators(library: Library) -> list[int]:
    """Return the handles of the devices that assist the CPU, such as BLAS."""
    calls = library.calls
    devices = map(calls.ggml_backend_dev_get, range(calls.ggml_backend_dev_count()))
    return [device for device in devices if calls.ggml_backend_dev_type(device) == ACCELERATOR]


def has_accelerator(library: Library) -> bool:
    return bool(accelerators(library))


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
    chosen = list(dict.fromkeys(choose(devices, name) for name in _names(wanted)))
    return [device for device in chosen if device.kind != CPU] or chosen


def lists_cpu(wanted: str) -> bool:
    return "cpu" in _names(wanted)


def _preferred(devices: Sequence[Device]) -> list[Device]:
    """Return the devices of the fastest kind and its first backend. Another backend may list the same cards again."""
    first = min(devices, key=lambda device: (GPU, INTEGRATED, CPU).index(device.kind))
    return [device for device in devices if (device.kind, device.backend) == (first.kind, first.backend)]


def _names(wanted: str) -> list[str]:
    return [name.strip().removesuffix(":0") for name in wanted.lower().split(",")]


def devices_in(reply: Message) -> list[Device]:
    """Parse a worker's reply to the `devices` request."""
    return [Device(*row) for row in reply.fields["devices"]]


def answers(library: Library) -> dict[str, RequestHandler]:
    """Return the handlers `devices`, with the fields of each `Device`, `backend_error`, for a missing GPU, and `kernels`."""

    def devices(request: Message) -> Message:
        found = devices_of(library, request.fields.get("wanted", "all"))
        return Message("devices", {"devices": [astuple(device) for device in found]})

    def backend_error(request: Message) -> Message:
        errors = [*backend_libraries.load_errors(library.path.parent), error_log.first_error()]
        return Message("backend_error", {"error": errors[0]})

    def kernels(request: Message) -> Message:
        return Message("kernels", {"kernels": describe_kernels(library.calls, library.path.parent)})

    return {"devices": devices, "backend_error": backend_error, "kernels": kernels}


def _plain_name(name: str) -> str:
    """Convert a llama.cpp device name to its `--device` form: CUDA0 to cuda, CUDA1 to cuda:1."""
    letters, number = re.fullmatch(r"(.*?)(\d*)", name.lower()).groups()  # type: ignore[union-attr]
    plain = NAMES.get(letters, letters)
    return f"{plain}:{number}" if number.strip("0") else plain
