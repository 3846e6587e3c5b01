"""The llama.cpp runtime of a GGUF model: device selection, memory estimates and loading of span files."""

import shutil
import tempfile
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from dsd_core.backends.llama_cpp import blank_weights
from dsd_core.backends.llama_cpp.devices import CPU, Device, choose_all, devices_in
from dsd_core.backends.llama_cpp.footprint import Footprint, require_quantisable_cache
from dsd_core.backends.llama_cpp.process import WorkerProcess
from dsd_core.backends.llama_cpp.recurrent.span import RecurrentSpan
from dsd_core.backends.llama_cpp.self_test import check_rollback, check_state_reset
from dsd_core.backends.llama_cpp.sliding_window import WindowedSpan
from dsd_core.backends.llama_cpp.span import LlamaSpan
from dsd_core.errors import UsageError
from dsd_core.gguf import span_files
from dsd_core.gguf.cuts import Cut, Cutter
from dsd_core.gguf.draft_heads import HeadPlan
from dsd_core.gguf.lease import Lease
from dsd_core.gguf.span_file import SpanFile
from dsd_core.gguf.weights import Weights
from dsd_core.model.host_memory import HEADROOM, usable_bytes
from dsd_core.model.interface import Progress
from dsd_core.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_core.model.shape import ModelShape
from dsd_core.pipelines.placement import ModelSize
from dsd_core.wire.hidden import DType

DTYPES = ("auto", "fp32", "float32")


def require_dtype(dtype: str) -> None:
    """Reject any dtype but auto or float32: the GGUF file fixes the weight types, and activations are float32."""
    if dtype not in DTYPES:
        raise UsageError(f"a GGUF file fixes its own weight types, so {dtype[:100]!r} is not available; leave --dtype out")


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

    @classmethod
    def on(cls, wanted: str, shape: ModelShape, weights: Weights, cutter: Cutter) -> "GgufRuntime":
        """Create a runtime on the device `wanted`. Raises UsageError if llama.cpp is not installed or lacks that device."""
        with closing(WorkerProcess.start()) as worker:
            devices = devices_in(worker.ask("devices", wanted=wanted))
        chosen = choose_all(devices, wanted)
        # On Vulkan, build 9222 gave wrong logits in every session of a hybrid but the first.
        if cutter.is_recurrent and worker.quirks.is_early and chosen[0].kind != CPU:
            raise UsageError("this llama.cpp cannot serve hybrids on a GPU; install a newer one, or use --device cpu")
        others = [device.name for device in devices if device not in chosen]
        cutter = cutter.with_quirks(worker.quirks)
        return cls(chosen[0], shape, weights, cutter, others, further_gpus=chosen[1:], build=worker.build)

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
            raise UsageError(f"--deterministic does not work on {self.device}; add --device cpu, or leave it out")
        if not self.cutter.family.can_compact:
            raise UsageError(f"--deterministic does not work with {self.cutter.model.architecture} models; leave it out")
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
        size = self._footprint.size(positions, sessions)
        drafting = self.head.own_bytes + self.head.file.position_bytes * positions * sessions if self.head else 0
        return replace(size, head=size.head + drafting, buffers=size.buffers * (1 + len(self.further_gpus)))

    def usable_bytes(self) -> int | None:
        host = usable_bytes()
        if self.chosen.kind == CPU:
            return host
        usable = int(sum(device.free_bytes for device in (self.chosen, *self.further_gpus)) * (1 - HEADROOM))
        return min(usable, host) if host is not None and self.chosen.shares_host_memory else usable

    def is_at_hand(self, layers: range) -> bool:
        return self.weights.are_local

    def load(self, layers: range, progress: Progress | None = None) -> LlamaSpan:
        with ExitStack() as leases:
            file, lease = self.span_file(layers, progress)
            if lease is not None:
                leases.callback(lease.close)
            if self.head is not None and layers.stop == self.shape.num_layers:
                file = _add_head(file, self.head, leases, progress)
            span = _span_class(file)(file, self.device, deterministic=self.is_deterministic, options=self.options)
            if not file.family.is_listed:
                check_rollback(span, self.cutter.model.architecture)
            if file.family.is_recurrent and self.chosen.kind != CPU:
                check_state_reset(span, self.device)
            weakref.finalize(span, leases.pop_all().close)
        return span

    def download(self, layers: range, progress: Progress | None = None) -> None:
        _, lease = self.span_file(layers, progress)
        if lease is not None:
            lease.close()

    def load_blank(self, layers: range) -> LlamaSpan:
        with ExitStack() as cleanup:
            cut, path = self.cutter.cut(layers), Path(tempfile.mkdtemp(prefix="dsd-"), "blank.gguf")
            cleanup.callback(shutil.rmtree, path.parent, ignore_errors=True)
            blank_weights.write_blank(path, cut)
            file = self._describe(layers, cut, path)
            span = _span_class(file)(file, self.device, options=self.options)
            weakref.finalize(span, cleanup.pop_all().close)
        return span

    def head_layers(self) -> float:
        return blank_weights.head_layers(self.cutter)

    def span_file(self, layers: range, progress: Progress | None = None) -> tuple[SpanFile, Lease | None]:
        """Return a file of `layers` that llama.cpp can load, and a lease that prevents its eviction until closed.

        A local model that is served whole is normally loaded from its original file, and the lease is None.
        """
        cut, lease = self.cutter.cut(layers), None
        path = self.weights.local_path if self.cutter.can_use_original_file and len(layers) == self.shape.num_layers else None
        if path is not None:
            self.weights.require_intact()
        else:
            directory = span_files.root() / (self.shape.manifest_hash + (f"-{self.head.file.kind}" if self.head else ""))
            path, lease = span_files.provide(directory, layers, cut, self.weights, progress or (lambda loaded, total: None))
        return self._describe(layers, cut, path), lease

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
        )
        return self._footprint.describe(span_file, cut)


def _span_class(file: SpanFile) -> type[LlamaSpan]:
    if file.family.is_recurrent:
        return RecurrentSpan
    return WindowedSpan if file.window else LlamaSpan


def _add_head(file: SpanFile, plan: HeadPlan, leases: ExitStack, progress: Progress | None) -> SpanFile:
    """Add a draft head to the last span. A head's own file is cached like a span of one layer, and leased in `leases`."""
    head = plan.file
    if plan.own is not None:
        directory = span_files.root() / f"{head.kind}-{file.vocab_size}"
        path, lease = span_files.provide(directory, range(1), *plan.own, progress or (lambda loaded, total: None))
        leases.callback(lease.close)
        head = replace(head, path=path)
    weight_bytes, position_bytes = file.weight_bytes + plan.own_bytes, file.position_bytes + head.position_bytes
    return replace(file, head=head, weight_bytes=weight_bytes, position_bytes=position_bytes)
