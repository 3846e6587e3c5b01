"""Measure available host and GPU memory, and release unused memory to the operating system."""

import contextlib
import ctypes
import mmap
import os
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the llama.cpp backend uses this module without PyTorch
    import torch

from dsd_engine.model.cgroups import bytes_left

MEMINFO = Path("/proc/meminfo")
CGROUP = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")


HEADROOM = 0.15
"""The fraction of free memory reserved for errors of the estimate and for other processes, up to the limits below."""
MAX_HEADROOM_BYTES = 1 << 30
"""The limit for each memory under llama.cpp, which keeps the same margin when it fits a model by itself."""
MAX_TORCH_HEADROOM_BYTES = 2 << 30
"""The limit under PyTorch, whose activations the estimate leaves out."""


def without_headroom(free: int, limit: int = MAX_HEADROOM_BYTES) -> int:
    return free - min(int(free * HEADROOM), limit)


def usable_bytes(device: "torch.device | None" = None) -> int | None:
    """Return the available bytes on a device minus the headroom, as a node's memory budget, or None if unknown."""
    available = available_bytes(device)
    limit = MAX_HEADROOM_BYTES if device is None else MAX_TORCH_HEADROOM_BYTES
    return None if available is None else without_headroom(available, limit)


def available_bytes(device: "torch.device | None" = None) -> int | None:
    """Return the bytes that can still be allocated on `device` (host memory by default), or None if unknown."""
    if device is not None and device.type == "cuda":
        return _available_on_cuda(device)
    limits = _available_in_machine(), bytes_left(CGROUP, OWN_GROUPS)  # a container's limit is not in MemAvailable
    on_host = min((limit for limit in limits if limit is not None), default=None)
    return _available_on_mps(on_host) if device is not None and device.type == "mps" else on_host


def total_bytes() -> int | None:
    """Return the host memory that the operating system manages, or None if unknown."""
    with contextlib.suppress(AttributeError, ValueError, OSError):  # Windows has no sysconf
        return os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
    with contextlib.suppress(ImportError):
        return int(import_module("psutil").virtual_memory().total)
    return None


def _available_on_cuda(device: "torch.device") -> int | None:
    import torch

    try:
        free, _ = torch.cuda.mem_get_info(device)
    except RuntimeError:  # The next allocation reports what is wrong with the device.
        return None
    reusable = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return int(free + reusable)


def _available_on_mps(on_host: int | None) -> int:
    """Return what is left of Metal's recommended working set, as far as the host's memory, which it is part of, is free."""
    import torch

    allocated = torch.mps.current_allocated_memory()
    left = max(0, torch.mps.recommended_max_memory() - allocated)
    return left if on_host is None else min(left, on_host + torch.mps.driver_allocated_memory() - allocated)


def _available_in_machine() -> int | None:
    try:
        found = re.search(rb"^MemAvailable: *(\d+)", MEMINFO.read_bytes(), re.MULTILINE)
    except OSError:
        return _available_elsewhere()
    return int(found[1]) * 1024 if found else None


def _available_elsewhere() -> int | None:
    """Return the available host memory in bytes on systems without /proc, such as macOS, or None without psutil."""
    try:
        return int(import_module("psutil").virtual_memory().available)
    except ImportError:
        return None


def private_block(nbytes: int) -> mmap.mmap:
    """Map anonymous private memory that returns to the operating system in full when freed, unlike memory from malloc.

    A shared mapping would count as a container's page cache and so look reclaimable. Huge pages are requested because they
    fault in five times faster, which shortens session setup.
    """
    if sys.platform == "win32":
        return mmap.mmap(-1, nbytes)
    block = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # the kernel lacks transparent huge pages
            block.madvise(mmap.MADV_HUGEPAGE)
    return block


def release_pages(address: int, nbytes: int) -> None:
    """Release the pages of part of a private mapping immediately, discarding their contents.

    This works only on Linux. Other systems reclaim the whole mapping when its last reference is dropped.
    """
    if sys.platform == "linux":
        start, stop = -(-address // mmap.PAGESIZE), (address + nbytes) // mmap.PAGESIZE
        if start < stop:
            size = ctypes.c_size_t((stop - start) * mmap.PAGESIZE)
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start * mmap.PAGESIZE), size, mmap.MADV_DONTNEED)


def trim_heap() -> None:
    """Return freed heap memory to the operating system with glibc's `malloc_trim`.

    After a first session this releases about 11 MiB and takes a millisecond.
    """
    with contextlib.suppress(OSError, AttributeError, TypeError):  # only glibc has this
        ctypes.CDLL(None).malloc_trim(0)
