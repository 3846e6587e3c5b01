r"""A range of a GGUF model's layers, run by llama.cpp in a worker process.

    LlamaSpan --rows--> `SequenceAllocator`: assigns rows to sequences --passes--> worker process (worker/)
             \--reserve--> LlamaSessionCache: one session's share of the KV cache

All sessions share one KV cache. It is allocated up front and slows down as it fills, so it is resized to follow the sessions'
reservations. A finished session's cached prefix stays resident until another session computes, and is then swapped out to the
worker's host memory.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count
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
    Free,
    LoadWeights,
    Request,
    Resize,
    SwapIn,
    SwapOut,
    UseThreads,
)
from dsd_core.backends.llama_cpp.kv_cache.archive import Archived, LlamaArchive, archived_cells
from dsd_core.backends.llama_cpp.kv_cache.branches import SessionTree
from dsd_core.backends.llama_cpp.kv_cache.sequences import Pass, Planner, SequenceAllocator
from dsd_core.backends.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS, LlamaSessionCache, require_open
from dsd_core.backends.llama_cpp.passes.batch_frames import BatchFrames, with_retries
from dsd_core.backends.llama_cpp.passes.forward_pass import run_pass
from dsd_core.backends.llama_cpp.passes.image_passes import MAX_NON_CAUSAL_ROWS, image_support, plan_passes
from dsd_core.backends.llama_cpp.passes.pass_limit import PassLimit
from dsd_core.backends.llama_cpp.passes.profiling import ask_graph_counts, ask_plain_times
from dsd_core.backends.llama_cpp.passes.sampling import BatchSampling
from dsd_core.backends.llama_cpp.passes.session_frame import SessionFrame, hidden_of, tokens_of
from dsd_core.backends.llama_cpp.planning.devices import choose_all, devices_in
from dsd_core.backends.llama_cpp.planning.offload import Offload
from dsd_core.backends.llama_cpp.worker.context import swap_block_tokens
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut, UnsupportedModel, UsageError
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from dsd_core.gguf.span_file import SpanFile
from dsd_core.hub.file_stamp import file_stamp, require_unchanged
from dsd_core.model.block_files import Bytes, fits_in_host_memory
from dsd_core.model.cpu_cores import default_threads, fixed_threads
from dsd_core.model.interface import Output, SessionKvCache, TreeRows
from dsd_core.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_core.model.prefix_archive import BLOCK_TOKENS, SavedPrefix
from dsd_core.model.swapping import SwappingSpan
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

MIN_DISK_BYTES_PER_SECOND = 20e6
"""The lowest expected disk throughput in bytes per second, which sets the timeout for loading weights."""

MIN_BYTES_PER_THREAD = 8 << 20
"""Minimum bytes of weights per thread for a small model. Below this, synchronisation costs more than a thread saves."""


class LlamaSpan(SwappingSpan):
    """A range of a GGUF model's layers, run by llama.cpp in a worker process. Implements `Span`."""

    _max_sessions = MAX_SESSIONS
    _initial_sequences = INITIAL_SEQUENCES
    _cache_class = LlamaSessionCache
    _sequences: Planner

    def __init__(
        self,
        file: SpanFile,
        device: str = "auto",
        *,
        deterministic: bool = False,
        options: MemoryOptions = DEFAULT_MEMORY_OPTIONS,
    ) -> None:
        """Start the worker and load the file. Raises UsageError, InvalidWeights, UnsupportedModel or OutOfCapacity."""
        self.layers = file.layers
        self.starts = file.layers.start == 0
        self.ends = file.layers.stop == file.num_layers
        self.hidden_size = file.hidden_size
        self.vocab_size = file.vocab_size
        self.weight_bytes = file.weight_bytes - file.host_weight_bytes
        self.states = DType.FLOAT32
        self.image_support = image_support(file)
        self._file = file
        self._stamp = file_stamp(file.path)
        self._device = device
        self._deterministic = deterministic
        self._options = options
        self.layout = options.layout
        self._pass_limit = PassLimit(options.pass_rows)
        self._threads = fixed_threads() or default_threads()
        self._kv_caches: list[LlamaSessionCache] = []
        """The sessions and cached prefixes that are resident in the KV cache."""
        self._stored: list[LlamaSessionCache] = []
        """The cached prefixes that are swapped out to the worker's host memory."""
        self._numbers = count()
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
        self._ensure_capacity(tokens)
        kv_cache = self._cache_class(self._sequences.open(tokens), self.kv_bytes(tokens), self._release)
        self._kv_caches.append(kv_cache)
        return kv_cache

    def grow(self, kv_cache: SessionKvCache, tokens: int) -> None:
        """Raise a session's capacity to `tokens` tokens.

        Like `keep`, `resume` and `copy`, raises PeerLost if llama.cpp exits.
        """
        own = require_open(kv_cache)
        self._ensure_capacity(tokens - own.capacity, sessions=0)
        own.resize(tokens, self.kv_bytes(tokens))

    def keep(self, kv_cache: SessionKvCache, line: Sequence[int]) -> None:
        """Retain the path `line` as a cached prefix, or release the session's KV cache if part of the path was evicted."""
        own = require_open(kv_cache)
        if not line or not own.branches.has_cached(line):
            return own.close()
        self._sampling.release(own)
        self._sequences.keep(own.branches, line)
        own.keep(len(line), self.kv_bytes(len(line)))
        self._shrink()

    def resume(self, kv_cache: SessionKvCache, kept: int, tokens: int) -> None:
        own = require_open(kv_cache)
        if own.stored is None:
            self._resume_in_cache(own, kept, tokens)
            return
        stored, branches = own.stored, self._swap_in(own, kept, tokens)
        self._stored.remove(own)
        self._kv_caches.append(own)
        own.resume(branches, self.kv_bytes(tokens))
        self.send(Free(number=stored))

    def copy(self, kv_cache: SessionKvCache, line: Sequence[int], tokens: int) -> SessionKvCache:
        """Open a session of `tokens` tokens that starts with the prefix `line`. Resident KV cells are shared, not copied."""
        source = require_open(kv_cache)
        self._ensure_capacity(tokens)
        if source.closed or (source.stored is None and not source.branches.has_cached(line)):
            raise OutOfCapacity("part of the prefix has left the cache; prefill it again")
        if source.stored is None:
            branches = self._sequences.copy_prefix(source.branches, line, tokens)
        else:
            branches = self._swap_in(source, len(line), tokens)
        copied = self._cache_class(branches, self.kv_bytes(tokens), self._release)
        self._kv_caches.append(copied)
        return copied

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        """Run a batch of frames and yield their outputs or errors in order, as they finish.

        Raises PeerLost or TimedOut if llama.cpp exits or hangs, which closes all sessions.
        """
        return with_retries(batch, self._compute_together, self._clean)

    def would_copy_for(self, tokens: int) -> bool:
        has_prefixes = any(kv_cache.is_kept for kv_cache in self._kv_caches)
        return bool(self._kv_caches) and not self._worker.ended and (has_prefixes or not self._has_room(tokens, 1))

    def ping(self) -> None:
        self.graph_counts()

    def would_lose(self, kv_cache: SessionKvCache) -> bool:
        is_resident = isinstance(kv_cache, LlamaSessionCache) and kv_cache.stored is None
        return is_resident and not (self._file.family.can_restore and fits_in_host_memory(kv_cache.nbytes))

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
            self._cells = self._allocated_bytes = 0
            self._initial_cells = INITIAL_CELLS
            while self._initial_cells > MIN_CELLS and not self._is_affordable(self._initial_cells, self._initial_sequences):
                self._initial_cells //= 2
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
        request = LoadWeights.of_file(
            file, self._options.kv_cache_type, threads=self._threads, deterministic=self._deterministic
        )
        patience = WORKER_TIMEOUT_SECONDS + file.weight_bytes / MIN_DISK_BYTES_PER_SECOND
        loaded = self._worker.ask(request.KIND, patience=patience, **request.to_fields(), **self._offload.request())
        self._window: int = loaded.fields["window"]
        self._has_indexer: bool = loaded.fields["has_indexer"]
        self._offload.update(loaded.fields["free"])

    def _compute_together(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | DsdError]]:
        self._swap_out_prefixes(may_drop=False)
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
        if rows.images and not rows.images.is_causal and len(rows.ids) > self._max_rows:  # it needs a single pass
            with self._pass_limit.requiring(MAX_NON_CAUSAL_ROWS):
                self._resize(self._cells, self._sequences.count)

    def _run(self, planned: Pass, frames: Mapping[SessionTree, SessionFrame]) -> None:
        """Run one forward pass and distribute its output to the sessions' frames."""
        run_pass(self._ask, self._file, planned, frames, self._taps, self._sampling)

    def send(self, request: Request) -> Message:
        return self._ask(request.KIND, **request.to_fields())

    def _ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            return self._worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut):
            self._invalidate_all()
            raise

    def _invalidate_all(self) -> None:
        for kv_cache in (*self._kv_caches, *self._stored):
            kv_cache.lose()
        self._kv_caches, self._stored = [], []

    # -- prefix cache --------------------------------------------------------------------------------------------------

    def _resume_in_cache(self, kv_cache: LlamaSessionCache, kept: int, tokens: int) -> None:
        kv_cache.is_kept = False  # or it could be swapped out to free capacity for itself
        try:
            self._ensure_capacity(tokens - kv_cache.capacity, sessions=0)
        except OutOfCapacity:
            kv_cache.is_kept = True
            raise
        self._sequences.cut(kv_cache.branches, kept)
        kv_cache.resize(tokens, self.kv_bytes(tokens))

    def _swap_out_prefixes(self, *, may_drop: bool = True) -> None:
        for kv_cache in [each for each in self._kv_caches if each.is_kept]:
            if not self.swap_out(kv_cache) and may_drop:
                kv_cache.close()

    def swap_out(self, kv_cache: LlamaSessionCache) -> bool:
        """Swap a cached prefix out of the KV cache, where it slows all sessions. Return False if host memory is short."""
        if not fits_in_host_memory(kv_cache.nbytes):
            return False
        number = self.new_number()
        nbytes = self._save_prefix(kv_cache, number)
        self._kv_caches.remove(kv_cache)
        self._stored.append(kv_cache)
        self._sequences.close(kv_cache.branches)
        kv_cache.swap_out(number, nbytes + (self.draft_head.nbytes(kv_cache) if self.draft_head else 0))
        return True

    def _save_prefix(self, kv_cache: LlamaSessionCache, number: int) -> int:
        """Save a cached prefix in the worker under the id `number`, and return the host bytes that it takes."""
        self._run(self._sequences.settle(), {})
        request = SwapOut(number=number, sequence=kv_cache.last, length=kv_cache.capacity, block_tokens=self._block_tokens)
        kv_cache.block_sizes = self.send(request).fields["sizes"]
        return sum(kv_cache.block_sizes)

    def _swap_in(self, kv_cache: LlamaSessionCache, kept: int, tokens: int) -> SessionTree:
        """Restore the first `kept` tokens of a swapped-out prefix for a session, keeping the copy. Raises OutOfCapacity."""
        assert kv_cache.stored is not None, "the prefix is swapped out"
        part = self._block_tokens
        self._ensure_capacity(max(tokens, min(kv_cache.capacity, -(-kept // part) * part)))  # only whole blocks can be restored
        branches = self._sequences.open_prefix(tokens, kept)
        if kept:
            self._run(self._sequences.settle(), {})
            sequences = [*branches.tips, *([] if branches.guard is None else [branches.guard])]
            self.send(SwapIn(number=kv_cache.stored, sequences=sequences, length=kept, block_tokens=part))
        return branches

    def open_archive(self) -> LlamaArchive:
        """Prepare for a prefix cache on disk, whose blocks are smaller. No prefix may have been swapped out yet."""
        self._block_tokens = swap_block_tokens(self._window, BLOCK_TOKENS)
        layout = (type(self).__name__, self._worker.build, self._options.kv_cache_type, self._deterministic, self._block_tokens)
        return LlamaArchive(self, f"{layout} {self._device} {self._file.entry}", lambda: self._worker)

    def new_number(self) -> int:
        """Return an unused id for a prefix in the worker's host memory."""
        return next(self._numbers)

    def archived(self, kv_cache: LlamaSessionCache, line: Sequence[int]) -> Archived | None:
        """Describe the blocks of a path, or of all of a swapped-out prefix. Return None if they cannot be saved."""
        return archived_cells(self._file, kv_cache, line, self._block_tokens)

    def settle_for_copy(self, kv_cache: LlamaSessionCache) -> Sequence[int]:
        """Bring the worker's sequences up to date, and return the unused ones that `SaveBlocks` needs."""
        self._run(self._sequences.settle(), {})
        return ()

    def adopt(self, saved: SavedPrefix, number: int, parent_blocks: Sequence[Bytes]) -> LlamaSessionCache:
        """Return a swapped-out prefix for the blocks that the worker has read under the id `number`."""
        kv_cache = self._cache_class(SessionTree(saved.length), sum(block.nbytes for block in saved.blocks), self._release)
        kv_cache.is_kept, kv_cache.stored = True, number
        kv_cache.block_sizes = [block.nbytes for block in saved.blocks[: len(saved.blocks) - len(parent_blocks)]]
        self._stored.append(kv_cache)
        return kv_cache

    # -- KV cache size -------------------------------------------------------------------------------------------------

    @property
    def _reserved(self) -> int:
        """The total capacity, in tokens, of all sessions and prefixes resident in the KV cache."""
        return sum(kv_cache.capacity for kv_cache in self._kv_caches)

    @property
    def _reserved_bytes(self) -> int:
        return sum(kv_cache.nbytes for kv_cache in self._kv_caches)

    def _ensure_capacity(self, tokens: int, sessions: int = 1) -> None:
        """Ensure that the KV cache fits `tokens` more tokens and `sessions` more sessions. Raises OutOfCapacity."""
        if not self._has_room(tokens, sessions):
            self._swap_out_prefixes()
        needed, sequences = self._needs(tokens, sessions)
        if len(self._kv_caches) + sessions > self._max_sessions:
            raise OutOfCapacity(f"{self._max_sessions} sessions are open, the most that llama.cpp can hold; ask another node")
        if needed <= self._cells and sequences == self._sequences.count:
            return
        cells = max(needed, self._cells)
        if self._cache_bytes(cells, sequences) > self._allocated_bytes:
            self._loan.recall_for(self._cache_bytes(cells, sequences))
            self._offload.update(self.send(AskFree()).fields["free"])  # A game may have started or ended.
            self._require_fit(tokens, cells, sequences)
        # Double the size if possible, so that the cache is not reallocated for every new session.
        spare = max(0, 2 * self._cells - needed) // CELL_STEP if needed > self._cells else 0
        while spare and not self._is_affordable(cells + spare * CELL_STEP, sequences):
            spare //= 2
        try:
            self._resize(cells + spare * CELL_STEP, sequences)
        except OutOfCapacity:  # The driver has promised more than it has.
            if not spare:
                raise
            self._resize(cells, sequences)
        self._sequences.grow(sequences)

    def _has_room(self, tokens: int, sessions: int) -> bool:
        (cells, sequences), total = self._needs(tokens, sessions), len(self._kv_caches) + sessions
        return cells <= self._cells and sequences <= self._sequences.count and total <= self._max_sessions

    def _needs(self, tokens: int, sessions: int) -> tuple[int, int]:
        """Return the cells and sequences needed after adding `tokens` tokens and `sessions` sessions."""
        slack = CELL_STEP if self._deterministic else 0  # a full append-only cache would be compacted at every pass
        cells = -(-(self._reserved + tokens + slack) // CELL_STEP) * CELL_STEP
        are_few = (len(self._kv_caches) + sessions) * SEQUENCES_PER_SESSION > self._sequences.count
        return cells, MAX_SEQUENCES if are_few else self._sequences.count

    def _cache_bytes(self, cells: int, sequences: int) -> int:
        return cells * self._file.position_bytes + sequences * self._file.state_bytes

    def _fits(self, cells: int, sequences: int) -> bool:
        """Return whether a KV cache of this size fits in memory, with a temporary host copy of the current contents."""
        return self._offload.fits(self._cache_bytes(cells, sequences), self._allocated_bytes, self._reserved_bytes)

    def _require_fit(self, tokens: int, cells: int, sequences: int) -> None:
        if not self._fits(cells, sequences):
            need = f"{tokens} tokens need {self.kv_bytes(tokens)} bytes, more than is left"
            raise OutOfCapacity(f"{need}; ask for fewer, or close other programs that use this machine's memory")

    def _is_affordable(self, cells: int, sequences: int) -> bool:
        """Return whether a KV cache of this size may be allocated ahead of need."""
        budget, nbytes = self._options.budget, self._cache_bytes(cells, sequences)
        is_in_budget = budget is None or self.weight_bytes + nbytes <= budget
        return is_in_budget and self._loan.allows(nbytes) and self._fits(cells, sequences)

    def _release(self, kv_cache: LlamaSessionCache) -> None:
        self._sampling.release(kv_cache)
        if self.draft_head:
            self.draft_head.release_unused()
        if kv_cache.stored is not None:
            self._stored.remove(kv_cache)
            with suppress(DsdError):  # a dead worker has freed it too
                self.send(Free(number=kv_cache.stored))
            return
        self._kv_caches.remove(kv_cache)
        self._sequences.close(kv_cache.branches)
        self._shrink()

    def _shrink(self) -> None:
        """Shrink the KV cache if no session is active."""
        if not all(kv_cache.is_kept for kv_cache in self._kv_caches):
            return
        wanted = max(self._initial_cells, 2 * self._needs(0, 0)[0])
        with suppress(DsdError):  # the next session handles a dead worker
            if self._kv_caches and self._cells > 2 * wanted:
                self._resize(wanted, self._sequences.count)
            elif not self._kv_caches and (self._cells, self._sequences.count) > (self._initial_cells, self._initial_sequences):
                self._empty_cache(self._initial_cells)

    def _empty_cache(self, cells: int) -> None:
        self._resize(cells, INITIAL_SEQUENCES, empty=True)
        self._sequences = SequenceAllocator(INITIAL_SEQUENCES, remembered=MAX_SAVED_INPUTS, window=self._window)

    def _clean(self) -> None:
        """Rebuild the context after a failed pass. Non-finite values in freed cells corrupt other rows even when masked."""
        self._run(Pass(self._sequences.take_due(), []), {})
        self._resize(self._cells, self._sequences.count)

    def _resize(self, cells: int, sequences: int, *, empty: bool = False, windows: int | None = None) -> None:
        rows, min_rows = self._pass_limit.rows, self._pass_limit.min_rows
        reply = self.send(Resize(cells=cells, sequences=sequences, empty=empty, windows=windows, rows=rows, min_rows=min_rows))
        self._cells, self._allocated_bytes = cells, self._cache_bytes(cells, sequences)
        self._loan.lend_beside(self._allocated_bytes)
        self._max_rows: int = reply.fields["rows"]
        self._max_logit_rows: int = reply.fields["asked"]
        self._offload.update(reply.fields["free"])
