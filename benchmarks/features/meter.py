"""Measures the CPU time and the peak memory of process trees, through Linux's /proc."""

import re
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

SAMPLE_SECONDS = 0.05
"""How often the peaks are read, since that of a process is gone when it ends."""
RESET_PEAK = "5"
_ENDED = (OSError, psutil.Error)


@dataclass(slots=True)
class Cost:
    seconds: float = 0.0
    added_bytes: int = 0
    """The sum of what each process had in memory at its peak, beyond what it had at the start."""


@contextmanager
def metered(root: int, excluded: Collection[int] = ()) -> Iterator[Cost]:
    """Yield the cost of the process `root` and its descendants, but for the `excluded` trees. It is set when the block ends."""
    cost, is_done = Cost(), threading.Event()
    resident, peaks = dict[int, int](), dict[int, int]()
    for pid in _tree(root, excluded):
        with suppress(*_ENDED):
            Path(f"/proc/{pid}/clear_refs").write_text(RESET_PEAK)
            resident[pid] = _peak_bytes(pid)

    def read_peaks() -> None:
        for pid in _tree(root, excluded):
            with suppress(*_ENDED):
                peaks[pid] = max(peaks.get(pid, 0), _peak_bytes(pid))

    def sample() -> None:
        while not is_done.wait(SAMPLE_SECONDS):
            read_peaks()
        if root == psutil.Process().pid:
            cost.seconds -= time.thread_time()

    sampler = threading.Thread(target=sample)
    started = _cpu_seconds(root, excluded)
    sampler.start()
    try:
        yield cost
    finally:
        is_done.set()
        sampler.join()
    cost.seconds += _cpu_seconds(root, excluded) - started
    read_peaks()
    cost.added_bytes = sum(max(0, peak - resident.get(pid, 0)) for pid, peak in peaks.items())


def _tree(pid: int, excluded: Collection[int]) -> Iterator[int]:
    """Yield a process and its descendants. psutil would read every process of the machine."""
    yield pid
    with suppress(*_ENDED):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(*_ENDED):
                for child in map(int, (thread / "children").read_text().split()):
                    yield from () if child in excluded else _tree(child, excluded)


def _cpu_seconds(root: int, excluded: Collection[int]) -> float:
    """Return a tree's CPU time, with that of its ended processes. Only theirs is rounded to 10 ms."""
    seconds = 0.0
    for pid in list(_tree(root, excluded)):
        with suppress(*_ENDED):
            times = psutil.Process(pid).cpu_times()
            process_clock = ~pid << 3 | 2  # as clock_getcpuclockid computes it
            seconds += time.clock_gettime(process_clock) + times.children_user + times.children_system
    return seconds


def _peak_bytes(pid: int) -> int:
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) << 10 if found else 0
