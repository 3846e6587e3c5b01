"""A span's llama.cpp context as its parent sees it: the worker process, its weights, its size and its forward passes.

The `llama_context` itself is in `worker/context.py`. The worker replaces it at every resize.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from numpy.typing import NDArray

from dsd_core.errors import DsdError, PeerLost, TimedOut, UsageError
from dsd_engine.llama_cpp.expert_cache import SpanExpertCache
from dsd_engine.llama_cpp.heads.drafting import BatchDrafting
from dsd_engine.llama_cpp.heads.head import LlamaHead
from dsd_engine.llama_cpp.heads.taps import BatchTaps
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message
from dsd_engine.llama_cpp.ipc.process import WORKER_TIMEOUT_SECONDS, PassTimeout, WorkerProcess
from dsd_engine.llama_cpp.ipc.replies import Loaded, LoadProgress
from dsd_engine.llama_cpp.ipc.requests import AskFree, Free, LoadWeights, Reply, Request, Resize
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.kv_cache.sequences import Pass
from dsd_engine.llama_cpp.loans.drafter import DrafterLoan
from dsd_engine.llama_cpp.native.devices import CPU, Device, choose_all
from dsd_engine.llama_cpp.passes.forward_pass import run_pass
from dsd_engine.llama_cpp.passes.pass_limit import PassLimit
from dsd_engine.llama_cpp.passes.sampling import BatchSampling
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.llama_cpp.planning.offload import Offload
from dsd_engine.llama_cpp.sizing.full_attention import Sizing
from dsd_engine.model.cpu_cores import default_threads, fixed_threads
from dsd_engine.model.interface import Progress
from dsd_engine.model.late_inputs import InputsMissing
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.span_file import SpanFile

MIN_DISK_BYTES_PER_SECOND = 20e6
"""The lowest expected disk throughput in bytes per second, which sets the timeout for loading weights."""
MIN_COPY_BYTES_PER_SECOND = 50e6
"""The lowest expected speed of a KV cache's way to host memory and back, as on a host that pages. It sets the timeouts."""


