"""Whether a model whose header is not stored would fit, judged roughly by its size. None means that it may."""

import math
from collections.abc import Sequence

from dsd_engine.loader.model_list import LocalModel
from dsd_engine.weights.hub.catalogue import Entry
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.resources import hardware_of
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.sizing import SESSION_POSITIONS

CATALOGUE_CACHE_TOKENS = 16_384
"""The tokens of KV cache for which the catalogue states its sizes."""
CHECKPOINT_MEMORY_FACTOR = 2.5
"""The most memory of a safetensors model, as a multiple of its files. A CPU widens 16-bit weights to 32."""
CACHE_FACTOR = 1.25
"""A node holds more KV cache than one request may use."""
MACHINE_SHARE, MACHINE_BYTES = 1 / 16, 150_000_000
"""The memory that each machine may lose: a layer that no longer fits or a copy of the embedding, and its compute buffers."""


def fast_budgets(machines: Sequence[SwarmMachine]) -> list[int]:
    """Return each machine's budget on its GPUs, or without any in its RAM."""
    return [hardware_of(machine.resources).fast_bytes or 0 for machine in machines]


def total_budgets(machines: Sequence[SwarmMachine]) -> list[int]:
    """Return the same with the RAM into which weights may spill."""
    hardwares = (hardware_of(machine.resources) for machine in machines)
    return [hardware.total_bytes or hardware.fast_bytes or 0 for hardware in hardwares]


def most_memory(limit_bytes: int | None, plan: ServingPlan) -> float:
    """Return an upper bound on the bytes of weights that a node with this --memory can hold. A GPU's may spill into RAM."""
    if limit_bytes is None:
        return math.inf
    if plan.runtime.device == "cpu":
        return limit_bytes
    return max(limit_bytes, plan.planner.hardware.total_bytes or math.inf)


def local_fit(model: LocalModel, machines: Sequence[SwarmMachine]) -> bool | None:
    """Judge a model on this machine's disk. PyTorch spills nothing."""
    budgets = total_budgets(machines) if model.gguf else fast_budgets(machines)
    return _estimate(model.size_bytes, CHECKPOINT_MEMORY_FACTOR * model.size_bytes, budgets)


def catalogue_fit(entry: Entry, machines: Sequence[SwarmMachine]) -> bool | None:
    context_length = max(machine.resources.context_length or SESSION_POSITIONS for machine in machines)
    cache = 1e9 * entry.cache_gigabytes * context_length / CATALOGUE_CACHE_TOKENS
    return _estimate(entry.loaded_bytes, entry.loaded_bytes + CACHE_FACTOR * cache, total_budgets(machines))


def surely_spills(entry: Entry, machines: Sequence[SwarmMachine]) -> bool:
    return entry.loaded_bytes > sum(fast_budgets(machines))


def _estimate(least: float, most: float, budgets: Sequence[int]) -> bool | None:
    """Judge a model that needs between `least` and `most` bytes on a single machine."""
    if least > sum(budgets):
        return False
    lost = MACHINE_SHARE * most + MACHINE_BYTES
    return True if most <= sum(max(0.0, budget - lost) for budget in budgets) else None
