"""Give a node and its client a core each, which is the nearest that one machine comes to two. Linux only."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.model.cpu_cores import usable_cores

CORES = sorted(usable_cores())
CLIENT_CORE, NODE_CORE = CORES[0], CORES[-1]


@contextmanager
def on_core(core: int | None) -> Iterator[None]:
    """Keep this process on `core`, unless that is None. Processes that it starts meanwhile stay there. Raises UsageError."""
    if core is None:
        yield
        return
    if CLIENT_CORE == NODE_CORE or not hasattr(os, "sched_setaffinity"):
        raise UsageError("--pinned needs Linux and two cores; leave it out")
    before = os.sched_getaffinity(0)
    _pin_threads({core})
    try:
        yield
    finally:
        _pin_threads(before)


def _pin_threads(cores: set[int]) -> None:
    for thread in Path("/proc/self/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), cores)
