"""How fast each device of this machine computes a model's layers, measured with blank weights."""

import logging
import sys
from collections.abc import Callable
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple, TypeAlias

from dsd_core.planning.memory.layout import TILE_ROWS
from dsd_engine.llama_cpp.native.devices import CPU, INTEGRATED, Device
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.model.host_memory import without_headroom
from dsd_engine.model.interface import Runtime

log = logging.getLogger(__name__)

Timer: TypeAlias = Callable[[Runtime, int, int], tuple[range, float] | None]
"""Times some blank layers that fit so many bytes, with so many rows. Returns them and their seconds per pass, or None."""

RETIMED_GROWTH = 4
"""A device is timed again for a model whose layers are this many times as large. Small layers measure mostly overhead."""


class _Timing(NamedTuple):
    bytes_per_second: float
    layer_bytes: float
    """The weights that a token reads in an average layer of the model that was timed."""


_measured: dict[tuple[str, str, int], _Timing] = {}
"""The timings by backend, product name and rows, so that equal cards are timed once."""


def with_speeds(runtime: GgufRuntime, timer: Timer) -> MachineMemory:
    """Return a planned runtime's machine with the speeds of its devices, if its plan depends on them."""
    machine, planner = runtime.machine, runtime.planner()
    assert machine is not None
    assert planner is not None
    gpus, layout = machine.gpus, planner.layout(range(runtime.shape.num_layers))
    is_integrated = machine.wanted == "auto" and any(gpu.kind == INTEGRATED for gpu in gpus)
    may_spill = planner.hardware.spill_budget != 0 and (layout is None or layout.uploads or layout.spills)
    if not gpus or not (is_integrated or may_spill or len({gpu.description for gpu in gpus}) > 1):
        return machine
    speeds = {device.name: speed for device in (*gpus, machine.cpu) if (speed := _speed_of(runtime, machine, device, timer))}
    measured = replace(machine, speeds=speeds)
    if doubtful := [gpu for gpu in gpus if gpu not in measured.gpus and gpu.name in speeds]:
        timed = ((device.name, _speed_of(runtime, machine, device, timer, TILE_ROWS)) for device in (*doubtful, machine.cpu))
        measured = replace(measured, prefill_speeds={name: speed for name, speed in timed if speed})
    for gpu in gpus:
        if gpu not in measured.gpus:
            log.info("%s is not used, since it measured no faster than the CPU; see --device", gpu.description)
    return measured


def _speed_of(runtime: GgufRuntime, machine: MachineMemory, device: Device, timer: Timer, rows: int = 1) -> float | None:
    """Return one token's bytes of weights, divided by the seconds of a pass of `rows` rows; None if it cannot be timed."""
    alone = replace(runtime.on_devices([device]), options=replace(runtime.options, cpu_moe=False))
    key, parts = (device.backend, device.description, rows), alone.parts()
    read = [layer.weights + layer.experts * parts.active_share for layer in parts.layers]
    if key not in _measured or fmean(read) >= RETIMED_GROWTH * _measured[key].layer_bytes:
        free = machine.host_free if device.kind == CPU else device.free_bytes
        if timed := timer(alone, sys.maxsize if free is None else without_headroom(free), rows):
            layers, seconds = timed
            _measured[key] = _Timing(sum(read[layers.start : layers.stop]) / seconds, fmean(read))
            if rows == 1:
                log.info("%s reads %.1f GB of weights per second", device.name, _measured[key].bytes_per_second / 1e9)
    return _measured[key].bytes_per_second if key in _measured else None
