"""Discovery of llama.cpp's compute devices, and selection by `--device` name."""

import ctypes as C
import re
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.backends.llama_cpp.library import Library
from dsd_core.backends.llama_cpp.messages import Message, RequestHandler
from dsd_core.errors import UsageError

CPU, GPU, INTEGRATED, ACCELERATOR = 0, 1, 2, 3
"""Values of ggml_backend_dev_type. The last is an accelerator that assists the CPU, such as BLAS."""

NAMES = {"mtl": "metal"}
"""A map from llama.cpp's device names to `--device` names, where they differ."""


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


def devices_of(library: Library) -> list[Device]:
    """Return the CPUs and GPUs that can run a model, in llama.cpp's order."""
    calls = library.calls
    found = []
    for index in range(calls.ggml_backend_dev_count()):
        handle = calls.ggml_backend_dev_get(index)
        kind = calls.ggml_backend_dev_type(handle)
        if kind in (CPU, GPU, INTEGRATED):
            free, total = C.c_size_t(), C.c_size_t()
            calls.ggml_backend_dev_memory(handle, C.byref(free), C.byref(total))
            name = _plain_name(calls.ggml_backend_dev_name(handle).decode())
            description = calls.ggml_backend_dev_description(handle).decode(errors="replace")
            found.append(Device(name, description, kind, index, total.value, free.value))
    return found


def has_accelerator(library: Library) -> bool:
    calls = library.calls
    devices = map(calls.ggml_backend_dev_get, range(calls.ggml_backend_dev_count()))
    return any(calls.ggml_backend_dev_type(device) == ACCELERATOR for device in devices)


def choose(devices: Sequence[Device], wanted: str) -> Device:
    """Select a device by name; `auto` is the first GPU, else the CPU. Raises UsageError for an unknown name."""
    if wanted == "auto":
        return min(devices, key=lambda device: (GPU, INTEGRATED, CPU).index(device.kind))
    name = wanted.lower().removesuffix(":0")
    for device in devices:
        if device.name == name:
            return device
    there = ", ".join(device.name for device in devices)
    raise UsageError(f"this build of llama.cpp has no device {wanted!r}; use auto or one of: {there}")


def devices_in(reply: Message) -> list[Device]:
    """Parse a worker's reply to the `devices` request."""
    return [Device(*row) for row in reply.fields["devices"]]


def answers(library: Library) -> dict[str, RequestHandler]:
    """Return the `devices` handler, which lists [name, description, kind, index, total_bytes, free_bytes] per device."""

    def devices(_: Message) -> Message:
        found = devices_of(library)
        rows = [[each.name, each.description, each.kind, each.index, each.total_bytes, each.free_bytes] for each in found]
        return Message("devices", {"devices": rows})

    return {"devices": devices}


def _plain_name(name: str) -> str:
    """Convert a llama.cpp device name to its `--device` form: CUDA0 to cuda, CUDA1 to cuda:1."""
    letters, number = re.fullmatch(r"(.*?)(\d*)", name.lower()).groups()  # type: ignore[union-attr]
    plain = NAMES.get(letters, letters)
    return f"{plain}:{number}" if number.strip("0") else plain
