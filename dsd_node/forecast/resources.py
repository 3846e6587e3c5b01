"""Converts between a node's plan and the `Resources` from which any machine can plan another model for that node."""

from dataclasses import replace
from pathlib import Path

import numpy as np

from dsd_core.membership.record import REQUEST_SHARE
from dsd_core.membership.resources import MAX_GPUS, GpuResources, Resources
from dsd_core.planning.memory.hardware import (
    CPU_BYTES_PER_SECOND,
    GPU_BYTES_PER_SECOND,
    UNIFIED_BYTES_PER_SECOND,
    Gpu,
    Hardware,
)
from dsd_core.sizes import GIB, MIB
from dsd_engine.loader.siblings import AUTO
from dsd_engine.loader.stated_machine import has_llama_cpp_1_0, machine_of
from dsd_engine.model.memory_options import AUTO_KV_TYPE, KV_CACHE_BITS, MemoryOptions
from dsd_node.placement.serving_plan import MIN_TIMED_GPU_BYTES, ServingPlan
from dsd_node.sizing import Sizing

CARD_SPEEDS = {8: 220e9, 12: 330e9, 16: 400e9, 24: 700e9}
"""The bytes of weights per second that typical cards read, by their GiB. Cards between these are interpolated."""
UNIFIED_SPEEDS = {11: UNIFIED_BYTES_PER_SECOND, 21: 200e9}
"""The speeds of GPUs in host memory, by the GiB that they may use: a Mac of 16 GB, and a larger one or a Strix Halo."""
DESKTOP_BYTES, DRIVER_BYTES = GIB, 300 * MIB
"""The approximate bytes that a desktop, and the driver of a node's process, take of a card."""


def resources_of(plan: ServingPlan, *, wants_head: bool) -> Resources | None:
    """Describe what the node of a plan would give to any model, or return None on PyTorch, which sees only one device."""
    if (machine := machine_of(plan.runtime)) is None:
        return None
    hardware, speeds = plan.planner.hardware, dict(machine.speeds)
    if speed := plan.timed_bytes_per_second:
        speeds[hardware.gpus[0].name if hardware.gpus else "cpu"] = speed
    elif hardware.gpus and plan.planner.parts.read_bytes < MIN_TIMED_GPU_BYTES:
        speeds = {}
    resources = resources_for(hardware, plan.sizing, speeds)
    if not has_llama_cpp_1_0(plan.runtime):
        resources = replace(resources, expert_cache_bytes=0)
    unbudgeted = (machine.hardware().fast_bytes or 0) - plan.reserved - (hardware.fast_bytes or 0)
    named = plan.drafter_bytes if plan.sizing.drafter != AUTO else 0
    return replace(resources, unbudgeted_bytes=max(0, unbudgeted), wants_head=wants_head, named_drafter_bytes=named)


def resources_for(hardware: Hardware, sizing: Sizing, speeds: dict[str, float] | None = None) -> Resources:
    """Describe a node with these budgets and this sizing. `speeds` are those that were measured, by device name."""
    speeds = speeds or {}
    gpus = (GpuResources(gpu.name, gpu.budget, int(speeds.get(gpu.name, 0)), gpu.dedicated) for gpu in hardware.gpus)
    return Resources(
        gpus=tuple(gpus)[:MAX_GPUS],
        host_budget=hardware.host_budget,
        context_length=sizing.context_length or 0,
        sessions=sizing.sessions,
        min_sessions=min(sizing.min_sessions, sizing.sessions),
        spill_budget=hardware.spill_budget,
        host_bytes_per_second=int(speeds.get("cpu", 0)),
        spreads=hardware.spreads,
        counts_transients=hardware.counts_transients,
        kv_cache_type=sizing.options.kv_setting,
        cpu_moe=sizing.options.cpu_moe,
        swa_full=sizing.options.swa_full,
        wants_drafter=sizing.drafter is not None,
        expert_cache_bytes=sizing.options.expert_cache_bytes,
        grants_all_cells=sizing.options.request_share == 1,
        lacks_snapshots=not sizing.options.has_snapshots,
    )


def hardware_of(resources: Resources) -> Hardware:
    """Return the hardware for the planner. A device that was not measured gets the speed that is typical of its size."""
    unbudgeted = resources.unbudgeted_bytes // max(1, len(resources.gpus))
    gpus = tuple(
        Gpu(gpu.name, gpu.budget, gpu.bytes_per_second or _typical_speed(gpu, unbudgeted), gpu.dedicated)
        for gpu in resources.gpus
    )
    host_speed = resources.host_bytes_per_second or CPU_BYTES_PER_SECOND
    if gpus and host_speed >= gpus[0].bytes_per_second:  # As on a node, spilling must not look free.
        host_speed = gpus[0].bytes_per_second * CPU_BYTES_PER_SECOND / GPU_BYTES_PER_SECOND
    budgets = resources.spill_budget, resources.cpu_moe and bool(gpus), resources.spreads, resources.counts_transients
    return Hardware(resources.host_budget, gpus, host_speed, *budgets)


def sizing_of(resources: Resources) -> Sizing:
    """Return the sizing of a node under `dsd up`, whose draft model gives way to a long context. Nothing is lent in fact."""
    kv_setting = resources.kv_cache_type if resources.kv_cache_type in (AUTO_KV_TYPE, *KV_CACHE_BITS) else "f16"
    options = MemoryOptions(cpu_moe=resources.cpu_moe, swa_full=resources.swa_full, drafter_loan=Path())
    options = replace(options.with_kv_setting(kv_setting), expert_cache_bytes=resources.expert_cache_bytes)
    request_share = 1.0 if resources.grants_all_cells else REQUEST_SHARE
    options = replace(options, request_share=request_share, has_snapshots=not resources.lacks_snapshots)
    drafter = AUTO if resources.wants_drafter else None
    return Sizing(resources.context_length or None, resources.sessions, options, resources.min_sessions, drafter)


def _typical_speed(gpu: GpuResources, unbudgeted: int) -> float:
    free_gib = (gpu.budget + unbudgeted) / GIB + 1  # A budget leaves 1 GiB of headroom.
    if gpu.dedicated is not None:
        return _interpolated(UNIFIED_SPEEDS, round(free_gib))
    return _interpolated(CARD_SPEEDS, round(free_gib + (DESKTOP_BYTES + DRIVER_BYTES) / GIB))


def _interpolated(speeds: dict[int, float], gib: float) -> float:
    return float(np.interp(gib, list(speeds), list(speeds.values())))
