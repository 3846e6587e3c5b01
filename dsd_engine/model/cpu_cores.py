"""The cores that a forward pass should use: physical performance cores, within the affinity mask and the cgroup's quota.

Every barrier of a pass waits for the slowest thread, so SMT siblings and efficiency cores slow it down.
"""

import ctypes as C
import math
import os
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dsd_engine.model.cgroups import cpu_quota

THREADS_VARIABLE = "OMP_NUM_THREADS"

MIN_CAPACITY_RATIO = 0.7
"""The lowest capacity of a performance core, relative to the fastest. Only Arm's little cores are below it."""


def fixed_threads() -> int | None:
    """Return the thread count that the user has set, or None. Of an OpenMP list, the first number counts."""
    named = os.environ.get(THREADS_VARIABLE, "").partition(",")[0].strip()
    return int(named) if named.isdecimal() and int(named) else None


def default_threads() -> int:
    """Return the number of threads for a forward pass on an idle machine."""
    cores = usable_cores()
    if sys.platform == "win32":
        count = windows_performance_cores(_windows_core_records())
    elif sys.platform == "darwin":
        count = _sysctl("hw.perflevel0.physicalcpu") or _sysctl("hw.physicalcpu")
    else:
        count = linux_performance_cores(Path("/sys/devices"), cores)
    quota = cpu_quota(Path("/sys/fs/cgroup"), Path("/proc/self/cgroup"))
    return min(count or len(cores), len(cores), math.ceil(quota or len(cores)))


def usable_cores() -> set[int]:
    """Return the ids of the logical cores that this process may run on."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


class CoreTimes(NamedTuple):
    """The seconds for which a thread has run, and for which it was ready to run while others had the cores."""

    running: float = 0.0
    waiting: float = 0.0


def core_times_of(pid: int) -> CoreTimes:
    """Return the totals of a process's main thread. They are 0 unless Linux tells them."""
    nanoseconds = _read(Path(f"/proc/{pid}/schedstat")).split()[:2]
    return CoreTimes(*(int(each) / 1e9 for each in nanoseconds))


def uncontended_seconds(seconds: float, before: CoreTimes, after: CoreTimes) -> float:
    """Return how long work of so many `seconds` would have taken on idle cores, given its thread's totals at both ends.

    Linux counts a wait when it ends, so a part of it may lie before the work. The running time therefore bounds the result.
    """
    running = after.running - before.running
    waiting = after.waiting - before.waiting
    if running <= 0 or waiting <= 0:
        return seconds
    return min(seconds, max(seconds - waiting, running))


def linux_performance_cores(devices: Path, usable: set[int]) -> int:
    """Count the physical cores of the fastest kind among the `usable` logical ones. `devices` is /sys/devices."""
    fast = usable & _core_list(devices / "cpu_core/cpus") or usable  # Only Intel's hybrid processors have this file.
    folders = {core: devices / f"system/cpu/cpu{core}" for core in fast}
    capacities = {core: int(_read(folder / "cpu_capacity") or 0) for core, folder in folders.items()}
    lowest = MIN_CAPACITY_RATIO * max(capacities.values())
    physical = set()
    for core, folder in folders.items():
        if capacities[core] >= lowest:
            physical.add(min(_core_list(folder / "topology/thread_siblings_list"), default=core))
    return len(physical)


def windows_performance_cores(records: bytes) -> int:
    """Count the cores of the highest efficiency class, which is the fastest, in GetLogicalProcessorInformationEx's records."""
    classes = list(_efficiency_classes(records))
    return classes.count(max(classes)) if classes else 0


def _efficiency_classes(records: bytes) -> Iterator[int]:
    header = struct.Struct("<IIBB")  # Relationship, Size, Flags, EfficiencyClass
    offset = 0
    while offset + header.size <= len(records):
        _, size, _, efficiency_class = header.unpack_from(records, offset)
        yield efficiency_class
        offset += max(size, header.size)


def _windows_core_records() -> bytes:
    """Return one SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX per physical core, or nothing if Windows refuses."""
    query, relation_core = C.WinDLL("kernel32").GetLogicalProcessorInformationEx, 0  # type: ignore[attr-defined,unused-ignore]
    size = C.c_uint32(0)
    query(relation_core, None, C.byref(size))
    records = C.create_string_buffer(size.value)
    return records.raw[: size.value] if query(relation_core, records, C.byref(size)) else b""


def _sysctl(name: str) -> int:
    """Return an integer setting of macOS, or 0 if it has none of that name."""
    value, size = C.c_int32(0), C.c_size_t(4)
    failed = C.CDLL(None).sysctlbyname(name.encode(), C.byref(value), C.byref(size), None, C.c_size_t(0))
    return 0 if failed else value.value


def _core_list(path: Path) -> set[int]:
    """Read a list like `0-3,8`. A missing file gives no cores."""
    cores: set[int] = set()
    for part in filter(None, _read(path).split(",")):
        first, _, last = part.partition("-")
        cores.update(range(int(first), int(last or first) + 1))
    return cores


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return ""
