"""Discovery of llama.cpp's compute devices and of their free memory."""

import ctypes as C
import re
from dataclasses import astuple, replace

from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import Devices, Text, reply_with
from dsd_engine.llama_cpp.native import backend_libraries
from dsd_engine.llama_cpp.native.cpu_kernels import describe_kernels
from dsd_engine.llama_cpp.native.devices import ACCELERATOR, CPU, GPU, INTEGRATED, Device, names_in
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.native.other_processes import (
    KEPT_FREE_BYTES,
    MetalMemory,
    bus_id_of,
    free_on_windows,
    is_windows_driver,
)
from dsd_engine.llama_cpp.worker import error_log

NAMES = {"mtl": "metal"}
"""A map from llama.cpp's device names to `--device` names, where they differ."""

_metal_memory = MetalMemory()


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
            if wanted in ("auto", "all") or name in names_in(wanted):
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


def answers(library: Library) -> dict[str, RequestHandler]:
    """Return the handlers `devices`, with the fields of each `Device`, `backend_error`, for a missing GPU, and `kernels`."""

    def devices(request: Message) -> Message:
        found = devices_of(library, request.fields.get("wanted", "all"))
        return reply_with(Devices([astuple(device) for device in found]))

    def backend_error(request: Message) -> Message:
        errors = [*backend_libraries.load_errors(library.path.parent), error_log.first_error()]
        return reply_with(Text(errors[0]))

    def kernels(request: Message) -> Message:
        return reply_with(Text(describe_kernels(library.calls, library.path.parent)))

    return {"devices": devices, "backend_error": backend_error, "kernels": kernels}


def _plain_name(name: str) -> str:
    """Convert a llama.cpp device name to its `--device` form: CUDA0 to cuda, CUDA1 to cuda:1."""
    letters, number = re.fullmatch(r"(.*?)(\d*)", name.lower()).groups()  # type: ignore[union-attr]
    plain = NAMES.get(letters, letters)
    return f"{plain}:{number}" if number.strip("0") else plain
