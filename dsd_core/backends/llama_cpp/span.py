r"""A range of a GGUF model's layers, run by llama.cpp in a worker process.

    LlamaSpan --rows--> `SequenceAllocator`: assigns rows to sequences --passes--> worker process (worker/)
             \--reserve--> LlamaSessionCache: one session's share of the KV cache

All sessions and cached prefixes share one KV cache (`shared_cache.py`). llama.cpp can resize it only through host memory. So a
stage's GPU gets all of it at the first request, and elsewhere it doubles as the sessions' reservations grow.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.drafter.loan import DrafterLoan
from dsd_core.backends.llama_cpp.heads.head import LlamaHead
from dsd_core.backends.llama_cpp.heads.taps import BatchTaps
from dsd_core.backends.llama_cpp.ipc.messages import Message
from dsd_core.backends.llama_cpp.ipc.process import WORKER_TIMEOUT_SECONDS, WorkerProcess
from dsd_core.backends.llama_cpp.ipc.requests import (
    AskFree,
    CheckInvariance,
    LoadWeights,
    Request,
    Resize,
    UseThreads,
)
from dsd_core.backends.llama_cpp.kv_cache.archive import LlamaArchive
from dsd_core.backends.llama_cpp.kv_cache.branches import SessionTree
from dsd_core.backends.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy
from dsd_core.backends.llama_cpp.kv_cache.sequences import Pass, Planner, SequenceAllocator
from dsd_core.backends.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache
from dsd_core.backends.llama_cpp.passes.batch_frames import BatchFrames, with_retries
from dsd_core.backends.llama_cpp.passes.forward_pass import run_pass
from dsd_core.backends.llama_cpp.passes.image_passes import MAX_NON_CAUSAL_ROWS, image_support, plan_passes
from dsd_core.backends.llama_cpp.passes.pass_limit import PassLimit
from dsd_core.backends.llama_cpp.passes.profiling import ask_graph_counts, ask_plain_times
from dsd_core.backends.llama_cpp.passes.sampling import BatchSampling
from dsd_core.backends.llama_cpp.passes.session_frame import SessionFrame, hidden_of, tokens_of
from dsd_core.backends.llama_cpp.planning.devices import CPU, choose_all, devices_in
from dsd_core.backends.llama_cpp.planning.offload import Offload
from dsd_core.backends.llama_cpp.shared_cache import SharedCacheSpan
from dsd_core.backends.llama_cpp.worker.context import swap_block_tokens
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut, UnsupportedModel, UsageError
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from dsd_core.gguf.span_file import SpanFile
from dsd_core.hub.file_stamp import file_stamp, require_unchanged
from dsd_core.model.block_files import fits_in_host_memory
from dsd_core.model.cpu_cores import default_threads, fixed_threads
from dsd_core.model.interface import Output, SessionKvCache, TreeRows, tokens_within
from dsd_core.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_core.model.prefix_archive import BLOCK_TOKENS
from dsd_core.model.swapping import Allocation
from dsd_core.pipelines.memory.memory_plan import REQUEST_SHARE
from dsd_core.wire.hidden import DType
from dsd_core.wire.profile import GraphCounts, PlainTimes

INITIAL_CELLS = 4096
"""The initial KV cache size in tokens, restored when the last session closes."""
MIN_CELLS = 512
"""The smallest initial KV cache size in tokens, used when memory is short."""
CELL_STEP = 256
"""The granularity of the KV cache size in tokens. llama.cpp rounds up to a multiple of it."""

INITIAL_SEQUENCES, MAX_SEQUENCES = 64, 254
"""Sequences per context, initially and with many sessions.

llama.cpp allocates a row of logits for each. It allows 256, of which the worker uses two itself.
"""
SEQUENCES_PER_SESSION = 4
"""The number of sequences per session below which the context is enlarged to `MAX_SEQUENCES`."""
MAX_SESSIONS = MAX_SEQUENCES // 2
"""Maximum concurrent sessions. With sliding-window attention, each needs two sequences."""
MAX_RESIDENT_WITH_STATE = 6
"""The conversations that stay resident if each needs a sliding window or recurrent states: four agents and two chats."""
PREALLOCATED_CONTEXTS, MAX_PREALLOCATED_CELLS = 4, 1 << 18
"""A GPU gets cells for at most this many full contexts ahead of need. llama.cpp scans all cells whenever a draft is dropped,
which took 2 ms per pass for twice this many."""
PREALLOCATION_ATTEMPTS = 6
"""Each asks for a quarter less, so a card that a game has mostly filled still gets some cells ahead of need."""
CHEAP_EVICTION_SHARE = 1 / 8
"""Prefixes of up to this share of a GPU's contents are evicted, where a resize would copy all of it."""