class LlamaContext:
    """The state that outlasts a span's workers, and the present worker. It knows nothing of sessions."""

    def __init__(
        self,
        file: SpanFile,
        device: str,
        options: MemoryOptions,
        expert_cache: SpanExpertCache | None,
        *,
        is_deterministic: bool,
        on_lost: Callable[[], None],
    ) -> None:
        """`on_lost` is called when a request finds the worker dead, and its KV cache with it."""
        self.file = file
        self.device = device
        self.options = options
        self.is_deterministic = is_deterministic
        self.threads = fixed_threads() or default_threads()
        self.head = LlamaHead(file.head, self.ask) if file.head else None
        self.taps = BatchTaps(file)
        self.loan = DrafterLoan.of(file, options)
        self.pass_limit = PassLimit(options.pass_rows)
        self.has_kv_rows = False
        """Whether llama.cpp attends only to the cells of each row's sequence, and not to all cells in use."""
        self.can_roll_back = True
        """Whether nothing has ruled snapshots of recurrent states out. Once cleared it stays so, also for a new worker."""
        self.copy_seconds = 0.0
        self.failure: DsdError | None = None
        """The error of a GPU that is gone, so that no new worker can serve."""
        self._expert_cache = expert_cache
        self._on_lost = on_lost
        self._pass_timeout = PassTimeout()
        self._numbers = count()

    def attach(self, worker: WorkerProcess) -> None:
        self.worker = worker
        self.sampling = BatchSampling(BatchDrafting(self.head, self.taps) if self.head else None)

    def load(self, on_read: Progress | None) -> None:
        """Load the weights onto the chosen device. Raises OutOfCapacity before reading them if they do not fit."""
        file, devices = self.file, self._find_devices()
        self.offload = Offload(file, devices, self.options)
        self.gpus = [device for device in devices if device.kind != CPU]
        request = LoadWeights.of_file(
            file, self.options.kv_cache_type, threads=self.threads, deterministic=self.is_deterministic
        )
        patience = WORKER_TIMEOUT_SECONDS + file.weight_bytes / MIN_DISK_BYTES_PER_SECOND
        fields = replace(request, reports_progress=on_read is not None).to_fields()
        reply = self.worker.ask(request.KIND, patience=patience, **fields, **self.offload.request())
        while on_read and reply.kind == PARTIAL:
            on_read(file.weight_bytes * LoadProgress(**reply.fields).percent // 100, file.weight_bytes)
            reply = self.worker.follow(None)
        loaded = Loaded(**reply.fields)
        self.window, self.has_indexer = loaded.window, loaded.has_indexer
        self.size, self.allocated_bytes = CacheSize(0, 0), 0
        self.offload.update(loaded.free_bytes)
        # Compacting an append-only cache would lose the snapshots. With a sliding window, another session's pass may take the
        # cells that a rollback brings back into the window, and llama.cpp then computes wrong logits.
        self.can_roll_back &= self.worker.quirks.rolls_back_states and not self.is_deterministic and not self.window

    def _find_devices(self) -> list[Device]:
        """Return the devices that the runtime has chosen. Raises UsageError if one has disappeared since."""
        listed = self.worker.devices(self.device)
        try:
            return choose_all(listed, self.device)
        except UsageError:
            self.failure = UsageError(f"the GPU {self.device!r} has disappeared", "check the card and its driver")
            raise self.failure from None

    # -- memory --------------------------------------------------------------------------------------------------------

    def resize(self, sizing: Sizing, size: CacheSize, *, empty: bool, windows: int | None = None) -> None:
        """Reallocate the KV cache. If that raises OutOfCapacity, the worker has one of the old size."""
        rows, min_rows, experts = self.pass_limit.rows, self.pass_limit.min_rows, self._expert_cache
        request = Resize(cells=size.cells, sequences=size.sequences, empty=empty, windows=windows, rows=rows, min_rows=min_rows)
        reply = self.send(replace(request, snapshots=size.snapshots, with_expert_cache=bool(experts and experts.is_enabled)))
        if experts:
            experts.on_resize(reply)
        self.can_roll_back &= reply.snapshots == size.snapshots
        size = replace(size, snapshots=reply.snapshots)
        self.size, self.allocated_bytes = size, sizing.cache_bytes(size)
        self.loan.lend_beside(self.allocated_bytes)
        self.max_rows, self.max_logit_rows, self.has_kv_rows = reply.rows, reply.logit_rows, reply.has_kv_rows
        self.offload.update(reply.free_bytes)

    def measure_free_memory(self) -> None:
        self.offload.update(self.send(AskFree()).free_bytes)

    def new_number(self) -> int:
        """Return an unused id for blocks in the worker's host memory."""
        return next(self._numbers)

    def free_blocks(self, number: int) -> None:
        with suppress(DsdError):  # a dead worker has freed them too
            self.send(Free(number=number))

    @contextmanager
    def copying(self, nbytes: int) -> Iterator[None]:
        """Extend the timeouts of a block that copies `nbytes` in one go."""
        before = self.copy_seconds
        self.copy_seconds += nbytes / MIN_COPY_BYTES_PER_SECOND
        try:
            yield
        finally:
            self.copy_seconds = before

    # -- requests ------------------------------------------------------------------------------------------------------

    def run(self, planned: Pass, frames: Mapping[SessionTree, SessionFrame]) -> None:
        """Run one forward pass and distribute its output to the sessions' frames."""
        began, rows = time.monotonic(), len(planned.rows)
        ask = partial(self.ask, patience=self._pass_timeout.seconds(rows))
        waits = any(frame.rows.late for frame in frames.values())
        try:
            run_pass(ask, self._follow, self.file, planned, frames, self.taps, self.sampling)
        except InputsMissing:
            rest = planned.take_back()
            if rest.operations or rest.rows:
                self.run(rest, frames)
            raise
        if not waits:
            self._pass_timeout.record(rows, time.monotonic() - began)

    def await_drafts(self) -> None:
        """Deliver the drafts of the latest pass, on which the head has worked while its verdicts were on their way."""
        if self.sampling.is_drafting:
            with self._abandoning_on_error():
                self.sampling.finish(self.worker.follow)

    def send(self, request: Request[Reply]) -> Reply:
        patience = WORKER_TIMEOUT_SECONDS + self.copy_seconds
        return request.reply_of(self.ask(request.KIND, patience=patience, **request.to_fields()))

    def ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            return self.worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut):
            self._on_lost()
            raise

    def _follow(self, answer: Callable[[], Message | None]) -> Message:
        """Send what `answer` returns after a PARTIAL reply, and return the next reply."""
        with self._abandoning_on_error():
            message = answer()
        try:
            return self.worker.follow(message)
        except (PeerLost, TimedOut):
            self._on_lost()
            raise

    @contextmanager
    def _abandoning_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.worker.abandon()
            self._on_lost()
            raise
