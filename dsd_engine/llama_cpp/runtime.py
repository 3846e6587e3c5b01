"""The llama.cpp runtime of a GGUF model: device selection, memory estimates and loading of span files."""

import logging
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, UnsupportedModel, UsageError
from dsd_core.planning.memory.expert_cache import NEEDS_1_0, plan_expert_cache
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import ModelParts, ModelSize
from dsd_core.planning.memory.packing import MASK_BYTES
from dsd_core.planning.memory.workload import Workload
from dsd_core.wire.hidden import DType
from dsd_engine.llama_cpp.ipc.process import OwnHandler, WorkerProcess
from dsd_engine.llama_cpp.loans.projector import without_projectors
from dsd_engine.llama_cpp.native.devices import CPU, Device, choose_all
from dsd_engine.llama_cpp.native.library import too_old_for
from dsd_engine.llama_cpp.native.linked_stream import can_stream
from dsd_engine.llama_cpp.planning import blank_weights
from dsd_engine.llama_cpp.planning.footprint import Footprint, require_quantisable_cache, suits_quantised_cache
from dsd_engine.llama_cpp.planning.hollow_loads import runnable_options
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.self_test import check_rollback, check_state_reset
from dsd_engine.llama_cpp.sizing.full_attention import MIN_CELLS
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.expert_cache import WITHOUT_CACHE
from dsd_engine.model.interface import Progress
from dsd_engine.model.load_attempt import abandonable
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.gguf import span_files, span_links
from dsd_engine.weights.gguf.conversion import staging
from dsd_engine.weights.gguf.cuts import Cut, Cutter
from dsd_engine.weights.gguf.draft_heads import HeadPlan
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion
from dsd_engine.weights.gguf.span_file import SpanFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.retention.in_use import FileClaim
from dsd_engine.weights.retention.lease import Lease

log = logging.getLogger(__name__)

DTYPES = ("auto", "fp32", "float32")
OUT_OF_MEMORY = re.compile(r"out ?of ?\w* ?memory|(failed|unable) to allocate", re.IGNORECASE)
"""The last words of a worker that a failed allocation has ended."""


def require_dtype(dtype: str) -> None:
    """Reject any dtype but auto or float32: the GGUF file fixes the weight types, and activations are float32."""
    if dtype not in DTYPES:
        raise UsageError(f"a GGUF file fixes its own weight types, so {dtype[:100]!r} is not available", "leave --dtype out")