MIN_COPY_BYTES_PER_SECOND = 50e6
"""The lowest expected speed of a KV cache's way to host memory and back, as on a host that pages. It sets the timeouts."""
MIN_DISK_BYTES_PER_SECOND = 20e6
"""The lowest expected disk throughput in bytes per second, which sets the timeout for loading weights."""

MIN_BYTES_PER_THREAD = 8 << 20
"""Minimum bytes of weights per thread for a small model. Below this, synchronisation costs more than a thread saves."""


class LlamaSpan(SharedCacheSpan):
    """A range of a GGUF model's layers, run by llama.cpp in a worker process. Implements `Span`."""

    _max_sessions = MAX_SESSIONS
    _initial_sequences = INITIAL_SEQUENCES
    _max_resident = INITIAL_SEQUENCES // SEQUENCES_PER_SESSION
    """The most sessions and prefixes for which the KV cache grows instead of evicting a prefix."""
    _resize_keeps_sharing = True

    def __init__(
        self,
        file: SpanFile,
        device: str = "auto",
        *,
        deterministic: bool = False,
        options: MemoryOptions = DEFAULT_MEMORY_OPTIONS,
    ) -> None:
        """Start the worker and load the file. Raises UsageError, InvalidWeights, UnsupportedModel or OutOfCapacity."""
        super().__init__(file)
        self.layers = file.layers
        self.starts = file.layers.start == 0
        self.ends = file.layers.stop == file.num_layers
        self.hidden_size = file.hidden_size
        self.vocab_size = file.vocab_size
        self.weight_bytes = file.weight_bytes - file.host_weight_bytes
        self.states = DType.FLOAT32
        self.image_support = image_support(file)
        self._stamp = file_stamp(file.path)
        self._device = device
        self._deterministic = deterministic
        self._options = options
        self.layout = options.layout
        self._pass_limit = PassLimit(options.pass_rows)
        self._threads = fixed_threads() or default_threads()
        self._planned_cells = 0
        """The cells that a GPU gets whenever its KV cache is allocated, as far as they fit; 0 to follow the sessions."""
        self.draft_head = LlamaHead(file.head, self._ask) if file.head else None
        self._taps = BatchTaps(file)
        self._loan = DrafterLoan.of(file, options)
        self._start()
        self._block_tokens = swap_block_tokens(self._window)

    @property
    def max_pass_rows(self) -> int:
        """The most rows of one forward pass: those of the memory plan, or fewer once memory has run short. Thread-safe."""
        return self._max_rows

    def kv_bytes(self, tokens: int) -> int:
        return tokens * self._file.position_bytes + STATES_PER_SESSION * self._file.state_bytes

    def free_bytes(self) -> int | None:
        """Return the KV cache bytes that can still be reserved, or None if free memory is unknown."""
        limit = self._offload.max_cache_bytes(self._allocated_bytes)
        return None if limit is None else max(0, limit - self._reserved_bytes)

    def reserve(self, tokens: int) -> SessionKvCache:
        """Reserve KV cache for a session of `tokens` tokens, restarting a dead worker first. Raises OutOfCapacity."""
        if self._worker.ended:
            require_unchanged(self._file.path, self._stamp)
            self.close()
            self._start()
        self._ensure_capacity(Allocation(tokens))
        return self._add(self._sequences.open(tokens))

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        """Run a batch of frames and yield their outputs or errors in order, as they finish.

        Raises PeerLost or TimedOut if llama.cpp exits or hangs, which closes all sessions.
        """
        return with_retries(batch, self._compute_together, self._clean)

    def would_copy_for(self, tokens: int) -> bool:
        is_disturbed = bool(self._prefixes) or not self._has_room(self._occupancy(Allocation(tokens)))
        return bool(self._kv_caches) and not self._worker.ended and is_disturbed

    def ping(self) -> None:
        self.graph_counts()

    def open_archive(self) -> LlamaArchive:
        """Prepare for a prefix cache on disk, whose blocks are smaller. No prefix may have been swapped out yet."""
        self._block_tokens = swap_block_tokens(self._window, BLOCK_TOKENS)
        layout = (type(self).__name__, self._worker.build, self._options.kv_cache_type, self._deterministic, self._block_tokens)
        return LlamaArchive(self, f"{layout} {self._device} {self._file.entry}", lambda: self._worker)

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
        self._invalidate_all()
        self._worker.close()
        self._loan.lend_beside(0)

    def _start(self) -> None:
        """Start a worker, load the weights and allocate an empty KV cache."""
        self._worker = WorkerProcess.start()
        self._sampling = BatchSampling()
        try:
            self._load()
            self._size, self._allocated_bytes = CacheSize(0, 0), 0
            cells = INITIAL_CELLS
            while cells > MIN_CELLS and not self._is_affordable(CacheSize(cells, self._initial_sequences), 0):
                cells //= 2
            self._initial_cells = cells
            self._empty_cache(self._initial_cells)
            if self._deterministic:
                self.send(CheckInvariance(starts=self.starts))
            if self.draft_head:
                self.draft_head.check()
        except PeerLost as error:  # llama.cpp aborted: the file is not what it expects
            self._worker.close()
            what, layers = str(error).rpartition("; ")[0], f"{self.layers.start}:{self.layers.stop}"
            raise UnsupportedModel(f"layers {layers} cannot be served: {what}; choose others") from error
        except BaseException:
            self._worker.close()
            raise

    def _load(self) -> None:
        """Load the weights onto the chosen device. Raises OutOfCapacity before reading them if they do not fit."""
        file = self._file
        devices = choose_all(devices_in(self._worker.ask("devices", wanted=self._device)), self._device)
        self._offload = Offload(file, devices, self._options)
        self._gpus = [device for device in devices if device.kind != CPU]
        request = LoadWeights.of_file(
            file, self._options.kv_cache_type, threads=self._threads, deterministic=self._deterministic
        )
        patience = WORKER_TIMEOUT_SECONDS + file.weight_bytes / MIN_DISK_BYTES_PER_SECOND
        loaded = self._worker.ask(request.KIND, patience=patience, **request.to_fields(), **self._offload.request())
        self._window: int = loaded.fields["window"]
        self._has_indexer: bool = loaded.fields["has_indexer"]
        self._offload.update(loaded.fields["free"])

    def _compute_together(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        samples = self.ends and all(rows.sampling for rows in batch)
        begun = [self._begin(rows, samples=samples) for rows in batch]
        frames = BatchFrames(begun, self._sequences, self._taps, self._sampling)
        running = frames.running.values()
        try:
            for planned in plan_passes(self._sequences, running, rows=self._max_rows, asked=self._max_logit_rows):
                try:
                    self._run(planned, frames.running)
                except (OutOfCapacity, PeerLost) as error:  # CUDA aborts the process if a kernel's scratch memory runs out
                    frames.on_failed_pass(planned, error, can_shrink=self._pass_limit.shrink(len(planned.rows)))
                    raise
                if results := frames.pop_results():
                    yield results
            if results := frames.pop_results():  # frames that failed validation or planning
                yield results
        finally:
            frames.close()

    def _begin(self, rows: TreeRows, *, samples: bool) -> SessionFrame | DsdError:
        """Free pruned tokens and validate the new rows. Return the frame to compute, or the error."""
        kv_cache = rows.kv_cache
        assert isinstance(kv_cache, LlamaSessionCache), "the KV cache belongs to this backend"
        if kv_cache.closed:
            return PeerLost("the session's KV cache is gone; open it again")
        self._finish_swap_in(kv_cache)
        self._sequences.free(kv_cache.branches, rows.freed)
        try:
            inputs = tokens_of(rows, self.vocab_size) if self.starts else hidden_of(rows, self.hidden_size)
            self._admit(kv_cache, rows)
            if samples:
                self._sampling.begin(kv_cache.branches, rows)
        except (ProtocolError, OutOfCapacity, PeerLost, UsageError) as error:
            return error
        kv_cache.save_inputs(inputs)
        kv_cache.save_images(rows.images)
        self._taps.begin(kv_cache.branches, rows.taps, inputs)
        return SessionFrame(rows, kv_cache, inputs, ends=self.ends)

    def _admit(self, kv_cache: LlamaSessionCache, rows: TreeRows) -> None:
        kv_cache.branches.check(rows.ids.tolist(), rows.parents.tolist())
        if (shared := self._shared.longest(kv_cache)) and (first := first_position(kv_cache.branches, rows)) < shared:
            self._unshare(kv_cache, first)
            self._evict_until_held(self._size)
        if rows.images and not rows.images.is_causal and len(rows.ids) > self._max_rows:  # it needs a single pass
            with self._pass_limit.requiring(MAX_NON_CAUSAL_ROWS):
                self._rebuild(self._size)

    def _run(self, planned: Pass, frames: Mapping[SessionTree, SessionFrame]) -> None:
        """Run one forward pass and distribute its output to the sessions' frames."""
        run_pass(self._ask, self._file, planned, frames, self._taps, self._sampling)

    def send(self, request: Request) -> Message:
        return self._ask(request.KIND, patience=WORKER_TIMEOUT_SECONDS + self.copy_seconds, **request.to_fields())

    def _ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            return self._worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut):
            self._invalidate_all()
            raise

    @contextmanager
    def _copying(self, nbytes: int) -> Iterator[None]:
        """Extend the timeouts of a block that copies `nbytes` in one go."""
        before = self.copy_seconds
        self.copy_seconds += nbytes / MIN_COPY_BYTES_PER_SECOND
        try:
            yield
        finally:
            self.copy_seconds = before

    # -- making room ---------------------------------------------------------------------------------------------------

    def displaced_by(self, allocation: Allocation) -> list[LlamaSessionCache]:
        if self._worker.ended or self._has_room(wanted := self._occupancy(allocation)):
            return []
        source = [] if allocation.replaces_source else [each for each in self._prefixes if each is allocation.source]
        prefixes = [each for each in self._prefixes if each is not allocation.source]
        self._offload.update(self.send(AskFree()).fields["free"])  # A game may have started or ended.
        self._require_room(allocation, self._occupancy(allocation, [*prefixes, *source]))
        if self._needs(wanted).cells <= self._cells:  # Any prefix frees a sequence, however short it is.
            prefixes.sort(key=self._eviction_cost)
        choices = [(prefixes[:count], self._occupancy(allocation, prefixes[:count])) for count in range(len(prefixes) + 1)]
        in_place = next((evicted for evicted, left in choices if self._has_room(left)), None)
        if in_place is None:
            fewest = next((evicted for evicted, left in choices if self._may_grow_for(left)), None)
            evicted = [*prefixes, *source] if fewest is None else fewest
            # A resize stops running sessions for as long as it copies. Prefixes can leave before it, between their passes.
            if self._planned_cells and len(self._prefixes) < len(self._kv_caches):
                evicted += [each for each in self._prefixes if each not in evicted and not self.would_lose(each)]
            return evicted
        is_cheap = self._planned_cells and sum(map(self._eviction_cost, in_place)) <= CHEAP_EVICTION_SHARE * wanted.cells
        return in_place if is_cheap or not self._may_grow_for(wanted) else []

    def would_move_source(self, allocation: Allocation) -> bool:
        displaced = self.displaced_by(allocation)
        is_rebuilt = self._planned_cells > 0 and not self._has_room(self._occupancy(allocation, displaced))
        return allocation.source in self._kv_caches and (allocation.source in displaced or is_rebuilt)

    def _ensure_capacity(self, allocation: Allocation) -> None:
        """Evict prefixes or enlarge the KV cache until an allocation fits. Raises OutOfCapacity."""
        if self._planned_cells > self._cells and self._is_shrunk and not self._kv_caches:
            self._offload.update(self.send(AskFree()).fields["free"])
            with suppress(OutOfCapacity):
                self._grow_for(allocation)
        for prefix in self.displaced_by(allocation):
            self._evict(prefix)
        if not self._has_room(self._occupancy(allocation)):
            self._grow_for(allocation)

    def _evict_until_held(self, size: CacheSize, *, keeps_sharing: bool = True) -> None:
        """Evict the prefixes that no longer fit, because they have stopped sharing cells."""
        for prefix in sorted(self._prefixes, key=self._eviction_cost):
            occupancy = self._occupancy()
            if self._needs(occupancy if keeps_sharing else replace(occupancy, shared=0)).cells > size.cells:
                self._evict(prefix)

    def _has_room(self, occupancy: Occupancy) -> bool:
        return len(occupancy.capacities) <= self._max_sessions and self._size.holds(self._needs(occupancy))

    def _may_grow_for(self, occupancy: Occupancy) -> bool:
        """Return whether a larger KV cache is worth its memory, although cached prefixes would take part of it."""
        is_affordable = self._is_affordable(self._needs_after_resize(occupancy), occupancy.copied_bytes)
        return len(occupancy.capacities) <= self._max_resident and is_affordable

    def _require_room(self, allocation: Allocation, occupancy: Occupancy) -> None:
        """Raise OutOfCapacity unless the KV cache holds `occupancy`, or can be resized for it."""
        if len(occupancy.capacities) > self._max_sessions:
            raise OutOfCapacity(f"{self._max_sessions} sessions are open, the most that llama.cpp can hold; ask another node")
        if self._has_room(occupancy):
            return
        size = self._needs_after_resize(occupancy)
        if not self._loan.allows(self._cache_bytes(size)):
            with self._copying(self._allocated_bytes):  # The wait is the beginning of a resize.
                self._loan.recall_for(self._cache_bytes(size))
            self._offload.update(self.send(AskFree()).fields["free"])
        if not self._fits(size, occupancy.copied_bytes):
            self._loan.lend_beside(self._allocated_bytes)
            raise self._refusal(allocation.tokens, size)

    def _refusal(self, tokens: int, size: CacheSize) -> OutOfCapacity:
        need = f"{tokens} tokens need {self.kv_bytes(tokens)} bytes, more than is left"
        return OutOfCapacity(f"{need}; ask for fewer, or close other programs that use this machine's memory")

    # -- KV cache size -------------------------------------------------------------------------------------------------

    def preallocate(self, nbytes: int) -> None:
        most = min(PREALLOCATED_CONTEXTS * self._file.max_positions, MAX_PREALLOCATED_CELLS) if self._gpus else 0
        if self.layout and any(gpu.shares_host_memory for gpu in self._gpus):  # Other programs live in the same memory.
            most = min(most, self.layout.tokens)
        self._planned_cells = round_cells(min(most, tokens_within(self, nbytes)))
        if not nbytes:
            self._shrink()

    @property
    def _cells(self) -> int:
        return self._size.cells

    @property
    def _reserved_bytes(self) -> int:
        return sum(kv_cache.nbytes for kv_cache in self._kv_caches)

    def _needs(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy`. Sequences never become fewer while it is in use."""
        slack = CELL_STEP if self._deterministic else 0  # a full append-only cache would be compacted at every pass
        are_few = len(occupancy.capacities) * SEQUENCES_PER_SESSION > self._size.sequences
        return CacheSize(round_cells(occupancy.cells + slack), MAX_SEQUENCES if are_few else self._size.sequences)

    def _needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        """Return the smallest KV cache for `occupancy` that also takes a source before it is truncated."""
        if not self._resize_keeps_sharing:
            occupancy = replace(occupancy, shared=0)
        size = self._needs(replace(occupancy, shared=occupancy.shared - occupancy.truncated))
        return replace(size, cells=max(size.cells, self._initial_cells))

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        """Round up what sessions need besides cells, so that resizes stay rare, and provide it for at least `sessions`."""
        return size

    def _cache_bytes(self, size: CacheSize) -> int:
        return size.cells * self._file.position_bytes + size.sequences * self._file.state_bytes

    def _fits(self, size: CacheSize, copied_bytes: int) -> bool:
        """Return whether a KV cache of this size fits in memory, with a temporary host copy of its contents."""
        nbytes, allocated = self._cache_bytes(size), self._allocated_bytes
        # The copy is made before a larger cache is freed.
        return self._offload.fits(nbytes, allocated, copied_bytes) and (
            nbytes >= allocated or fits_in_host_memory(copied_bytes)
        )

    def _is_affordable(self, size: CacheSize, copied_bytes: int) -> bool:
        """Return whether a KV cache of this size may be allocated ahead of need."""
        budget, nbytes = self._options.budget, self._cache_bytes(size)
        is_within_budget = budget is None or self.weight_bytes + nbytes <= budget
        return is_within_budget and self._loan.allows(nbytes) and self._fits(size, copied_bytes)

    def _grow_for(self, allocation: Allocation) -> None:
        occupancy = self._occupancy(allocation)
        self._require_room(allocation, occupancy)
        needed = self._needs_after_resize(occupancy)
        size, self._is_shrunk = self._ample(needed, occupancy.copied_bytes), False
        # The driver may have promised more than it has. Each attempt copies the contents.
        attempts, min_rows = (2, self._pass_limit.min_rows) if self._kv_caches else (PREALLOCATION_ATTEMPTS, self._max_rows)
        for _ in range(attempts):
            if size == needed:
                break
            with suppress(OutOfCapacity), self._pass_limit.keeping(min_rows):
                return self._rebuild(size)
            size = replace(size, cells=needed.cells + (size.cells - needed.cells) * 3 // 4 // CELL_STEP * CELL_STEP)
        self._rebuild(needed)

    def _ample(self, needed: CacheSize, copied_bytes: int) -> CacheSize:
        """Return the size to allocate: the planned one, or else twice the present one, as far as memory allows."""

        def widest(size: CacheSize, cells: int) -> CacheSize | None:
            steps = range(size.cells, max(size.cells, cells) + 1, CELL_STEP)
            count = bisect_left(steps, True, key=lambda step: not self._is_affordable(replace(size, cells=step), copied_bytes))
            return replace(size, cells=steps[count - 1]) if count else None

        if needed.cells > self._planned_cells:
            cells = max(2 * self._cells, needed.cells * 3 // 2) if needed.cells > self._cells else self._cells
            return widest(self._with_headroom(needed), cells) or widest(needed, cells) or needed
        alone = widest(self._with_headroom(needed, 1), self._planned_cells) or needed
        # Further conversations get their windows and states from what a single request could not use.
        context = min(self._file.max_positions, REQUEST_SHARE * alone.cells)
        sizes = (widest(self._with_headroom(needed, count), alone.cells) for count in range(self._max_resident, 1, -1))
        return next((size for size in sizes if size and size.cells >= context), alone)

    def _shrink(self) -> None:
        """Shrink the KV cache if no session is active, unless it has its planned size and leaves a drafter its memory."""
        if len(self._prefixes) < len(self._kv_caches) or (self._planned_cells and not self._loan.is_recalled):
            return
        needed = self._needs(replace(self._occupancy(), shared=0))
        wanted = max(self._initial_cells, 2 * needed.cells)
        frees_drafter = self._loan.is_recalled and self._cache_bytes(replace(self._size, cells=wanted)) <= self._loan.limit
        with suppress(DsdError):  # the next session handles a dead worker
            if self._kv_caches and (self._cells > 2 * wanted or frees_drafter):
                self._rebuild(replace(self._size, cells=wanted))
            elif not self._kv_caches and not self._is_shrunk:
                self._empty_cache(self._initial_cells)

    def _empty_cache(self, cells: int) -> None:
        self._sequences = self._allocate_empty(cells)
        self._is_shrunk = True

    def _allocate_empty(self, cells: int) -> Planner:
        """Replace the KV cache with an empty one, and return its planner."""
        self._resize(CacheSize(cells, INITIAL_SEQUENCES), empty=True)
        return SequenceAllocator(INITIAL_SEQUENCES, remembered=MAX_SAVED_INPUTS, window=self._window)

    def _clean(self) -> None:
        """Rebuild the context after a failed pass. Non-finite values in freed cells corrupt other rows even when masked."""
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
        reply = self.send(request)
        self._size, self._allocated_bytes = size, self._cache_bytes(size)
        self._loan.lend_beside(self._allocated_bytes)
        self._max_rows: int = reply.fields["rows"]
        self._max_logit_rows: int = reply.fields["asked"]
        self._offload.update(reply.fields["free"])


def round_cells(tokens: int) -> int:
    return -(-tokens // CELL_STEP) * CELL_STEP


def first_position(tree: SessionTree, rows: TreeRows) -> int:
    """Return the lowest position of a frame's new rows."""
    return 1 + min(tree.tokens[parent].position for parent in rows.parents[rows.parents < rows.ids[0]].tolist())
