"""A range of a GGUF model's layers, run by llama.cpp in a worker process.

    LlamaSpan         runs batches of frames, and owns these parts, each of which imports only those below it:
        replayer      rebuilds recurrent states, in a hybrid only          kv_manager/replayer.py
        resizer       evicts prefixes and resizes the KV cache             kv_manager/resizer.py, by the rules of sizing/
        pool          holds the sessions and cached prefixes               kv_manager/pool.py
        manager       assigns tokens to sequences, by the kind of layers   kv_manager/full_attention.py and its two variants
        context       holds the worker, and runs each forward pass         context.py

A session begins with `reserve`, and `compute` runs its frames. A frame is a prefill chunk, or a tree of tokens to verify. The
frames of a batch share their forward passes, of which each is one call of `llama_decode`:

    compute -> LlamaContext.run -> passes/forward_pass.py -> pipe (ipc/process.py) -> worker/context.py
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, UnsupportedModel, UsageError
from dsd_core.speculation.costs import CostCurve
from dsd_core.wire.hidden import DType
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.expert_cache import SpanExpertCache
from dsd_engine.llama_cpp.heads.head import StepCheckCrashed
from dsd_engine.llama_cpp.ipc.messages import RollbackRefused
from dsd_engine.llama_cpp.ipc.process import OwnHandler, WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import CheckInvariance, CountGraphs, TimePlainPasses, UseThreads
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache, first_position, require_open
from dsd_engine.llama_cpp.kv_manager.archive import LlamaArchive
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager
from dsd_engine.llama_cpp.kv_manager.pool import KvPool
from dsd_engine.llama_cpp.kv_manager.recurrent import RecurrentManager
from dsd_engine.llama_cpp.kv_manager.replayer import LlamaReplayer
from dsd_engine.llama_cpp.kv_manager.resizer import Resizer
from dsd_engine.llama_cpp.kv_manager.sliding_window import REWIND_TOKENS, SlidingWindowManager
from dsd_engine.llama_cpp.link.handle import LinkHandle
from dsd_engine.llama_cpp.loans.projector import without_projectors
from dsd_engine.llama_cpp.passes.batch_frames import BatchFrames, with_retries
from dsd_engine.llama_cpp.passes.graph_keys import can_use_graph_keys, use_graph_keys
from dsd_engine.llama_cpp.passes.image_passes import MAX_NON_CAUSAL_ROWS, image_support, plan_passes
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame, hidden_of, tokens_of
from dsd_engine.llama_cpp.planning.hollow_loads import kv_environment, kv_remedies
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.self_test import survives_rejection
from dsd_engine.model.cpu_cores import CoreTimes, core_times_of
from dsd_engine.model.interface import Output, Progress, SessionKvCache, TreeRows
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.model.swapping import Allocation, SwappingSpan
from dsd_engine.weights.gguf.span_file import SpanFile
from dsd_engine.weights.hub.file_stamp import file_stamp, require_unchanged

log = logging.getLogger(__name__)

MIN_BYTES_PER_THREAD = 8 << 20
"""Minimum bytes of weights per thread for a small model. Below this, synchronisation costs more than a thread saves."""
INTERRUPTED = "the node is unloading its layers"
"""The cause of the errors that follow `LlamaSpan.interrupt`."""


class LlamaSpan(SwappingSpan):
    """Implements `Span`, whose docstrings describe the methods."""

    def __init__(
        self,
        file: SpanFile,
        device: str = "auto",
        *,
        deterministic: bool = False,
        options: MemoryOptions = DEFAULT_MEMORY_OPTIONS,
        on_read: Progress | None = None,
        own_handler: OwnHandler | None = None,
    ) -> None:
        """Start the worker and load the file. Raises UsageError, InvalidWeights, UnsupportedModel or OutOfCapacity.

        `on_read` gets the bytes of weights that are in memory so far, and their total.
        """
        self.layers = file.layers
        self.starts = file.starts
        self.ends = file.ends
        self.hidden_size = file.hidden_size
        self.vocab_size = file.vocab_size
        self.weight_bytes = file.weight_bytes - file.host_weight_bytes
        if options.layout:
            self.weight_bytes += options.layout.expert_cache_bytes
        self.states = DType.FLOAT32
        self.image_support = image_support(file)
        self.on_close: Callable[[], None] = lambda: None
        self.layout = options.layout
        self.machine_at_load: MachineMemory | None = None
        """The memory that was free when `layout` was chosen."""
        self.last_kv_type = ""
        """The type of KV cache that was preferred then."""
        self.graph_fault = ""
        """The fault of passes that keep a CUDA graph for each shape, if there is one. The span then keeps only one graph."""
        self.linking_worker = LinkHandle()
        self._stamp = file_stamp(file.path)
        self._own_handler = own_handler
        self._is_interrupted = False

        # No callback refers to `self`: in a cycle, a dropped span would keep its `FileClaim` until it is collected.
        self.expert_cache = SpanExpertCache.of(options, lambda: resizer.clean())
        self.context = LlamaContext(
            file, device, options, self.expert_cache, is_deterministic=deterministic, on_lost=lambda: pool.lose_all()
        )
        self.draft_head = self.context.head
        self.manager = _manager_for(self.context)
        pool: KvPool = KvPool(self.context, self.manager, on_room=lambda: resizer.shrink())
        resizer: Resizer = Resizer(self.context, self.manager, pool, self.weight_bytes)
        self.pool = pool
        self.resizer = resizer
        self.replayer: LlamaReplayer | None = None
        self.rewind_tokens = REWIND_TOKENS if file.window else None
        if isinstance(self.manager, RecurrentManager):
            self.replayer = LlamaReplayer(self.context, self.manager, self.pool, self.resizer)
            self.rewind_tokens = 0
        self._start(on_read)

    # -- forward passes ------------------------------------------------------------------------------------------------

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        """Run a batch of frames and yield their outputs or errors in order, as they finish.

        The head may still be drafting after a yield, so the caller must not use the span before it resumes the iterator.
        Raises PeerLost or TimedOut if llama.cpp exits or hangs, which closes all sessions.
        """
        return with_retries(batch, self._compute_together, self.resizer.clean)

    def _compute_together(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        context = self.context
        samples = self.ends and all(rows.sampling for rows in batch)
        begun = [self._begin(rows, samples=samples) for rows in batch]
        sequences = self.manager.sequences
        frames = BatchFrames(begun, sequences, context.taps, context.sampling)
        with closing(frames):
            for planned in plan_passes(sequences, frames.running.values(), rows=context.max_rows, asked=context.max_logit_rows):
                try:
                    context.run(planned, frames.running)
                except RollbackRefused as error:  # The second attempt replays, so it needs no smaller passes to succeed.
                    frames.on_failed_pass(planned, error, can_shrink=True)
                except (OutOfCapacity, PeerLost) as error:  # CUDA aborts the process if a kernel's scratch memory runs out
                    frames.on_failed_pass(planned, error, can_shrink=context.pass_limit.shrink(len(planned.rows)))
                    raise
                try:
                    if results := frames.pop_results():
                        yield results
                finally:
                    context.await_drafts()
            if results := frames.pop_results():  # frames that failed validation or planning
                yield results

    def _begin(self, rows: TreeRows, *, samples: bool) -> SessionFrame | DsdError:
        """Free pruned tokens and validate the new rows. Return the frame to compute, or the error."""
        kv_cache = rows.kv_cache
        assert isinstance(kv_cache, LlamaSessionCache), "the KV cache belongs to this backend"
        if kv_cache.closed:
            return PeerLost("the session's KV cache is gone", "open it again")
        self.pool.finish_swap_in(kv_cache)
        self.manager.sequences.free(kv_cache.branches, rows.freed)
        try:
            inputs = tokens_of(rows, self.vocab_size) if self.starts else hidden_of(rows, self.hidden_size)
            self._admit(kv_cache, rows)
            if samples:
                self.context.sampling.begin(kv_cache.branches, rows)
        except (ProtocolError, OutOfCapacity, PeerLost, UsageError) as error:
            return error
        kv_cache.save_inputs(inputs, kv_cache.branches.number)
        kv_cache.save_images(rows.images)
        self.context.taps.begin(kv_cache.branches, rows.taps, inputs)
        return SessionFrame(rows, kv_cache, inputs, ends=self.ends)

    def _admit(self, kv_cache: LlamaSessionCache, rows: TreeRows) -> None:
        context, shared = self.context, self.pool.shared
        kv_cache.branches.check(rows.ids.tolist(), rows.parents.tolist())
        reach = shared.reach(kv_cache)
        if reach and (first := first_position(kv_cache.branches, rows)) < reach and first < shared.longest(kv_cache):
            self.pool.unshare(kv_cache, first)
            self.resizer.evict_until_held(context.size)
        if rows.images and not rows.images.is_causal and len(rows.ids) > context.max_rows:  # it needs a single pass
            with context.pass_limit.requiring(MAX_NON_CAUSAL_ROWS):
                self.resizer.rebuild(context.size)
        self.manager.admit(kv_cache, rows, self.pool)

    @property
    def max_pass_rows(self) -> int:
        """The most rows of one forward pass: those of the memory plan, or fewer once memory has run short. Thread-safe."""
        return self.context.max_rows

    def skippable_cells(self, rows: TreeRows) -> int:
        """Return the cells that other rows skip. A prefix that two sessions share is read by both anyway."""
        if not self.context.has_kv_rows:
            return 0
        shared = self.pool.shared.longest(rows.kv_cache, lambda other: not require_open(other).is_kept)
        return max(0, int(rows.positions[0]) - shared)

    # -- sessions and cached prefixes ----------------------------------------------------------------------------------

    def reserve(self, tokens: int) -> SessionKvCache:
        """Reserve KV cache for a session of `tokens` tokens, restarting a dead worker first. Raises OutOfCapacity."""
        if self.context.worker.ended:
            self._require_uninterrupted()
            require_unchanged(self.context.file.path, self._stamp)
            self._stop()
            self._start()
        self.resizer.ensure_capacity(Allocation(tokens))
        return self.pool.add(self.manager.sequences.open(tokens))

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Raise a session's capacity to `tokens` tokens.

        Like `keep`, `resume` and `copy`, raises PeerLost if llama.cpp exits, or if the session had to be dropped.
        """
        own = require_open(kv_cache)
        self.resizer.ensure_capacity(Allocation(tokens, own, own.capacity, replaces_source=True))
        require_open(own).resize(tokens, self.kv_bytes(tokens))

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Retain the path `line` as a cached prefix, or release the session's KV cache if part of the path was evicted."""
        if not self.manager.can_keep(kv_cache, len(line)):
            return kv_cache.close()
        self.pool.keep(require_open(kv_cache), line)
        if self.replayer:
            self.replayer.catch_up(kv_cache, len(line))

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        own = self._make_room_from(kv_cache, kept, tokens, replaces_source=True)
        self.pool.resume(require_open(own), kept, tokens)
        self.manager.start_from(own, own, kept, self.pool)

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> SessionKvCache:
        source = self._make_room_from(kv_cache, len(line), tokens, replaces_source=False)
        copied = self.pool.copy(source, line, tokens)
        self.manager.start_from(source, copied, len(line), self.pool)
        return copied

    def _make_room_from(self, kv_cache: SessionKvCache, kept: int, tokens: int, *, replaces_source: bool) -> LlamaSessionCache:
        """Free capacity for a session that starts with `kept` tokens of a KV cache. Return that cache, which may be evicted."""
        self.manager.require_start(kv_cache, kept)
        source = require_open(kv_cache)
        self.pool.finish_swap_in(source)
        self.resizer.ensure_capacity(Allocation(tokens, source, kept, replaces_source))
        return source

    def open_archive(self) -> LlamaArchive:
        """Prepare for a prefix cache on disk. No prefix may have been swapped out yet."""
        return LlamaArchive(self.context, self.manager, self.pool)

    # -- memory, and `SwappingSpan` ------------------------------------------------------------------------------------

    def kv_bytes(self, tokens: int) -> int:
        return self.manager.kv_bytes(tokens)

    def free_bytes(self) -> int | None:
        """Return the KV cache bytes that can still be reserved, or None if free memory is unknown."""
        if (limit := self.resizer.max_cache_bytes()) is None:
            return None
        return self.manager.reservable_bytes(max(0, limit - sum(kv_cache.nbytes for kv_cache in self.pool.resident)))

    def gpu_bytes(self) -> dict[str, int]:
        """Estimate what the span takes of each GPU now, by name: its plan, with the KV cache that is allocated. Thread-safe."""
        sizing = self.resizer.sizing
        if (layout := self.layout) is None:
            return {gpu.name: (self.weight_bytes + sizing.allocated_bytes) // len(sizing.gpus) for gpu in sizing.gpus}
        unallocated = sizing.planned_bytes(layout) - sizing.allocated_bytes
        return {gpu.name: max(0, gpu.nbytes - unallocated * gpu.layers // len(layout.span)) for gpu in layout.gpus}

    @property
    def copy_seconds(self) -> float:
        return self.context.copy_seconds

    def preallocate(self, nbytes: int) -> None:
        self.resizer.preallocate(nbytes)

    def displaced_by(self, allocation: Allocation) -> list[LlamaSessionCache]:
        return self.resizer.displaced_by(allocation)

    def would_move_source(self, allocation: Allocation) -> bool:
        return self.resizer.would_move_source(allocation)

    def would_copy_for(self, tokens: int) -> bool:
        is_disturbed = bool(self.pool.prefixes) or not self.resizer.sizing.holds(self.pool.occupancy(Allocation(tokens)))
        return bool(self.pool.resident) and not self.context.worker.ended and is_disturbed

    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        return self.pool.would_lose(kv_cache)

    def shared_bytes(self, kv_cache: SessionKvCache, tokens: int) -> int:
        return self.pool.shared_bytes(kv_cache, tokens)

    def is_resident(self, kv_cache: SessionKvCache) -> bool:
        return self.pool.is_resident(kv_cache)

    def swap_out_step(self, kv_cache: SessionKvCache) -> bool:
        return self.pool.swap_out_step(kv_cache)

    def swap_in_step(self, kv_cache: SessionKvCache) -> bool:
        return self.pool.swap_in_step(kv_cache)

    def slowing_prefixes(self) -> list[LlamaSessionCache]:
        # CUDA converts a quantised KV cache to f16 up to the highest cell in use, before kv_rows picks a sequence's cells.
        skips_idle_cells = self.context.has_kv_rows and self.context.options.kv_cache_type == "f16"
        return self.pool.prefixes if self.context.file.family.can_restore and not skips_idle_cells else []

    def prefix_cells(self) -> int:
        return self.pool.prefix_cells()

    # -- measurements --------------------------------------------------------------------------------------------------

    @property
    def core_times(self) -> CoreTimes:
        """The worker's times on a CPU. A GPU goes on computing while its worker waits for a core."""
        return CoreTimes() if self.context.gpus else core_times_of(self.context.worker.pid)

    def ping(self) -> None:
        self.graph_counts()

    def graph_counts(self) -> GraphCounts:
        return GraphCounts(*self.context.send(CountGraphs()))

    def time_plain_passes(self) -> PlainTimes | None:
        if not self.ends:  # Only DSD's hook keeps llama.cpp from computing an LM head that this span does not have.
            return None
        try:
            timed = self.context.send(TimePlainPasses(starts=self.starts))
        except OutOfCapacity:  # The worker has no memory for a second context.
            return None
        return PlainTimes(CostCurve(tuple((rows, seconds) for rows, seconds in timed.points)), timed.new_graph_seconds)

    def check_snapshots(self) -> None:
        """Fall back to replays if the device's kernels write wrong snapshots of a hybrid. No session may be open."""
        device = self.context.device
        if self.context.can_roll_back:
            self.preallocate(1)
            if not survives_rejection(self):
                log.warning("llama.cpp rolls recurrent states back wrongly on %s, so rejected drafts are replayed", device)
                self.context.can_roll_back = False

    # -- the worker's life ---------------------------------------------------------------------------------------------

    @property
    def failure(self) -> DsdError | None:
        return self.context.failure

    def use_few_cores(self) -> None:
        self.context.threads = max(1, min(self.context.threads, self.weight_bytes // MIN_BYTES_PER_THREAD))
        self.context.send(UseThreads(threads=self.context.threads))

    def close(self) -> None:
        self._stop()
        self.on_close()

    def interrupt(self) -> None:
        """Kill the worker from any thread, and start no other. Only `close` is left to do."""
        self._is_interrupted = True
        self.context.worker.end(INTERRUPTED)

    def _require_uninterrupted(self) -> None:
        if self._is_interrupted:
            raise PeerLost(INTERRUPTED)

    def _stop(self) -> None:
        self.pool.lose_all()
        self.context.worker.close()
        self.context.loan.lend_beside(0)

    def _start(self, on_read: Progress | None = None) -> None:
        with without_projectors(self.context.device):
            try:
                self._start_worker(on_read)
            except StepCheckCrashed:
                self._start_worker(on_read)

    def _start_worker(self, on_read: Progress | None) -> None:
        """Start a worker, load the weights and allocate an empty KV cache."""
        context = self.context
        worker = WorkerProcess.start(environment=kv_environment(context.options), own_handler=self._own_handler)
        context.attach(worker)
        self.linking_worker.worker = worker
        try:
            self._require_uninterrupted()  # `interrupt` may have killed the worker before this one.
            context.load(on_read)
            self.manager.on_load()
            self.resizer.allocate_initial()
            if context.is_deterministic:
                context.send(CheckInvariance(starts=self.starts))
            # A span in its caller's process could not be replaced if the self-test crashed.
            if not (self.graph_fault or self._own_handler) and can_use_graph_keys(context.gpus, worker.build):
                self.graph_fault = use_graph_keys(context.send, starts=self.starts)
                if self.graph_fault:
                    worker.close()
                    return self._start_worker(on_read)
                if self.expert_cache:
                    self.expert_cache.discard_counts()
            if self.draft_head:
                self.draft_head.start()
        except PeerLost as error:  # llama.cpp aborted: the file is not what it expects
            context.worker.close()
            what, layers = error.cause, f"{self.layers.start}:{self.layers.stop}"
            remedies = *kv_remedies(context.options), "choose others"
            raise UnsupportedModel(f"layers {layers} cannot be served: {what}", *remedies) from error
        except BaseException:
            context.worker.close()
            raise


def _manager_for(context: LlamaContext) -> FullAttentionManager:
    if context.file.family.is_recurrent:
        return RecurrentManager(context)
    return SlidingWindowManager(context) if context.file.window else FullAttentionManager(context)
