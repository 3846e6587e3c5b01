"""Finds GPU memory for a projector, on the terms of `loans/projector.py`."""

from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.loans.drafter import borrow, is_borrowed
from dsd_engine.llama_cpp.loans.projector import drafter_loan, projector_loan, reclaimed, wait_until_lent
from dsd_engine.llama_cpp.native.devices import CPU, Device, choose

HEADROOM_BYTES = 512 << 20
"""The free GPU memory that a projector needs beyond its weights, for its compute buffer and the passes of a node beside it."""
GAVE_WAY = "the projector has given its memory to a KV cache"


@dataclass(frozen=True, slots=True)
class Place:
    gpu: Device
    holds_weights: bool
    """Whether the GPU holds the weights. Otherwise they stay in host memory, and are uploaded for each image."""


class GpuPlace:
    """The GPU memory of one projector's successive workers."""

    def __init__(self) -> None:
        self.missing_bytes = 0
        """The bytes that the emptiest GPU lacked when `find` last found no place; 0 if a node was allocating."""
        self._drafter_reclaim = ExitStack()
        self._may_displace_drafter = True
        """False once the draft model's memory has proved too small. Unloading it again would only cost it its KV cache."""

    def find(self, worker: WorkerProcess, weight_bytes: int) -> Place | None:
        """Return where `worker` may load the projector, or None for the CPU. A KV cache may end that worker from now on."""
        self.missing_bytes = 0
        if not wait_until_lent(projector_loan()):
            return None
        with suppress(OSError):  # Without a data directory, no node can ask for its memory.
            borrow(projector_loan(), worker, GAVE_WAY)
        place = self._on_emptiest_gpu(worker, weight_bytes)
        if place is None and self._may_displace_drafter and is_borrowed(drafter_loan()):
            self._drafter_reclaim.enter_context(reclaimed(drafter_loan(), partial(_free_bytes, worker)))
            place = self._on_emptiest_gpu(worker, weight_bytes)
            self._may_displace_drafter = place is not None
        return place

    def describe_shortage(self) -> str:
        if not self.missing_bytes:
            return "a node is loading onto the GPU"
        return f"the GPU lacks {format_bytes(self.missing_bytes)} for the projector"

    def release(self) -> None:
        """Let the draft model load again. Call it once the worker has ended."""
        self._drafter_reclaim.close()

    def _on_emptiest_gpu(self, worker: WorkerProcess, weight_bytes: int) -> Place | None:
        gpu = choose(worker.devices("auto"), "auto")
        free_bytes = 0 if gpu.kind == CPU else gpu.free_bytes - gpu.kept_free_bytes
        for_weights = free_bytes - HEADROOM_BYTES
        least_weights = weight_bytes if gpu.shares_host_memory else 0
        if for_weights < least_weights:
            self.missing_bytes = least_weights - for_weights
            return None
        return Place(gpu, holds_weights=for_weights >= weight_bytes)


def _free_bytes(worker: WorkerProcess) -> int:
    return sum(device.free_bytes for device in worker.devices("auto") if device.kind != CPU)
