"""Runtimes that plan for a machine whose memory is stated, not measured: a peer, a PC to buy, or this one while it serves."""

from dataclasses import dataclass, field

from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.workload import Workload
from dsd_engine.llama_cpp.native.devices import CPU, GPU, INTEGRATED, Device
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.model.interface import Runtime
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion


@dataclass(frozen=True, slots=True)
class _StatedMachine(MachineMemory):
    stated: Hardware = field(kw_only=True)

    @property
    def gpus(self) -> list[Device]:
        return [device for device in self.devices if device.kind != CPU]

    def hardware(self, memory: int | None = None, *, cpu_moe: bool = False) -> Hardware:
        return self.stated


def runtime_on(runtime: Runtime, hardware: Hardware, options: MemoryOptions, workload: Workload) -> Runtime:
    """Return a runtime that plans for `hardware`, and must load nothing. PyTorch's has no planner, and stays as it is."""
    if not isinstance(runtime, GgufRuntime):
        return runtime
    gpus = [Device(gpu.name, "", GPU if gpu.dedicated is None else INTEGRATED, 0, 0, 0) for gpu in hardware.gpus]
    machine = _StatedMachine("auto", (*gpus, Device("cpu", "", CPU, 0, 0, 0)), None, stated=hardware)
    return runtime.with_memory(options).planned(machine, workload)


def machine_of(runtime: Runtime) -> MachineMemory | None:
    """Return the memory and the measured speeds that a runtime was planned with, or None on PyTorch."""
    return runtime.machine if isinstance(runtime, GgufRuntime) else None


def has_llama_cpp_1_0(runtime: Runtime) -> bool:
    """Return whether this machine's library is of that release, whichever machine the runtime plans for."""
    return isinstance(runtime, GgufRuntime) and LlamaVersion.of(runtime.build) >= V1_0


def head_kind_of(runtime: Runtime) -> str:
    return runtime.head.file.kind if isinstance(runtime, GgufRuntime) and runtime.head else ""
