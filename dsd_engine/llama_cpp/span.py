r"""A range of a GGUF model's layers, run by llama.cpp in a worker process.

    LlamaSpan --rows--> `SequenceAllocator`: assigns rows to sequences --passes--> worker process (worker/)
             \--reserve--> LlamaSessionCache: one session's share of the KV cache

All sessions and cached prefixes share one KV cache (`shared_cache.py`), which is sized in `cache_sizing.py`.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from numpy.typing import NDArray

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut, UnsupportedModel, UsageError
from dsd_core.wire.hidden import DType
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_engine.llama_cpp.cache_sizing import MIN_SEQUENCES_PER_SESSION, ResizingSpan
from dsd_engine.llama_cpp.expert_cache import SpanExpertCache
from dsd_engine.llama_cpp.heads.drafting import BatchDrafting
from dsd_engine.llama_cpp.heads.head import LlamaHead, StepCheckCrashed
from dsd_engine.llama_cpp.heads.taps import BatchTaps
from dsd_engine.llama_cpp.ipc.cache_copies import swap_block_tokens
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, RollbackRefused
from dsd_engine.llama_cpp.ipc.process import WORKER_TIMEOUT_SECONDS, PassTimeout, WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import (
    CheckInvariance,
    LoadWeights,
    Request,
    Resize,
    UseThreads,
)
from dsd_engine.llama_cpp.kv_cache.archive import LlamaArchive
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP, CacheSize, Occupancy, round_cells
from dsd_engine.llama_cpp.kv_cache.sequences import Pass, Planner, SequenceAllocator
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache, require_open
from dsd_engine.llama_cpp.link.handle import LinkHandle
from dsd_engine.llama_cpp.loans.drafter import DrafterLoan
from dsd_engine.llama_cpp.loans.projector import without_projectors
from dsd_engine.llama_cpp.native.devices import CPU, Device, choose_all
from dsd_engine.llama_cpp.passes.batch_frames import BatchFrames, with_retries
from dsd_engine.llama_cpp.passes.forward_pass import run_pass
from dsd_engine.llama_cpp.passes.graph_keys import can_use_graph_keys, use_graph_keys
from dsd_engine.llama_cpp.passes.image_passes import MAX_NON_CAUSAL_ROWS, image_support, plan_passes
from dsd_engine.llama_cpp.passes.pass_limit import PassLimit
from dsd_engine.llama_cpp.passes.profiling import ask_graph_counts, ask_plain_times
from dsd_engine.llama_cpp.passes.sampling import BatchSampling
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame, hidden_of, tokens_of
from dsd_engine.llama_cpp.planning.hollow_loads import kv_environment, kv_remedies
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.planning.offload import Offload
from dsd_engine.model.cpu_cores import CoreTimes, core_times_of, default_threads, fixed_threads
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows
from dsd_engine.model.late_inputs import InputsMissing
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from dsd_engine.model.swapping import Allocation
from dsd_engine.weights.gguf.span_file import SpanFile
from dsd_engine.weights.hub.file_stamp import file_stamp, require_unchanged

INITIAL_CELLS = 4096
"""The initial KV cache size in tokens, restored when the last session closes."""
MIN_CELLS = 512
"""The smallest initial KV cache size in tokens, used when memory is short."""

INITIAL_SEQUENCES, MAX_SEQUENCES = 64, 254
"""Sequences per context, initially and with many sessions.

