"""The devices that a build of llama.cpp can compute on, and the choice among them by the names of `--device`."""

import ctypes as C
import re
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.errors import UsageError
from dsd_core.llama.library import Library
from dsd_core.llama.messages import Answer, Message

CPU, GPU, INTEGRATED, HELPER = 0, 1, 2, 3
"""llama.cpp's numbers for types of devices (ggml_backend_dev_type). The last helps the CPU, as BLAS does."""

NAMES = {"mtl": "metal"}
"""What people call a device, where the library has another name for it."""


@dataclass(frozen=True, slots=True)
class Device:
    """`name` is what `--device` takes: cpu, cuda, cuda:1, metal, rocm, vulkan."""

    name: str
    description: str
    kind: int
    index: int
    """In the library's list."""
    total_bytes: int
    free_bytes: int
    """Now. Of the CPU the library says nothing but its total."""


def devices_of(library: Library) -> list[Device]:
    """All that a model can be computed on, as the library lists them."""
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


def has_helper(library: Library) -> bool:
    calls = library.calls
    devices = map(calls.ggml_backend_dev_get, range(calls.ggml_backend_dev_count()))
    return any(calls.ggml_backend_dev_type(device) == HELPER for device in devices)


def choose(devices: Sequence[Device], wanted: str) -> Device:
    """`auto` is the first graphics card, else the CPU. Raises UsageError for one that is not there."""
    if wanted == "auto":
        return min(devices, key=lambda device: (GPU, INTEGRATED, CPU).index(device.kind))
    name = wanted.lower().removesuffix(":0")
    for device in devices:
        if device.name == name:
            return device
    there = ", ".join(device.name for device in devices)
    raise UsageError(f"this build of llama.cpp has no device {wanted!r}; use auto or one of: {there}")


def devices_in(reply: Message) -> list[Device]:
    """What a worker process answered to `devices`."""
    return [Device(*row) for row in reply.fields["devices"]]


def answers(library: Library) -> dict[str, Answer]:
    """`devices`: a list of [name, description, kind, index, total_bytes, free_bytes]."""

    def devices(_: Message) -> Message:
        found = devices_of(library)
        rows = [[each.name, each.description, each.kind, each.index, each.total_bytes, each.free_bytes] for each in found]
        return Message("devices", {"devices": rows})

    return {"devices": devices}


def _plain_name(name: str) -> str:
    """CUDA1 is cuda:1, CUDA0 is cuda."""
    letters, number = re.fullmatch(r"(.*?)(\d*)", name.lower()).groups()  # type: ignore[union-attr]
    plain = NAMES.get(letters, letters)
    return f"{plain}:{number}" if number.strip("0") else plain
