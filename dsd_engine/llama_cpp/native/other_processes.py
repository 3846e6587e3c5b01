"""Subtracts other processes from a GPU's free memory, where llama.cpp's figure counts only the process that asks.

That is so on Windows and WSL, whose driver lets each process allocate the whole card, and on Metal.
"""

import ctypes as C
import platform
import plistlib
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple
from xml.parsers.expat import ExpatError

FULL_CARD_BYTES = 608 << 20
"""With less free memory, a card on Windows counts as full. An RTX 3080 was reported to page to system memory while NVML showed
500 to 580 MiB free."""
KEPT_FREE_BYTES = FULL_CARD_BYTES + (160 << 20)
"""The bytes that plans and optional buffers leave free on such a card, so that the desktop's next window does not fill it."""
METAL_RESIDENCY = {"GGML_METAL_RESIDENCY_KEEP_ALIVE_S": str(30 * 86_400)}
"""A worker's environment. By default its buffers leave Metal's memory in use after three idle minutes, and then look free to
other processes. llama.cpp counts 200 steps a second in 32 bits, which allows 124 days."""
IOREG_ARGUMENTS = ("-a", "-r", "-d", "1", "-c", "IOAccelerator")
IOREG_SECONDS = 5.0


class _DeviceProperties(C.Structure):
    """The public struct ggml_backend_dev_props. `spare` takes its capabilities, and what a later release may append."""

    _fields_ = (
        *(("name", C.c_char_p), ("description", C.c_char_p), ("memory_free", C.c_size_t), ("memory_total", C.c_size_t)),
        *(("type", C.c_int), ("device_id", C.c_char_p), ("spare", C.c_void_p * 16)),
    )


class CardMemory(NamedTuple):
    free_bytes: int
    total_bytes: int


def is_windows_driver() -> bool:
    return platform.system() == "Windows" or "microsoft" in platform.release().lower()


def free_on_windows(bus_id: str, own_free: int) -> int:
    """Return a discrete card's free bytes. Only NVIDIA's tell more than `own_free`, llama.cpp's figure."""
    memory = nvml_memory(bus_id)
    return own_free if memory is None else min(own_free, memory.free_bytes)


def nvml_memory(bus_id: str) -> CardMemory | None:
    """Return a card's memory with all processes counted, or None if NVML does not know it. It takes no driver context."""
    if not bus_id or (nvml := _nvml()) is None:
        return None
    try:
        memory = nvml.nvmlDeviceGetMemoryInfo(nvml.nvmlDeviceGetHandleByPciBusId(bus_id.encode()))
    except nvml.NVMLError:  # It is another maker's card.
        return None
    is_full = is_windows_driver() and memory.free < FULL_CARD_BYTES
    return CardMemory(0 if is_full else memory.free, memory.total)


class MetalMemory:
    """Metal's working set, which all processes share."""

    def __init__(self) -> None:
        self._of_others = 0

    def free_bytes(self, total: int, own_free: int, *, in_pass: bool) -> int:
        """Return the free bytes. A reading starts a program, so `in_pass` takes the other processes to be unchanged."""
        if not in_pass:
            self._of_others = max(0, _metal_bytes_in_use() - (total - own_free))
        return max(0, own_free - self._of_others)


def _metal_bytes_in_use() -> int:
    """Return the memory that all processes have resident on Apple's GPU, or 0 if the system does not tell."""
    command = [shutil.which("ioreg") or "/usr/sbin/ioreg", *IOREG_ARGUMENTS]
    with suppress(OSError, subprocess.SubprocessError, ValueError, ExpatError, LookupError):
        # Python uses posix_spawn only with a full path and without close_fds. A fork of a process that uses Metal can hang
        # before any timeout applies (Ollama's issue 17057).
        listed = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, close_fds=False, timeout=IOREG_SECONDS, check=True
        )
        return int(plistlib.loads(listed.stdout)[0]["PerformanceStatistics"]["In use system memory"])
    return 0


@cache
def _nvml() -> Any:
    """Return NVIDIA's management library, or None without its package or its driver."""
    with suppress(ImportError):
        nvml = import_module("pynvml")
        with suppress(nvml.NVMLError):
            nvml.nvmlInit()
            return nvml
    return None


@cache
def bus_id_of(calls: Any, device: int) -> str:
    """Return a device's PCI address, such as 0000:01:00.0, or "". It queries the memory, and so takes a driver context."""
    calls.declare({"ggml_backend_dev_get_props": (None, C.c_void_p, C.POINTER(_DeviceProperties))})
    properties = _DeviceProperties()
    calls.ggml_backend_dev_get_props(device, properties)
    bus_id: bytes = properties.device_id or b""
    return bus_id.decode(errors="replace")
