"""Finds GPU memory for a projector, on the terms of `loan.py`."""

import logging
from contextlib import ExitStack, suppress

from dsd_core.backends.llama_cpp.drafter.loan import borrow
from dsd_core.backends.llama_cpp.ipc.process import WorkerProcess
from dsd_core.backends.llama_cpp.planning.devices import CPU, Device, choose, devices_in
from dsd_core.backends.llama_cpp.projector.loan import drafter_loan, is_borrowed, projector_loan, recalled, wait_until_lent
from dsd_core.sizes import format_bytes

log = logging.getLogger(__name__)

HEADROOM_BYTES = 512 << 20
"""The free GPU memory that a projector needs beyond its weights, for its compute buffer and the passes of a node beside it."""
GAVE_WAY = "the projector has given its memory to a KV cache"


class GpuPlace:
    """The GPU memory of one projector's successive workers."""

    def __init__(self) -> None:
        self._drafter_recall = ExitStack()
        self._may_displace_drafter = True
        """False once the draft model's memory has proved too small. Unloading it again would only cost it its KV cache."""
        self._has_warned = False

    def find(self, worker: WorkerProcess, weight_bytes: int) -> Device | None:
        """Return the GPU that `worker` may load the projector onto, or None. A KV cache may end that worker from now on."""
        needed = weight_bytes + HEADROOM_BYTES
        if not wait_until_lent(projector_loan()):
            return None
        with suppress(OSError):  # Without a data directory, no node can ask for its memory.
            borrow(projector_loan(), worker, GAVE_WAY)
        gpu = _emptiest_gpu(worker, needed)
        if gpu is None and self._may_displace_drafter and is_borrowed(drafter_loan()):
            self._drafter_recall.enter_context(recalled(drafter_loan()))
            gpu = _emptiest_gpu(worker, needed)
            self._may_displace_drafter = gpu is not None
        if gpu is None and not self._has_warned:
            self._has_warned = True
            log.warning("no GPU has %s free for the projector, so the CPU encodes images, more slowly", format_bytes(needed))
        return gpu

    def release(self) -> None:
        """Let the draft model load again. Call it once the worker has ended."""
        self._drafter_recall.close()


def _emptiest_gpu(worker: WorkerProcess, needed: int) -> Device | None:
    best = choose(devices_in(worker.ask("devices", wanted="auto")), "auto")
    return best if best.kind != CPU and best.free_bytes >= needed else None
