"""Backend-specific features, for callers that otherwise know a model through `dsd_engine/model/interface.py`."""

from dataclasses import dataclass, replace

from dsd_core.errors import UsageError
from dsd_core.wire.hidden import DType
from dsd_engine.llama_cpp.head_source import find_head, require_reachable
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.model.interface import Model, Progress, Runtime
from dsd_engine.model.torch_support import has_torch


@dataclass(frozen=True, slots=True)
class GgufArchitecture:
    name: str
    is_listed: bool
    """Whether DSD has tested it. Any other is served unsplit, after a self-test."""


def gguf_architecture(model: Model) -> GgufArchitecture | None:
    """Return the architecture of a model that llama.cpp serves, or None for one that PyTorch serves."""
    if not isinstance(model, GgufModel):
        return None
    return GgufArchitecture(model.cutter.model.architecture, model.cutter.family.is_listed)


def with_draft_head(model: Model, runtime: Runtime, name: str | None, *, is_patient: bool = False) -> Runtime | None:
    """Return a runtime whose last span has the head `name`, or without a name the model's own. None if it has none."""
    if not isinstance(model, GgufModel) or not isinstance(runtime, GgufRuntime):
        if name is not None:
            raise UsageError(f"draft heads need a GGUF model, and {model.name} is not one", "leave --draft-head out")
        return None
    head = find_head(name, model, runtime.cutter, is_patient=is_patient)
    return None if head is None else runtime.with_head(head)


def with_head_of(runtime: Runtime, other: Runtime) -> Runtime:
    """Return `runtime` with the draft head of another runtime of the same model."""
    if isinstance(runtime, GgufRuntime) and isinstance(other, GgufRuntime) and other.head:
        return runtime.with_head(other.head)
    return runtime


def drafted_vocabulary_share(runtime: Runtime | None) -> float:
    """Return the share of the vocabulary whose logits the runtime's draft head computes for English and code."""
    if isinstance(runtime, GgufRuntime) and runtime.head and (ranges := runtime.head.file.ranges):
        return ranges[0].size / ranges[0].vocab_size
    return 1.0


def require_reachable_head(runtime: Runtime, *, is_patient: bool) -> None:
    """Raise ModelNotFound if the runtime's draft head is on the hub, and that does not answer."""
    if isinstance(runtime, GgufRuntime) and runtime.head:
        require_reachable(runtime.head, is_patient=is_patient)


def runtime_sending(model: Model, device: str, states: DType, dtype: str = "auto") -> Runtime:
    """Return a runtime whose hidden states are `states`. With PyTorch, a GPU may compute in a dtype that suits it better."""
    from dsd_engine.pytorch.model import ModelSource  # It loads neither PyTorch nor transformers.

    if isinstance(model, ModelSource):
        return model.runtime(device, dtype, states)
    return model.runtime(device, states.value)


def reporting_reads(runtime: Runtime, on_read: Progress) -> Runtime:
    """Return a runtime that reports how stored weights get into memory. With PyTorch, the progress of `load` includes that."""
    return replace(runtime, on_read=on_read) if isinstance(runtime, GgufRuntime) else runtime


def compute_dtype(runtime: Runtime) -> DType:
    """Return the dtype in which a runtime computes. That of llama.cpp is not the user's choice, and counts as its states'."""
    return getattr(runtime, "compute_dtype", runtime.dtype)


def require_device(device: str) -> None:
    """Raise UsageError unless one of the backends has the device. Which of them serves depends on the swarm's model."""
    try:
        MachineMemory.probe(device).hardware(None)
    except UsageError:
        if not has_torch():
            raise
        from dsd_engine.pytorch.devices import choose_device

        choose_device(device)
