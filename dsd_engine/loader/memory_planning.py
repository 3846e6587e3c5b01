"""Memory planning for callers that know a runtime only through `dsd_engine/model/interface.py`.

llama.cpp can spread a span over GPUs and the host, and its runtime has a planner of its own. PyTorch has one device.
"""

from dataclasses import replace

from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.workload import Workload
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.llama_cpp.trials.device_speeds import Timer, with_speeds
from dsd_engine.model.interface import Runtime, Span


def filling_machine(runtime: Runtime, workload: Workload, timer: Timer) -> tuple[Runtime, int | None]:
    """Return a runtime that fills this machine, and the usable bytes of its GPUs, or else of its one device."""
    if not isinstance(runtime, GgufRuntime) or runtime.machine is None:
        return runtime, runtime.usable_bytes()
    runtime.machine.warn_of_nonsense()
    machine = with_speeds(runtime.planned(runtime.machine, workload), timer)
    usable, memory = machine.hardware().fast_bytes, runtime.options.budget
    if memory is not None and (usable is None or usable - memory >= workload.drafter_bytes):
        workload = replace(workload, drafter_bytes=0)  # It fits beside --memory.
    return runtime.planned(machine, workload), usable


def planner_of(runtime: Runtime, workload: Workload, memory: int) -> MemoryPlanner:
    """Return the runtime's own planner, or else one for a single device with a budget of `memory` bytes."""
    if isinstance(runtime, GgufRuntime) and (planner := runtime.planner()):
        return planner
    parts = replace(runtime.parts(), common_bytes=runtime.size(0).buffers, row_bytes=0)  # Its pass size is not planned.
    return MemoryPlanner(parts, Hardware(memory, counts_transients=False, host_name=runtime.device), workload)


def with_workload(runtime: Runtime, workload: Workload) -> Runtime:
    """Return a runtime that lays out its spans for another workload, if it plans its own memory."""
    if isinstance(runtime, GgufRuntime) and runtime.machine and runtime.workload:
        return replace(runtime, workload=workload)
    return runtime


def on_machine(runtime: Runtime, machine: MachineMemory) -> Runtime:
    """Return a runtime that plans with the memory of `machine`, if it plans its own."""
    return runtime.planned(machine, runtime.workload) if isinstance(runtime, GgufRuntime) and runtime.workload else runtime


def gpu_bytes_of(span: Span) -> dict[str, int]:
    """Estimate what a span takes of each GPU now, by name. PyTorch's does not tell."""
    return span.gpu_bytes() if isinstance(span, LlamaSpan) else {}


def machine_at_load(span: Span) -> MachineMemory | None:
    """Return the memory that was free when a span was laid out, if its runtime plans its own."""
    return span.machine_at_load if isinstance(span, LlamaSpan) else None


def preferring_like(runtime: Runtime, span: Span) -> Runtime:
    """Return a runtime whose planner prefers the type of KV cache that the planner of `span` did."""
    if isinstance(runtime, GgufRuntime) and runtime.workload and isinstance(span, LlamaSpan):
        return with_workload(runtime, replace(runtime.workload, last_kv_type=span.last_kv_type))
    return runtime


def with_memory_of(runtime: Runtime, earlier: Runtime) -> Runtime:
    """Return a runtime that plans with the memory that was free for an `earlier` one, wherever that was more."""
    if not (isinstance(runtime, GgufRuntime) and isinstance(earlier, GgufRuntime)):
        return runtime
    if not (runtime.machine and runtime.workload and earlier.machine):
        return runtime
    return runtime.planned(runtime.machine.with_most_of(earlier.machine), runtime.workload)