llama.cpp allocates a row of logits for each. It allows 256, of which the worker uses two itself.
"""
MAX_SESSIONS = MAX_SEQUENCES // 2
"""Maximum concurrent sessions. With sliding-window attention, each needs two sequences."""
MAX_RESIDENT_WITH_STATE = 6
"""The conversations that stay resident if each needs a sliding window or recurrent states: four agents and two chats."""

MIN_DISK_BYTES_PER_SECOND = 20e6
"""The lowest expected disk throughput in bytes per second, which sets the timeout for loading weights."""

MIN_BYTES_PER_THREAD = 8 << 20
"""Minimum bytes of weights per thread for a small model. Below this, synchronisation costs more than a thread saves."""
INTERRUPTED = "the node is unloading its layers"
"""The cause of the errors that follow `LlamaSpan.interrupt`."""


class LlamaSpan(ResizingSpan):
    """A range of a GGUF model's layers, run by llama.cpp in a worker process. Implements `Span`."""

    _max_sessions = MAX_SESSIONS
    _initial_sequences = INITIAL_SEQUENCES
    _max_resident = INITIAL_SEQUENCES // MIN_SEQUENCES_PER_SESSION

    def __init__(
        self,
        file: SpanFile,
        device: str = "auto",
        *,
        deterministic: bool = False,
        options: MemoryOptions = DEFAULT_MEMORY_OPTIONS,
        on_read: Callable[[int, int], None] | None = None,
    ) -> None:
        """Start the worker and load the file. Raises UsageError, InvalidWeights, UnsupportedModel or OutOfCapacity.

        `on_read` gets the bytes of weights that are in memory so far, and their total.
        """
        super().__init__(file)
        self.layers = file.layers
        self.starts = file.layers.start == 0
        self.ends = file.layers.stop == file.num_layers
        self.hidden_size = file.hidden_size
        self.vocab_size = file.vocab_size
        self.weight_bytes = file.weight_bytes - file.host_weight_bytes
        if options.layout:
            self.weight_bytes += options.layout.expert_cache_bytes
        self.states = DType.FLOAT32
        self.image_support = image_support(file)
        self._stamp = file_stamp(file.path)
        self._device = device
        self._deterministic = deterministic
        self._options = options
        self.on_close: Callable[[], None] = lambda: None
        self.layout = options.layout
        self.machine_at_load: MachineMemory | None = None
        """The memory that was free when `layout` was chosen."""
        self.last_kv_type = ""
        """The type of KV cache that was preferred then."""
        self._pass_limit, self._pass_timeout = PassLimit(options.pass_rows), PassTimeout()
        self._threads = fixed_threads() or default_threads()
        self.draft_head = LlamaHead(file.head, self._ask) if file.head else None
        self._taps = BatchTaps(file)
        self._loan = DrafterLoan.of(file, options)
        self.expert_cache = SpanExpertCache.of(options, self._clean)
        self.linking_worker = LinkHandle()
        self._on_read = on_read
        self._is_interrupted = False
        self.failure: DsdError | None = None
        """Set if the GPU is gone, so that no new worker can serve."""
        self.graph_fault = ""
        """What is wrong with passes that keep a CUDA graph for each shape, if anything. The span then keeps only one."""
        self._start()
        self._on_read = None  # The restart of a dead worker is no new load.
        self._block_tokens = swap_block_tokens(self._window)

    @property
    def max_pass_rows(self) -> int:
        """The most rows of one forward pass: those of the memory plan, or fewer once memory has run short. Thread-safe."""
        return self._max_rows

    @property
    def core_times(self) -> CoreTimes:
        """Implement the interface's function of this name. A GPU goes on computing while its worker waits for a core."""
        return CoreTimes() if self._gpus else core_times_of(self._worker.pid)

    def kv_bytes(self, tokens: int) -> int:
        return tokens * self._file.position_bytes

    def free_bytes(self) -> int | None:
        """Return the KV cache bytes that can still be reserved, or None if free memory is unknown."""
        limit = self._max_cache_bytes()
        return None if limit is None else max(0, limit - sum(kv_cache.nbytes for kv_cache in self._kv_caches))

    def reserve(self, tokens: int) -> SessionKvCache:
        """Reserve KV cache for a session of `tokens` tokens, restarting a dead worker first. Raises OutOfCapacity."""
        if self._worker.ended:
            self._require_uninterrupted()
            require_unchanged(self._file.path, self._stamp)
            self._stop()
            self._start()
        self._ensure_capacity(Allocation(tokens))
        return self._add(self._sequences.open(tokens))

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        """Run a batch of frames and yield their outputs or errors in order, as they finish.

        The head may still be drafting after a yield, so the caller must not use the span before it resumes the iterator.
        Raises PeerLost or TimedOut if llama.cpp exits or hangs, which closes all sessions.
        """
        return with_retries(batch, self._compute_together, self._clean)

    def skippable_cells(self, rows: TreeRows) -> int:
        """Implement the interface's function of this name. A prefix that two sessions share is read by both anyway."""
        if not self._has_kv_rows:
            return 0
        shared = self._shared.longest(rows.kv_cache, lambda other: not require_open(other).is_kept)
        return max(0, int(rows.positions[0]) - shared)

    def would_copy_for(self, tokens: int) -> bool:
        is_disturbed = bool(self._prefixes) or not self._holds(self._occupancy(Allocation(tokens)))
        return bool(self._kv_caches) and not self._worker.ended and is_disturbed

    def ping(self) -> None:
        self.graph_counts()

    def open_archive(self) -> LlamaArchive:
        """Prepare for a prefix cache on disk, whose blocks are smaller. No prefix may have been swapped out yet."""
        self._block_tokens = swap_block_tokens(self._window, BLOCK_TOKENS)
        layout = (type(self).__name__, self._worker.build, self._options.kv_cache_type, self._deterministic, self._block_tokens)
        rotation = "" if self._options.rotates_kv else " unrotated"
        return LlamaArchive(self, f"{layout} {self._device} {self._file.entry}{rotation}", lambda: self._worker)

    def use_few_cores(self) -> None:
        self._threads = max(1, min(self._threads, self.weight_bytes // MIN_BYTES_PER_THREAD))
        self.send(UseThreads(threads=self._threads))

    def graph_counts(self) -> GraphCounts:
        return ask_graph_counts(self.send)

    def time_plain_passes(self) -> PlainTimes | None:
        if not self.ends:  # Only DSD's hook keeps llama.cpp from computing an LM head that this span does not have.
            return None
        return ask_plain_times(self.send, starts=self.starts)

    def close(self) -> None:
        self._stop()
        self.on_close()

    def interrupt(self) -> None:
        """Kill the worker from any thread, and start no other. Only `close` is left to do."""
        self._is_interrupted = True
        self._worker.end(INTERRUPTED)

    def _require_uninterrupted(self) -> None:
        if self._is_interrupted:
            raise PeerLost(INTERRUPTED)

    def _stop(self) -> None:
        self._invalidate_all()
        self._worker.close()
        self._loan.lend_beside(0)

    def _start(self) -> None:
        with without_projectors(self._device):
            try:
                self._start_worker()
            except StepCheckCrashed:
                self._start_worker()

    def _start_worker(self) -> None:
        """Start a worker, load the weights and allocate an empty KV cache."""
        self._worker = self.linking_worker.worker = WorkerProcess.start(environment=kv_environment(self._options))
        self._sampling = BatchSampling(BatchDrafting(self.draft_head, self._taps) if self.draft_head else None)
        try:
            self._require_uninterrupted()  # `interrupt` may have killed the worker before this one.
            self._load()
            self._size, self._allocated_bytes = CacheSize(0, 0), 0
            cells = INITIAL_CELLS
            while cells > MIN_CELLS and not self._is_affordable(CacheSize(cells, self._initial_sequences), 0):
                cells //= 2
            self._initial_cells = cells
            self._empty_cache(self._initial_cells)
            if self._deterministic:
                self.send(CheckInvariance(starts=self.starts))
            if not self.graph_fault and can_use_graph_keys(self._gpus, self._worker.build):
                self.graph_fault = use_graph_keys(self.send, starts=self.starts)
                if self.graph_fault:
                    self._worker.close()
                    return self._start_worker()
                if self.expert_cache:
                    self.expert_cache.discard_counts()
            if self.draft_head:
                self.draft_head.start()
        except PeerLost as error:  # llama.cpp aborted: the file is not what it expects
            self._worker.close()
            what, layers = error.cause, f"{self.layers.start}:{self.layers.stop}"
            remedies = *kv_remedies(self._options), "choose others"
            raise UnsupportedModel(f"layers {layers} cannot be served: {what}", *remedies) from error
        except BaseException:
            self._worker.close()
            raise

    def _find_devices(self) -> list[Device]:
        """Return the devices that the runtime has chosen. Raises UsageError if one has disappeared since."""
        listed = self._worker.devices(self._device)
        try:
            return choose_all(listed, self._device)
        except UsageError:
            self.failure = UsageError(f"the GPU {self._device!r} has disappeared", "check the card and its driver")
            raise self.failure from None

    def _load(self) -> None:
        """Load the weights onto the chosen device. Raises OutOfCapacity before reading them if they do not fit."""
        file, on_read = self._file, self._on_read
        devices = self._find_devices()
        self._offload = Offload(file, devices, self._options)
        self._gpus = [device for device in devices if device.kind != CPU]
        request = LoadWeights.of_file(
            file, self._options.kv_cache_type, threads=self._threads, deterministic=self._deterministic
        )
        patience = WORKER_TIMEOUT_SECONDS + file.weight_bytes / MIN_DISK_BYTES_PER_SECOND
        fields = replace(request, reports_progress=on_read is not None).to_fields()
        loaded = self._worker.ask(request.KIND, patience=patience, **fields, **self._offload.request())
        while on_read and loaded.kind == PARTIAL:
            on_read(file.weight_bytes * loaded.fields["percent"] // 100, file.weight_bytes)
            loaded = self._worker.follow(None)
        self._window: int = loaded.fields["window"]
        self._has_indexer: bool = loaded.fields["has_indexer"]
        self._offload.update(loaded.fields["free"])

    def _compute_together(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        samples = self.ends and all(rows.sampling for rows in batch)
        begun = [self._begin(rows, samples=samples) for rows in batch]
        frames = BatchFrames(begun, self._sequences, self._taps, self._sampling)
        running = frames.running.values()
        with closing(frames):
            for planned in plan_passes(self._sequences, running, rows=self._max_rows, asked=self._max_logit_rows):
                try:
                    self._run(planned, frames.running)
                except RollbackRefused as error:  # The second attempt replays, so it needs no smaller passes to succeed.
                    frames.on_failed_pass(planned, error, can_shrink=True)
                except (OutOfCapacity, PeerLost) as error:  # CUDA aborts the process if a kernel's scratch memory runs out
                    frames.on_failed_pass(planned, error, can_shrink=self._pass_limit.shrink(len(planned.rows)))
                    raise
                try:
                    if results := frames.pop_results():
                        yield results
                finally:
                    self._await_drafts()
            if results := frames.pop_results():  # frames that failed validation or planning
                yield results

    def _await_drafts(self) -> None:
        """Deliver the drafts of the latest pass, on which the head has worked while its verdicts were on their way."""
        try:
            if self._sampling.is_drafting:
                self._sampling.finish(self._worker.follow)
        except BaseException:
            self._worker.abandon()
            self._invalidate_all()
            raise

    def _begin(self, rows: TreeRows, *, samples: bool) -> SessionFrame | DsdError:
        """Free pruned tokens and validate the new rows. Return the frame to compute, or the error."""
        kv_cache = rows.kv_cache
        assert isinstance(kv_cache, LlamaSessionCache), "the KV cache belongs to this backend"
        if kv_cache.closed:
            return PeerLost("the session's KV cache is gone", "open it again")
        self._finish_swap_in(kv_cache)
        self._sequences.free(kv_cache.branches, rows.freed)
        try:
            inputs = tokens_of(rows, self.vocab_size) if self.starts else hidden_of(rows, self.hidden_size)
            self._admit(kv_cache, rows)
            if samples:
                self._sampling.begin(kv_cache.branches, rows)
        except (ProtocolError, OutOfCapacity, PeerLost, UsageError) as error:
            return error
        kv_cache.save_inputs(inputs, kv_cache.branches.number)
        kv_cache.save_images(rows.images)
        self._taps.begin(kv_cache.branches, rows.taps, inputs)
        return SessionFrame(rows, kv_cache, inputs, ends=self.ends)

    def _admit(self, kv_cache: LlamaSessionCache, rows: TreeRows) -> None:
        kv_cache.branches.check(rows.ids.tolist(), rows.parents.tolist())
        reach = self._shared.reach(kv_cache)
        if reach and (first := first_position(kv_cache.branches, rows)) < reach and first < self._shared.longest(kv_cache):
            self._unshare(kv_cache, first)
            self._evict_until_held(self._size)
        if rows.images and not rows.images.is_causal and len(rows.ids) > self._max_rows:  # it needs a single pass
            with self._pass_limit.requiring(MAX_NON_CAUSAL_ROWS):
                self._rebuild(self._size)

    def _run(self, planned: Pass, frames: Mapping[SessionTree, SessionFrame]) -> None:
        """Run one forward pass and distribute its output to the sessions' frames."""
        began, rows = time.monotonic(), len(planned.rows)
        ask = partial(self._ask, patience=self._pass_timeout.seconds(rows))
        waits = any(frame.rows.late for frame in frames.values())
        try:
            run_pass(ask, self._follow, self._file, planned, frames, self._taps, self._sampling)
        except InputsMissing:
            rest = planned.take_back()
            if rest.operations or rest.rows:
                self._run(rest, frames)
            raise
        if not waits:
            self._pass_timeout.record(rows, time.monotonic() - began)

    def _follow(self, answer: Callable[[], Message | None]) -> Message:
        """Send what `answer` returns after a PARTIAL reply, and return the next reply."""
        try:
            message = answer()
        except BaseException:
            self._worker.abandon()
            self._invalidate_all()
            raise
        try:
            return self._worker.follow(message)
        except (PeerLost, TimedOut):
            self._invalidate_all()
            raise

    def send(self, request: Request) -> Message:
        return self._ask(request.KIND, patience=WORKER_TIMEOUT_SECONDS + self.copy_seconds, **request.to_fields())

    def _ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            return self._worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut):
            self._invalidate_all()
            raise

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy`. Sequences never become fewer while it is in use."""
        slack = CELL_STEP if self._deterministic else 0  # a full append-only cache would be compacted at every pass
        are_few = len(occupancy.capacities) * MIN_SEQUENCES_PER_SESSION > self._size.sequences
        return CacheSize(round_cells(occupancy.cells + slack), MAX_SEQUENCES if are_few else self._size.sequences)

    def _empty_cache(self, cells: int) -> None:
        self._sequences = self._allocate_empty(cells)
        self._is_shrunk = True

    def _allocate_empty(self, cells: int) -> Planner:
        """Replace the KV cache with an empty one, and return its planner."""
        self._resize(CacheSize(cells, INITIAL_SEQUENCES), empty=True)
        return SequenceAllocator(INITIAL_SEQUENCES, remembered=MAX_SAVED_INPUTS, window=self._window)

    def _clean(self) -> None:
        """Rebuild the context after a failed pass. Non-finite values in freed cells corrupt other rows even when masked."""
        self._drop_until_copyable()
        self._rebuild(self._size)

    def _rebuild(self, size: CacheSize) -> None:
        """Resize the KV cache, and move its contents through host memory."""
        with self._copying(max(self._allocated_bytes, self._cache_bytes(size))):
            for kv_cache in list(self._swapping_in):
                self._finish_swap_in(kv_cache)
            if not self._resize_keeps_sharing:
                self._evict_until_held(size, keeps_sharing=False)
                for kv_cache in self._kv_caches:
                    self._unshare(kv_cache, 0)
            if due := self._sequences.take_due():  # The cells of closed sessions must not be copied.
                self._run(Pass(due, []), {})
            self._resize(size)
        self._sequences.grow(size.sequences)

    def _resize(self, size: CacheSize, *, empty: bool = False, windows: int | None = None) -> None:
        rows, min_rows = self._pass_limit.rows, self._pass_limit.min_rows
        request = Resize(cells=size.cells, sequences=size.sequences, empty=empty, windows=windows, rows=rows, min_rows=min_rows)
        experts = self.expert_cache
        reply = self.send(replace(request, snapshots=size.snapshots, with_expert_cache=bool(experts and experts.is_enabled)))
        if experts:
            experts.on_resize(reply.fields["expert_cache"])
        size = replace(size, snapshots=reply.fields["snapshots"])
        self._size, self._allocated_bytes = size, self._cache_bytes(size)
        self._loan.lend_beside(self._allocated_bytes)
        self._max_rows = reply.fields["rows"]
        self._max_logit_rows: int = reply.fields["asked"]
        self._has_kv_rows = reply.fields["has_kv_rows"]
        self._offload.update(reply.fields["free"])


def first_position(tree: SessionTree, rows: TreeRows) -> int:
    """Return the lowest position of a frame's new rows."""
    return 1 + min(tree.tokens[parent].position for parent in rows.parents[rows.parents < rows.ids[0]].tolist())
