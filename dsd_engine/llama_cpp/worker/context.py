"""The worker side of a span: its weights, and one KV cache shared by all its sessions.

Its requests are those of `../ipc/requests.py`, and these:

    compute     the plan of `batch.py`, and tokens int32 [rows] or hidden states float32 [rows, width]
                -> hidden states float32 [rows, width], or logits float32 [marked rows, vocabulary]
                with taps, a list of graph tensor names: also these tensors, each float32 [rows, width]
                with images, the fields and further arrays of `image_passes.py`
                OutOfCapacity if the pass's buffers do not fit: its operations are applied, and a `resize` must follow
                RollbackRefused if a recurrent state cannot be truncated
    head support    fails if the library cannot run draft heads
"""

import ctypes as C
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity, UnsupportedModel
from dsd_core.planning.memory.layout import TILE_ROWS
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, RequestHandler
from dsd_engine.llama_cpp.ipc.pass_plan import REMOVE
from dsd_engine.llama_cpp.ipc.replies import (
    CountedGraphs,
    FreeMemory,
    Loaded,
    LoadProgress,
    Resized,
    TimedPasses,
    TrialError,
    reply_with,
)
from dsd_engine.llama_cpp.ipc.requests import (
    AskFree,
    CheckInvariance,
    CountGraphs,
    LoadWeights,
    Resize,
    Slide,
    TimePlainPasses,
    UseGraphKeys,
    UseThreads,
)
from dsd_engine.llama_cpp.native.devices import CPU, choose_all
from dsd_engine.llama_cpp.native.layouts import set_yarn
from dsd_engine.llama_cpp.native.library import Library, metadata_of
from dsd_engine.llama_cpp.native.linked_stream import load_model
from dsd_engine.llama_cpp.passes.pass_limit import halved_rows
from dsd_engine.llama_cpp.worker.batch import PassPlan, memory_at
from dsd_engine.llama_cpp.worker.batch_invariance import AppendOnlyCache, use_reference_kernels
from dsd_engine.llama_cpp.worker.batched_copies import CopyBatcher
from dsd_engine.llama_cpp.worker.blas import restrict_blas
from dsd_engine.llama_cpp.worker.cpu_fallbacks import CpuFallbacks
from dsd_engine.llama_cpp.worker.cpu_turns import CpuTurns, queue_directory
from dsd_engine.llama_cpp.worker.devices import devices_of
from dsd_engine.llama_cpp.worker.error_log import collect_errors, load_failure, reason_of, watch_log
from dsd_engine.llama_cpp.worker.expert_cache import ExpertCache
from dsd_engine.llama_cpp.worker.fused_ops import KV_ROWS_ENABLED, create_context
from dsd_engine.llama_cpp.worker.gpu_memory import GpuMemory
from dsd_engine.llama_cpp.worker.graph_keys import KEPT_GRAPHS_BYTES
from dsd_engine.llama_cpp.worker.graph_outputs import GraphOutputs
from dsd_engine.llama_cpp.worker.graph_runner import GraphRunner
from dsd_engine.llama_cpp.worker.heads.context import HeadContext, require_head_support
from dsd_engine.llama_cpp.worker.idle_head import IdleHead
from dsd_engine.llama_cpp.worker.kv_cache import KvCache, State
from dsd_engine.llama_cpp.worker.pass_tensors import PassTensors, streams_of
from dsd_engine.llama_cpp.worker.plain_passes import reused_graphs, time_plain_passes
from dsd_engine.llama_cpp.worker.recurrent_cache import AppendOnlyRecurrentCache, RecurrentKvCache, SeparateCaches
from dsd_engine.llama_cpp.worker.saved_prefixes import SavedPrefixes
from dsd_engine.llama_cpp.worker.tensor_placement import TensorPlacement
from dsd_engine.llama_cpp.worker.trial_passes import TrialPasses
from dsd_engine.model.cpu_cores import fixed_threads, usable_cores
from dsd_engine.model.thread_tuner import PassThreads, pass_shape

