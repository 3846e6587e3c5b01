"""The memory of this machine as llama.cpp's devices report it, and the budgets that `--device` and `--memory` make of it."""

import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

from dsd_core.planning.memory.hardware import CPU_BYTES_PER_SECOND, GPU_BYTES_PER_SECOND, Gpu, Hardware
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native.devices import CPU, INTEGRATED, Device, choose_all, lists_cpu
from dsd_engine.model import host_memory
from dsd_engine.model.host_memory import without_headroom

log = logging.getLogger(__name__)

DRM = Path("/sys/class/drm")
MIN_INTEGRATED_GAIN = 1.05
"""The factor by which an integrated GPU must measure faster than the CPU. Less is within the noise of the test."""
MIN_PREFILL_GAIN, MIN_DECODE_SHARE = 1.5, 0.8
"""An integrated GPU reads the CPU's memory, so it is also used if it prefills this much faster, and decodes nearly as fast."""


@dataclass(frozen=True, slots=True)
class MachineMemory:
    """The devices and the free memory of this machine at one moment."""

    wanted: str
    """The value of `--device`."""
    devices: tuple[Device, ...]
    host_free: int | None
    dedicated: Mapping[str, int] = field(default_factory=dict)
    """The free bytes that the firmware has reserved for each integrated GPU."""
    speeds: Mapping[str, float] = field(default_factory=dict)
    """The measured bytes of weights per second, by device name."""
    prefill_speeds: Mapping[str, float] = field(default_factory=dict)
    """The speeds of prefill passes, which are timed only where an integrated GPU decodes no faster than the CPU."""

    @classmethod
    def of(cls, wanted: str, devices: Sequence[Device]) -> "MachineMemory":
        dedicated = {device.name: dedicated_bytes(device) for device in devices if device.kind == INTEGRATED}
        return cls(wanted, tuple(devices), host_memory.available_bytes(), dedicated)

    @classmethod
    def probe(cls, wanted: str) -> "MachineMemory":
        """Ask llama.cpp for its devices. Raises UsageError if it is not installed."""
        with closing(WorkerProcess.start()) as worker:
            return cls.of(wanted, worker.devices(wanted))

    @property
    def cpu(self) -> Device:
        return next(device for device in self.devices if device.kind == CPU)

    @property
    def gpus(self) -> list[Device]:
        """The GPUs to fill, the fastest first. A list in `--device` keeps its order."""
        is_automatic = self.wanted == "auto"
        gpus = [gpu for gpu in choose_all(self.devices, "all" if is_automatic else self.wanted) if gpu.kind != CPU]
        if is_automatic and self.speeds:
            gpus = [gpu for gpu in gpus if gpu.kind != INTEGRATED or self._beats_cpu(gpu)]
        if self.wanted in ("auto", "all"):
            gpus.sort(key=lambda gpu: (-self._speed(gpu), -gpu.free_bytes))
        return gpus

    def warn_of_nonsense(self) -> None:
        """Log a line for each GPU that could be used, but whose driver reports impossible figures."""
        is_automatic = self.wanted in ("auto", "all")
        advice = "it is not used; update its driver, or name it with --device" if is_automatic else "limit it with --memory"
        for device in self.devices if is_automatic else self.gpus:
            if device.kind != CPU and not device.has_plausible_memory:
                figures = f"{device.free_bytes} of {device.total_bytes} bytes free"
                _warn_once(f"{device.name} reports {figures}, which cannot be; {advice}")

    def with_most_of(self, other: "MachineMemory") -> "MachineMemory":
        """Return the machine with the larger of two figures for each memory, as it is once this node's span is unloaded."""
        free = {device.name: device.free_bytes for device in other.devices if device.has_plausible_memory}
        devices = tuple(replace(each, free_bytes=max(each.free_bytes, free.get(each.name, 0))) for each in self.devices)
        host_free = None if self.host_free is None else max(self.host_free, other.host_free or 0)
        dedicated = {name: max(nbytes, other.dedicated.get(name, 0)) for name, nbytes in self.dedicated.items()}
        speeds = {**other.speeds, **self.speeds}, {**other.prefill_speeds, **self.prefill_speeds}
        return MachineMemory(self.wanted, devices, host_free, dedicated, *speeds)

    def hardware(self, memory: int | None = None, *, cpu_moe: bool = False) -> Hardware:
        """Return the budgets of a node with `--memory` and `--cpu-moe`.

        Layers spill to the host if `--device` is auto or lists the CPU. With auto, `--memory` bounds GPUs and spill together.
        """
        host = None if self.host_free is None else without_headroom(self.host_free)
        host_speed = self.speeds.get("cpu", CPU_BYTES_PER_SECOND)
        if not (devices := self.gpus):
            return Hardware(host if memory is None else memory, (), host_speed, counts_transients=memory is None)

        if host_speed >= (fastest := self._speed(devices[0])):  # Spilling would look free, and empty the GPUs.
            host_speed = fastest * CPU_BYTES_PER_SECOND / GPU_BYTES_PER_SECOND
        budgets = [_usable_bytes(gpu) if gpu.has_plausible_memory else host or 0 for gpu in devices]
        spill = None if self.wanted == "auto" or lists_cpu(self.wanted) else 0
        if memory is not None:
            budgets = [max(0, min(budget, memory - sum(budgets[:index]))) for index, budget in enumerate(budgets)]
            if self.wanted == "auto" and not pages_out(devices):
                spill = memory - sum(budgets)
            else:  # The user may know better than the driver.
                budgets[0] += memory - sum(budgets)
                spill = None if lists_cpu(self.wanted) else 0
        if pages_out(devices) and host is not None:
            host = max(host, sum(budgets))
        if memory is not None and spill == 0 and any(gpu.shares_host_memory for gpu in devices):
            host = None
        gpus = tuple(
            Gpu(gpu.name, budget, self._speed(gpu), self.dedicated.get(gpu.name, 0) if gpu.shares_host_memory else None)
            for gpu, budget in zip(devices, budgets, strict=True)
        )
        spreads = self.wanted != "auto"
        return Hardware(host, gpus, host_speed, spill, cpu_moe, spreads, counts_transients=not pages_out(devices))

    def _beats_cpu(self, gpu: Device) -> bool:
        prefills_faster = self.prefill_speeds.get(gpu.name, 0.0) > MIN_PREFILL_GAIN * self.prefill_speeds.get("cpu", math.inf)
        least = MIN_DECODE_SHARE if prefills_faster else MIN_INTEGRATED_GAIN
        return self.speeds.get(gpu.name, 0.0) > least * self.speeds.get("cpu", 0.0)

    def _speed(self, gpu: Device) -> float:
        measured = [speed for name, speed in self.speeds.items() if name != "cpu"]
        return self.speeds.get(gpu.name, min(measured, default=GPU_BYTES_PER_SECOND))


def _usable_bytes(gpu: Device) -> int:
    return max(0, min(without_headroom(gpu.free_bytes), gpu.free_bytes - gpu.kept_free_bytes))


def pages_out(gpus: Sequence[Device]) -> bool:
    """Return whether the system frees memory for the GPUs' working set. On macOS, free memory says little about what fits."""
    return any(gpu.backend == "metal" for gpu in gpus)


def dedicated_bytes(device: Device) -> int:
    """Return the free part of the memory that the firmware has reserved for an integrated GPU, unseen by the system.

    llama.cpp reports only its sum with the host memory that the driver may borrow, so at least what exceeds all host memory is
    dedicated. Linux states the exact figure for AMD.
    """
    if device.kind != INTEGRATED or not device.has_plausible_memory:
        return 0
    stated = []
    for path in DRM.glob("card*/device/mem_info_vram_total"):
        with suppress(OSError, ValueError):
            stated.append(int(path.read_text()))
    beyond_host = device.total_bytes - (host_memory.total_bytes() or device.total_bytes)
    total = min(device.total_bytes, max(beyond_host, min(stated, default=0)))
    return max(0, total - max(0, device.total_bytes - device.free_bytes))


@cache
def _warn_once(line: str) -> None:
    log.warning("%s", line)