@dataclass(frozen=True, slots=True)
class GgufRuntime:
    """A GGUF model bound to a device. Implements `Runtime` for the llama.cpp backend."""

    chosen: Device
    shape: ModelShape
    weights: Weights = field(repr=False)
    cutter: Cutter = field(repr=False)
    other_devices: Sequence[str] = ()
    """Names of the available devices that were not selected."""
    is_deterministic: bool = False
    head: HeadPlan | None = field(default=None, repr=False)
    further_gpus: Sequence[Device] = ()
    """The GPUs that share a span's layers with `chosen`."""
    options: MemoryOptions = DEFAULT_MEMORY_OPTIONS
    build: str = "llama.cpp"
    machine: MachineMemory | None = field(default=None, repr=False)
    workload: Workload | None = None
    """The workload that a node plans its memory for. Without one, a span goes to the selected devices whole."""
    name: str = ""
    """The model's name, under which its span files are listed."""
    on_read: Progress | None = field(default=None, repr=False, compare=False)
    """Gets the progress of a load from the disk into memory."""
    span_root: Path | None = None
    """The directory for the span files of a temporary model, which do not belong in the shared cache."""
    own_handler: OwnHandler | None = field(default=None, repr=False, compare=False)
    """Runs the spans in this process, which is a worker itself."""

    @classmethod
    def on(
        cls, wanted: str, shape: ModelShape, weights: Weights, cutter: Cutter, own_handler: OwnHandler | None = None
    ) -> "GgufRuntime":
        """Create a runtime on the device `wanted`. Raises UsageError if llama.cpp is not installed or lacks that device."""
        with closing(WorkerProcess.start(own_handler=own_handler)) as worker:
            devices = worker.devices(wanted)
        feature, needed = cutter.newest_feature
        if LlamaVersion.of(worker.build) < needed:
            raise too_old_for(feature, needed)
        chosen = choose_all(devices, wanted)
        # On Vulkan, build 9222 gave wrong logits in every session of a hybrid but the first.
        if cutter.is_recurrent and worker.quirks.is_early and chosen[0].kind != CPU:
            raise UsageError("this llama.cpp cannot serve hybrids on a GPU", "install a newer one", "use --device cpu")
        others = [device.name for device in devices if device not in chosen]
        cutter = cutter.with_quirks(worker.quirks)
        machine = MachineMemory.of(wanted, devices)
        runtime = cls(chosen[0], shape, weights, cutter, others, further_gpus=chosen[1:], build=worker.build, machine=machine)
        return replace(runtime, own_handler=own_handler)

    def planned(self, machine: MachineMemory, workload: Workload) -> "GgufRuntime":
        """Return a runtime that fills `machine`: the memory planner lays out each span that it loads."""
        chosen = machine.gpus or [machine.cpu]
        others = [device.name for device in machine.devices if device not in chosen]
        return replace(self.on_devices(chosen), other_devices=others, machine=machine, workload=workload)

    def on_devices(self, devices: Sequence[Device]) -> "GgufRuntime":
        """Return a runtime that loads spans whole onto `devices`."""
        return replace(self, chosen=devices[0], further_gpus=devices[1:], workload=None)

    @property
    def device(self) -> str:
        return ",".join(device.name for device in (self.chosen, *self.further_gpus))

    @property
    def gpus(self) -> Sequence[str]:
        return [device.description for device in (self.chosen, *self.further_gpus) if device.kind != CPU]

    @property
    def dtype(self) -> DType:
        return DType.FLOAT32

    def deterministic(self) -> "GgufRuntime":
        if self.chosen.kind != CPU:
            raise UsageError(f"--deterministic does not work on {self.device}", "add --device cpu", "leave it out")
        if not self.cutter.family.can_be_deterministic:
            raise UsageError(f"--deterministic does not work with {self.cutter.model.architecture} models", "leave it out")
        return replace(self, is_deterministic=True)

    def with_head(self, head: HeadPlan) -> "GgufRuntime":
        """Return a runtime that loads the model's last span with a draft head."""
        return replace(self, weights=head.weights, cutter=head.cutter, head=head)

    def with_memory(self, options: MemoryOptions) -> "GgufRuntime":
        if options.kv_cache_type != "f16":
            require_quantisable_cache(self.cutter.model)
        return replace(self, options=options)

    @property
    def _footprint(self) -> Footprint:
        if not self.is_deterministic:
            return Footprint(self.cutter, self.chosen, self.options)
        # Both change the rounding: BLAS starts at 32 rows, and eviction would reuse cells out of order.
        return Footprint(self.cutter, replace(self.chosen, uses_blas=False), replace(self.options, swa_full=True))

    def size(self, positions: int, sessions: int = 1) -> ModelSize:
        """Return the bytes needed by each part of the model, including the KV cache of sessions of `positions` tokens."""
        gpus = (self.chosen.kind != CPU) + len(self.further_gpus)
        return self.parts().size(positions, sessions, gpus=gpus, experts_on_host=self.options.cpu_moe)

    def parts(self) -> ModelParts:
        """Return the model as the memory planner sees it, with the draft head if there is one."""
        parts = self._footprint.parts
        if self._may_quantise_kv:
            parts = replace(parts, quantised=self._with_kv_type("q8_0").parts())
        if self.head is None:
            return parts
        *layers, last = parts.layers
        layers.append(replace(last, token_bytes=last.token_bytes + self.head.file.bytes_per_target_cell))
        ends = replace(parts.cpu_ends, last=parts.cpu_ends.last + self.head.own_bytes)
        gpu_head = parts.gpu_head + self.head.own_bytes
        scratch = parts.scratch_token_bytes + (MASK_BYTES + parts.bias_bytes) * self.head.file.pass_rows
        return replace(parts, layers=tuple(layers), cpu_ends=ends, gpu_head=gpu_head, scratch_token_bytes=scratch)

    @property
    def _may_quantise_kv(self) -> bool:
        """Whether the planner chooses the KV cache's type. On a CPU nothing spills, so q8_0 would save no time."""
        is_suited = suits_quantised_cache(self.cutter)
        return self.options.may_quantise_kv and is_suited and self.chosen.kind != CPU and not self.is_deterministic

    def _with_kv_type(self, kv_cache_type: str) -> "GgufRuntime":
        return replace(self, options=self.options.with_kv_setting(kv_cache_type))

    def planner(self) -> MemoryPlanner | None:
        """Return the planner for the memory that was free when the runtime was planned, or None if it is not."""
        if self.machine is None or self.workload is None:
            return None
        return MemoryPlanner(self.parts(), self._hardware(self.machine), self.workload)

    def _hardware(self, machine: MachineMemory) -> Hardware:
        return machine.hardware(self.options.budget, cpu_moe=self.options.cpu_moe).without(self.options.reserved)

    def usable_bytes(self) -> int | None:
        return MachineMemory.of(self.device, [self.chosen, *self.further_gpus]).hardware().fast_bytes

    def is_at_hand(self, layers: range) -> bool:
        return self.weights.are_local

    def is_stored(self, layers: range) -> bool:
        if (head := self.head) and head.own and layers.stop == self.shape.num_layers:
            directory = _head_directory(head, self.shape.vocab_size)
            if not (head.source.are_local or span_files.path_of(directory, range(1), head.source).exists()):
                return False
        cut = self.cutter.cut(layers)
        return self.weights.are_local or span_links.is_stored(self._span_directory, layers, cut, self.weights)

    def download_bytes(self, layers: range) -> int:
        cuts = [(self.cutter.cut(layers), self.weights)]
        if self.head and self.head.own and layers.stop == self.shape.num_layers:
            cuts.append(self.head.own)
        return sum(staging.download_bytes(each, {piece.source for piece in cut.tensors.values()} - {""}) for cut, each in cuts)

    @property
    def _span_directory(self) -> Path:
        root = self.span_root or span_files.root()
        return root / (self.shape.files_hash + (f"-{self.head.file.kind}" if self.head else ""))

    def load(self, layers: range, progress: Progress | None = None) -> LlamaSpan:
        """Load a span as the planner lays it out. If memory runs out, try its next smaller layout."""
        if self.workload is None:
            return self._load(layers, progress)
        # The download may take an hour, after which other memory is free.
        with closing(self.download(layers, progress)), without_projectors(self.device):
            now = self._machine_now()
            span = self._load_planned(now, layers, progress)
        span.machine_at_load, span.last_kv_type = now, self.workload.last_kv_type
        return span

    def _load_planned(self, now: MachineMemory, layers: range, progress: Progress | None) -> LlamaSpan:
        planner = self._planner_for(now, layers)
        attempts = planner.attempts(layers)
        if (layout := next(attempts, None)) is None:
            if self.options.expert_cache_bytes:
                log.warning(WITHOUT_CACHE, "these layers exceed the memory plan")
            return self._load(layers, progress)  # Offload says what is missing.
        if not layout.quantises_kv:
            return self._load_first_that_fits(planner, layout, attempts, progress)
        try:
            span = self._load_first_that_fits(planner, layout, attempts, progress)
        except UnsupportedModel as error:
            log.warning("%s; trying an f16 KV cache instead of q8_0", error.cause)
            return self._with_kv_type("f16")._load_planned(now, layers, progress)
        log.info("the KV cache is q8_0, since f16 would cost context or speed; --kv-cache-type f16 prevents that")
        return span

    def _load_first_that_fits(
        self, planner: MemoryPlanner, layout: MemoryLayout, attempts: Iterator[MemoryLayout], progress: Progress | None
    ) -> LlamaSpan:
        if self.options.expert_cache_bytes and (span := self._load_with_expert_cache(planner, layout, progress)):
            return span
        while True:
            try:
                return self._laid_out(layout)._load(layout.span, progress)
            except DsdError as error:
                if not _is_out_of_memory(error) or (smaller := next(attempts, None)) is None:
                    raise
                cause, layout = error.cause, smaller
                log.warning("%s; trying a smaller plan: %s, passes of %d rows", cause, layout.describe(), layout.pass_rows)

    def _load_with_expert_cache(
        self, planner: MemoryPlanner, static: MemoryLayout, progress: Progress | None
    ) -> LlamaSpan | None:
        """Load a layout with the cache of `--expert-cache`. If that is not possible, log why and return None."""
        plan = plan_expert_cache(planner, static, self.options.expert_cache_bytes)
        if plan.problem or LlamaVersion.of(self.build) < V1_0:
            log.warning(WITHOUT_CACHE, plan.problem or NEEDS_1_0)
            return None
        try:
            span = self._laid_out(plan.layout)._load(static.span, progress)
        except (OutOfCapacity, UnsupportedModel, PeerLost) as error:  # The second is also an abort of llama.cpp.
            log.warning(WITHOUT_CACHE, error.cause)
            return None
        if span.expert_cache and span.expert_cache.problem:  # It has said why. The static layout has more experts on the GPU.
            span.close()
            return None
        return span

    def _machine_now(self) -> MachineMemory:
        """Return the planned machine with the memory that is free now."""
        assert self.machine is not None
        before = self.machine
        now = MachineMemory.probe(before.wanted) if before.gpus else MachineMemory.of(before.wanted, before.devices)
        return replace(now, speeds=before.speeds, prefill_speeds=before.prefill_speeds)

    def _planner_for(self, now: MachineMemory, layers: range) -> MemoryPlanner:
        assert self.machine is not None
        assert self.workload is not None
        before, workload, hardware = self.machine, self.workload, self._hardware(now)
        # What has gone since the plan may be the draft model or the second node, which must not be counted twice.
        gone = (self._hardware(before).fast_bytes or 0) - (hardware.fast_bytes or 0)
        drafter_bytes = max(workload.drafter_bytes, workload.larger_drafter_bytes)
        hardware = hardware.without(-min(max(0, gone), drafter_bytes + self.options.reserved))
        planner = MemoryPlanner(self.parts(), hardware, workload)
        if not planner.fits(layers):  # Layers that the user has named are served with whatever KV cache is left.
            least = replace(workload, context_length=MIN_CELLS, min_sessions=1, is_context_given=False)
            planner = MemoryPlanner(self.parts(), hardware, least)
        return planner

    def _laid_out(self, layout: MemoryLayout) -> "GgufRuntime":
        assert self.machine is not None
        named = {device.name: device for device in self.machine.devices}
        devices = [named[gpu.name] for gpu in layout.gpus] or [self.machine.cpu]
        options = self.options.with_kv_setting("q8_0" if layout.quantises_kv else self.options.kv_cache_type)
        return replace(self.on_devices(devices), options=replace(options, layout=layout, pass_rows=layout.pass_rows))

    def _load(self, layers: range, progress: Progress | None) -> LlamaSpan:
        options = self._runnable_options(layers)
        file, claim = self._store(layers, progress)
        with ExitStack() as on_failure:
            on_failure.callback(claim.close)
            with abandonable():
                span = self._checked_span(file, options)
            on_failure.pop_all()
        claim.attach_to(span)
        return span

    def _checked_span(self, file: SpanFile, options: MemoryOptions) -> LlamaSpan:
        span = LlamaSpan(
            file,
            self.device,
            deterministic=self.is_deterministic,
            options=options,
            on_read=self.on_read,
            own_handler=self.own_handler,
        )
        if not file.family.is_listed:
            check_rollback(span, self.cutter.model.architecture)
        if file.family.is_recurrent and self.chosen.kind != CPU:
            check_state_reset(span, self.device)
            span.check_snapshots()
        return span

    def download(self, layers: range, progress: Progress | None = None) -> FileClaim:
        self._runnable_options(layers)  # A span that cannot run is refused first.
        return self._store(layers, progress)[1]

    def _runnable_options(self, layers: range) -> MemoryOptions:
        return runnable_options(self.cutter.cut(layers), f"layers {layers.start}:{layers.stop}", self.options)

    def _store(self, layers: range, progress: Progress | None) -> tuple[SpanFile, FileClaim]:
        """Put a span on the disk, the last one with its draft head."""
        file, lease = self.span_file(layers, progress, may_link=True)
        claim = FileClaim([lease])
        with ExitStack() as on_failure:
            on_failure.callback(claim.close)
            if self.head is not None and layers.stop == self.shape.num_layers:
                file = _add_head(file, self.head, claim, progress)
            on_failure.pop_all()
        return file, claim

    def load_blank(self, layers: range) -> LlamaSpan:
        """Load a span with zero weights onto the first device, which is the fastest."""
        with ExitStack() as cleanup:
            cut, path = self.cutter.cut(layers), Path(tempfile.mkdtemp(prefix="dsd-"), "blank.gguf")
            cleanup.callback(shutil.rmtree, path.parent, ignore_errors=True)
            blank_weights.write_blank(path, cut)
            file = self._describe(layers, cut, path)
            span = LlamaSpan(file, self.chosen.name, options=self._runnable_options(layers))
            span.on_close = cleanup.pop_all().close
        return span

    def head_layers(self) -> float:
        return blank_weights.head_layers(self.cutter)

    def span_file(
        self, layers: range, progress: Progress | None = None, *, may_link: bool = False
    ) -> tuple[SpanFile, Lease | None]:
        """Return a file of `layers` that llama.cpp can load, and a lease that prevents its eviction until closed.

        A local model that is served whole is normally loaded from its original file, and the lease is None. With `may_link`
        the file may only refer to weights that are on the disk already, and then only a worker can read it.
        """
        cut, lease = self.cutter.cut(layers), None
        path = self.weights.local_path if self.cutter.can_use_original_file and len(layers) == self.shape.num_layers else None
        if path is not None:
            self.weights.require_intact()
        else:
            directory = self._span_directory
            span_files.name_model(directory, self.weights, self.name)
            is_mapped = self._footprint.lazy_bytes(cut) > 0  # llama.cpp can map only a real file
            # A drafter's worker would cut such a whole model again, which it cannot do to a link.
            may_link = may_link and (self.cutter.can_use_original_file or len(layers) < self.shape.num_layers)
            store = span_links if may_link and can_stream() and not (self.cutter.quirks.is_early or is_mapped) else span_files
            progress = progress or (lambda loaded, total: None)
            missing = span_links.missing_tensors(directory, layers, cut, self.weights)
            with staging.staged(self.weights, layers, missing, progress):
                path, lease = store.provide(directory, layers, cut, self.weights, progress)
        file = self._describe(layers, cut, path)
        return file if lease else replace(file, stored_layers=self.cutter.model.stored_layers), lease

    def _describe(self, layers: range, cut: Cut, path: Path) -> SpanFile:
        span_file = SpanFile(
            path=path,
            layers=layers,
            num_layers=self.shape.num_layers,
            hidden_size=self.shape.hidden_size,
            vocab_size=self.shape.vocab_size,
            max_positions=self.shape.max_positions,
            position_bytes=sum(self.cutter.position_bytes[layers.start : layers.stop]),
            weight_bytes=cut.weight_bytes,
            entry=cut.entry,
            exit=cut.exit,
            state_bytes=sum(self.cutter.state_bytes[layers.start : layers.stop]),
            family=self.cutter.family,
            yarn=self.shape.settings.yarn_for(self.cutter.model.architecture, self.cutter.model.number("context_length")),
            stored_layers=len({name.split(".")[1] for name in cut.tensors if name.startswith("blk.")}),
            repeated_layers=len(self.cutter.repeated),
        )
        return self._footprint.describe(span_file, cut)


def _is_out_of_memory(error: DsdError) -> bool:
    return isinstance(error, OutOfCapacity) or (isinstance(error, UnsupportedModel) and bool(OUT_OF_MEMORY.search(str(error))))


def _head_directory(plan: HeadPlan, vocab_size: int) -> Path:
    return span_files.root() / f"{plan.file.kind}-{vocab_size}"


def _add_head(file: SpanFile, plan: HeadPlan, claim: FileClaim, progress: Progress | None) -> SpanFile:
    """Add a draft head to the last span. A head's own file is cached like a span of one layer, and added to `claim`."""
    head = plan.file
    if plan.own is not None:
        directory = _head_directory(plan, file.vocab_size)
        path, lease = span_files.provide(directory, range(1), *plan.own, progress or (lambda loaded, total: None))
        claim.add(lease)
        head = replace(head, path=path)
    weight_bytes, position_bytes = file.weight_bytes + plan.own_bytes, file.position_bytes + head.bytes_per_target_cell
    return replace(file, head=head, weight_bytes=weight_bytes, position_bytes=position_bytes)