Array = NDArray[Any]
Result = TypeVar("Result")

NO_MMAP = {"load_mode": 0, "use_mmap": False}
"""Model parameters that disable mmap, under their old and new names.

Mapped weights would count as free memory, which would then be given to sessions.
"""

GGML_TYPES = {"f16": 1, "q8_0": 8}

MIN_LOGIT_ROWS = 64
"""The rows with logits that a pass may have even if the context has fewer sequences."""

NO_FREE_CELLS, NO_MEMORY = 1, -2
"""The results of llama_decode for rows that do not fit the KV cache, and for buffers that cannot be allocated."""


def answers(
    library: Library,
    during_pass: Callable[[], None] = lambda: None,
    on_head: Callable[[HeadContext], None] = lambda _: None,
    reply: Callable[[Message], None] = lambda _: None,
) -> dict[str, RequestHandler]:
    """Return a span's handlers. `during_pass` is called while a GPU computes a pass, and `on_head` once a head is loaded.

    `reply` sends a PARTIAL reply.
    """
    span = _Span(library, during_pass)
    span.on_head, span.reply = on_head, reply
    return {
        LoadWeights.KIND: span.load,
        Resize.KIND: span.resize,
        AskFree.KIND: lambda _: reply_with(FreeMemory(span.memory.free_bytes())),
        "compute": span.compute,
        CheckInvariance.KIND: span.check_invariance,
        UseGraphKeys.KIND: span.use_graph_keys,
        CountGraphs.KIND: span.count_graphs,
        TimePlainPasses.KIND: span.time_plain_passes,
        Slide.KIND: span.slide,
        UseThreads.KIND: span.use_threads,
        **SavedPrefixes(span.cache_and_spare, lambda: span.window).answers(),
        "head support": span.check_head_support,
    }


class _Span:
    """The worker's llama.cpp model and context. `load` must be the first request."""

    def __init__(self, library: Library, during_pass: Callable[[], None] = lambda: None) -> None:
        self._during_pass = during_pass
        self._calls = library.calls
        self._library = library
        self._model: int | None = None
        self._context: int | None = None
        self._cache: KvCache
        self._size: tuple[int, int, int | None, int] = (0, 0, None, 0)
        """The context's cells, sequences, windows and snapshots, as in `Resize`."""
        self._runner = GraphRunner(library.calls)
        self._may_use_graph_keys = False
        self._rows = 0
        """The rows of the context's largest pass."""
        self._passes = self._reused_graphs = 0
        """The forward passes so far, and the graphs that earlier contexts have reused."""
        self._idle_head: IdleHead | None = None
        self._head: HeadContext | None = None
        self.on_head: Callable[[HeadContext], None] = lambda _: None
        self.reply: Callable[[Message], None] = lambda _: None

    def load(self, message: Message) -> Message:
        request, fields = LoadWeights.of(message), message.fields
        self._ends, self._yarn = request.ends, request.yarn
        self._threads: int = request.threads
        self._device: str = fields["device"]
        restrict_blas(self._library, request.max_blas_features)
        devices = choose_all(devices_of(self._library, self._device), self._device)
        self._gpus = [self._calls.ggml_backend_dev_get(device.index) for device in devices if device.kind != CPU]
        self.memory = GpuMemory(self._library, self._device, has_gpus=bool(self._gpus))
        self._copies = CopyBatcher(self._calls, self._gpus)
        self._fallbacks = CpuFallbacks(self._calls, self._gpus, self._device)
        self._placement = TensorPlacement(self._calls, devices, fields)
        if request.reports_progress:
            self._placement.on_progress = lambda percent: self.reply(reply_with(LoadProgress(percent), kind=PARTIAL))
        self._kv_cache_type = request.kv_cache_type
        self._cpu_moe: bool = fields["cpu_moe"]
        self._deterministic = request.deterministic
        uses_cpu = self._uses_cpu = devices[0].kind == CPU or self._cpu_moe
        self._turns = CpuTurns(queue_directory() if uses_cpu else None, usable_cores())
        self._adapts_threads = uses_cpu and fixed_threads() is None
        self._pass_threads = PassThreads(self._threads, adapts=self._adapts_threads)
        self._has_mtp = request.head == request.path
        self._model = self._load_model(Path(request.path), self._placement)
        if request.head:
            self._head_placement = TensorPlacement(self._calls, devices[-1:], {})
            model = self._model if self._has_mtp else self._load_model(Path(request.head), self._head_placement)
            self._head = HeadContext(self._library, model, request, self._forward_pass)
            self.on_head(self._head)
        self._expert_cache = ExpertCache(self._calls, self._gpus, fields)
        self._is_recurrent = request.recurrent
        self._shares_cells = request.shares_cells
        has_state = self._calls.llama_model_is_recurrent(self._model) or self._calls.llama_model_is_hybrid(self._model)
        if has_state and not self._is_recurrent:
            raise UnsupportedModel("this architecture keeps a recurrent state whose rollback is untested", "choose another")
        self._width: int = request.width or self._calls.llama_model_n_embd(self._model)
        self._streams = streams_of(request, self._width, self._calls.llama_model_n_embd(self._model))
        self._has_entry = bool(request.entry)
        self._vocabulary: int = self._calls.llama_vocab_n_tokens(self._calls.llama_model_get_vocab(self._model))
        self.window: int = self._calls.llama_model_n_swa(self._model)
        return reply_with(Loaded(self.window, self._has_indexer(), self.memory.free_bytes()))

    def resize(self, message: Message) -> Message:
        """Reallocate the KV cache, freeing the old one first so that both need not fit in memory."""
        request = Resize.of(message)
        cells, sequences = request.cells, request.sequences
        size = cells, sequences, request.windows, request.snapshots
        self._expert_cache.is_wanted = request.with_expert_cache
        had_one = self._context is not None
        state = self._cache.save() if had_one and not request.empty else None
        self._drop()
        with collect_errors() as errors:
            is_open = self._open_largest(size, request.rows, request.min_rows)
        if not is_open:
            if not had_one:
                raise load_failure(f"create a context of {cells} tokens", errors)
            if not self._open_largest(self._size, self._rows, TILE_ROWS):
                raise MemoryError(f"another program has taken the KV cache's memory: {reason_of(errors)}")
            self._put_state(state)
            what = f"there is no memory for a KV cache of {cells} tokens ({reason_of(errors)})"
            raise OutOfCapacity(what, "close other programs, or serve fewer layers")
        if self._head and not self._head.is_open and not had_one:  # later, the span only stops drafting
            raise load_failure("create the draft head's context", errors)
        self._size = size
        self._put_state(state)
        snapshots = 0
        if request.snapshots:
            self._calls.declare({"llama_n_rs_seq": (C.c_uint32, C.c_void_p)})
            snapshots = self._calls.llama_n_rs_seq(self._context)
        resized = Resized(self._rows, max(sequences, MIN_LOGIT_ROWS), snapshots, self._has_kv_rows, self.memory.free_bytes())
        return reply_with(self._expert_cache.report(resized))

    def compute(self, request: Message) -> Message:
        packed, rows, *images = request.arrays
        plan = PassPlan(packed)
        for kind, *arguments in plan.operations:
            if kind == REMOVE:
                self._cache.remove(*arguments[:2])
            else:
                self._cache.copy(*arguments)
        if not plan.rows:
            return Message("computed", {}, [np.empty((0, self._width), np.float32)])
        self._passes += 1
        taps = request.fields.get("taps", ())
        tensors = self._tensors(() if self._has_mtp else taps, request.fields, images)
        shape = pass_shape(plan.rows, plan.marked_rows)
        output, *tapped = self._forward_pass(shape, partial(self._decode, plan, rows, tensors))
        if self._head and self._has_mtp and taps:
            tapped = [self._head.final_states(len(rows))]
        return Message("computed", {}, [output, *tapped])

    def check_head_support(self, request: Message) -> Message:
        require_head_support(self._library)
        return Message("done")

    def check_invariance(self, message: Message) -> Message:
        self._trials(starts=CheckInvariance.of(message).starts).check_invariance()
        return Message("done")

    def use_graph_keys(self, message: Message) -> Message:
        trials = self._trials(starts=UseGraphKeys.of(message).starts)
        error = trials.graph_keys_error(partial(setattr, self._runner, "uses_graph_keys", True))
        self._may_use_graph_keys = True
        self._choose_graph_keys()
        return reply_with(TrialError(error))

    def count_graphs(self, _: Message) -> Message:
        reused = self._reused_graphs + reused_graphs(self._calls, self._context)
        return reply_with(CountedGraphs(self._passes, reused))

    def time_plain_passes(self, message: Message) -> Message:
        starts, random = TimePlainPasses.of(message).starts, np.random.default_rng(0)

        def inputs(rows: int) -> Array | None:
            if starts:
                return random.integers(self._vocabulary, size=rows, dtype=np.int32)
            # Only DSD's hook can pass hidden states to a span with an entry, so its rows are equal, and share their experts.
            return None if self._has_entry else random.standard_normal((rows, self._width), np.float32)

        with self._turns.turn(self._threads, self._pass_threads.max_threads):
            points, new_graph = time_plain_passes(self._calls, self._model, self._threads, inputs)
            self._library.release_threads()
        return reply_with(TimedPasses(points, new_graph))

    def slide(self, message: Message) -> Message:
        request = Slide.of(message)
        self._cache.slide(request.source, range(request.start, request.stop), request.lengths, self._spare)
        return Message("done")

    def use_threads(self, message: Message) -> Message:
        self._pass_threads = PassThreads(UseThreads.of(message).threads, adapts=self._adapts_threads)
        self._set_threads(self._pass_threads.max_threads)
        return Message("done")

    def cache_and_spare(self) -> tuple[KvCache, int]:
        return self._cache, self._spare

    @property
    def _spare(self) -> int:
        """The id of a scratch sequence that belongs to no session."""
        _, sequences, windows, _ = self._size
        return sequences if windows is None else 0

    def _trials(self, *, starts: bool) -> TrialPasses:
        def decode(plan: PassPlan, rows: Array) -> Array:
            return self._decode(plan, rows, self._tensors((), {}, []))[0]

        return TrialPasses(decode, self._cache, None if starts else self._width)

    def _choose_graph_keys(self) -> None:
        """Use keys in the current context if the GPUs have room for the graphs. CUDA aborts if they have not."""
        self._runner.uses_graph_keys = self._may_use_graph_keys and self.memory.can_spare(KEPT_GRAPHS_BYTES)
        if self._head:
            self._head.use_graph_keys(enabled=self._runner.uses_graph_keys)

    def _forward_pass(self, shape: Hashable, run: Callable[[], Result]) -> Result:
        """Set the thread count for a pass, wait for that many cores, and run it. Its time does not include the wait."""
        if not self._uses_cpu:
            return run()
        threads = self._pass_threads.choose(shape)
        if threads != self._threads:
            self._set_threads(threads)
        with self._turns.turn(threads, self._pass_threads.max_threads):
            started = time.perf_counter()
            result = run()
            self._pass_threads.record(shape, started, took_turns=self._turns.is_shared)
            if self._turns.is_shared:
                self._library.release_threads()
        return result

    def _set_threads(self, threads: int) -> None:
        self._threads = threads
        self._library.release_threads()  # spare ones would spin on the cores that they should leave
        self._calls.llama_set_n_threads(self._context, threads, threads)
        if self._head:
            self._head.use_threads(threads)

    def _has_indexer(self) -> bool:
        """Return whether the model has a sparse-attention indexer, by its metadata."""
        architecture = metadata_of(self._calls, self._model, "general.architecture")
        return metadata_of(self._calls, self._model, f"{architecture}.attention.indexer.key_length") is not None

    def _load_model(self, path: Path, placement: TensorPlacement) -> int:
        params = self._calls.llama_model_default_params()
        placement.apply(params)
        for name, value in NO_MMAP.items():
            setattr(params, name, value)  # harmless if this release's struct lacks the field
        params.load_mtp = self._has_mtp
        # Repack all weights for the CPU, even experts. Without that, llama.cpp 1.0 prefills faster but decodes more slowly.
        params.use_extra_bufts = not self._deterministic
        with collect_errors() as errors:
            model = load_model(self._calls, path, params)
            if model is None or self.memory.has_spilled():
                raise load_failure(f"load {path}", errors)
        return model

    def _open_largest(self, size: tuple[int, int, int | None, int], rows: int, min_rows: int) -> bool:
        """Create a context for the largest pass that fits, from `rows` down to `min_rows`. Return False if none does."""
        return self._expert_cache.open(partial(self._open_halving, size, rows, min_rows))

    def _open_halving(self, size: tuple[int, int, int | None, int], rows: int, min_rows: int) -> bool:
        # A context that is no larger than the last one is kept even on a full card, since sessions would lose their KV cache.
        grows = any((new or 0) > (old or 0) for new, old in zip(size, self._size, strict=True))
        while not self._open(*size, rows) or ((grows or rows > self._rows) and self.memory.has_spilled()):
            self._drop()
            if rows <= min_rows:
                return False
            rows = max(min_rows, halved_rows(rows))
        self._rows = rows
        return True

    def _open(self, cells: int, sequences: int, windows: int | None, snapshots: int, rows: int) -> bool:
        """Create a context for passes of up to `rows` rows. Return False if llama.cpp cannot."""
        if self._deterministic or not self._is_recurrent:
            sequences += 2  # scratch and garbage
        if self._is_recurrent and self._shares_cells:  # A restored checkpoint no longer shares the cells of its sliding window.
            cells += sequences * self.window
        cells += snapshots * (sequences if self._shares_cells else 1)  # for the rows that await their rollback
        params = self._calls.llama_context_default_params()
        params.n_ctx, params.n_seq_max, params.kv_unified = cells, sequences, True
        params.n_batch = params.n_ubatch = rows
        params.n_rs_seq = snapshots
        set_yarn(params, self._yarn)
        self._expert_cache.apply(params)
        # llama.cpp allocates logits for this many rows, and for at least one row per sequence.
        params.n_outputs_max = params.n_outputs_max_per_seq = max(sequences, MIN_LOGIT_ROWS if self._ends else rows)
        params.swa_full = self._shares_cells
        if windows:
            params.swa_full, params.n_seq_max, params.n_outputs_max = False, windows, max(windows, params.n_outputs_max)
        # Flash attention stays on. A CPU is up to 1.8 times as fast without it, but rounds one-row passes differently.
        params.type_k = params.type_v = GGML_TYPES[self._kv_cache_type]
        params.op_offload = self._cpu_moe  # otherwise it would only upload an unused LM head
        # With embeddings, newer releases allocate no logits, but run a recurrent model's sequences one by one.
        params.embeddings = not self._ends and not self._is_recurrent
        params.n_threads = params.n_threads_batch = self._threads
        logged: list[bytes] = []
        with self._copies.attaching(), watch_log(logged.append):
            self._context = self._create_context(params, max(rows, params.n_seq_max))
        self._has_kv_rows = any(KV_ROWS_ENABLED in line for line in logged)
        self._is_causal = True
        if self._context is None:
            return False
        self._outputs = GraphOutputs(self._calls, self._context, self._runner.backends)
        self._usual_tensors: tuple[Sequence[str], PassTensors] | None = None
        """The taps and the tensor accesses of the latest pass without images."""
        if self._deterministic:
            use_reference_kernels(self._calls, self._runner.backends)
        if not self._shares_cells:
            self._cache = SeparateCaches(self._calls, self._context)
        elif self._deterministic:
            append_only = AppendOnlyRecurrentCache if self._is_recurrent else AppendOnlyCache
            self._cache = append_only(self._calls, self._context, garbage=sequences - 1)
        elif self._is_recurrent:
            self._cache = RecurrentKvCache(self._calls, self._context, self._copies.batching)
            self._cache.can_spare = self.memory.can_spare
        else:
            self._cache = KvCache(self._calls, self._context, self._copies.batching)
        if self._head:
            self._head.open(self._context, cells, self._threads)
        self._choose_graph_keys()
        return True

    def _create_context(self, params: Any, outputs: int) -> int | None:
        """Return a new context whose passes have at most `outputs` marked rows, or None if there is no memory for it."""
        output_bytes = 4 * outputs * (self._vocabulary + self._width)
        last = self._streams[-1].exit
        try:
            idle_head = self._idle_head = None if self._ends else IdleHead(self._calls, self._gpus, last, output_bytes)
        except OSError:
            return None

        def on_backend(backend: int) -> None:
            self._copies.forget()  # Each attempt creates its backends before its buffers.
            if idle_head:
                idle_head.on_backend(backend)

        with self._runner.attaching(on_backend), idle_head.creating_context() if idle_head else nullcontext():
            context = create_context(self._calls, self._model, params)
        if idle_head and context is not None:
            idle_head.widen_output()
        return context

    def _drop(self) -> None:
        if self._head:
            self._head.close()
        if self._context is not None:
            self._reused_graphs += reused_graphs(self._calls, self._context)
            with self._expert_cache.counting():
                self._calls.llama_free(self._context)
            self._context = None

    def _put_state(self, state: State | None) -> None:
        if state is not None:
            self._cache.restore(state)

    def _tensors(self, taps: Sequence[str], fields: Mapping[str, Any], images: list[Array]) -> PassTensors:
        """Return the tensor accesses for a `compute` request with these fields and further arrays, and set its masking."""
        if self._is_causal != fields.get("causal", True):
            self._is_causal = not self._is_causal
            self._calls.llama_set_causal_attn(self._context, self._is_causal)
        if not images:
            if self._usual_tensors is None or self._usual_tensors[0] != taps:
                self._usual_tensors = taps, self._new_tensors(taps)
            return self._usual_tensors[1]
        tensors, name = self._new_tensors(taps), fields["input"].encode()
        if fields.get("rope"):
            tensors.rotate_by(name, images.pop())
        if images:
            tensors.embed_images(name, *images)
        return tensors

    def _new_tensors(self, taps: Sequence[str]) -> PassTensors:
        names = [name.encode() for name in taps]
        inner = set(names) - {self._streams[-1].exit}
        # Only a context's first taps become outputs. Otherwise clients could make it reallocate for every pass.
        if inner and not self._outputs.names and self.memory.can_spare(4 * len(inner) * self._rows * self._width):
            self._outputs.choose(inner)
        return PassTensors(self._calls, self._streams, names, self._outputs.names, self._during_pass)

    def _decode(self, plan: PassPlan, rows: Array, tensors: PassTensors) -> list[Array]:
        """Run one pass. Return its logits or hidden states, and its taps. Any failure but OutOfCapacity ends the process."""
        batch = plan.batch(None if self._has_entry else rows)
        handler = self._fallbacks.watching(tensors.begin(rows), plan.rows)

        def attempt() -> bool:
            code = self._runner.decode(self._context, batch, handler)
            if code == NO_MEMORY:
                raise OutOfCapacity(f"there is no memory for a pass of {plan.rows} rows", "close other programs")
            if code not in (0, NO_FREE_CELLS):
                raise RuntimeError(f"llama_decode returned {code}")
            return not code

        if not self._cache.write(plan.rows, attempt):
            raise MemoryError("the KV cache has no free cells")
        states = tensors.finish(self._context)
        return [self._logits(plan.marked_rows), *states] if self._ends else states

    def _logits(self, rows: int) -> Array:
        """Return a [rows, vocab_size] view of llama.cpp's logits buffer, valid until the next forward pass."""
        if not rows:
            return np.empty((0, self._vocabulary), np.float32)
        address = self._calls.llama_get_logits(self._context)
        return np.ndarray((rows, self._vocabulary), np.float32, memory_at(address, 4 * rows * self._vocabulary))
