"""Whether a switch to a model would be accepted, judged without the network. None means that only a switch can tell."""

from collections.abc import Sequence

from dsd_core.backends.model_list import LocalModel
from dsd_core.hub.catalogue import Entry
from dsd_core.pipelines.memory.memory_plan import MemoryPlanner
from dsd_core.pipelines.memory.model_parts import ModelSize
from dsd_core.pipelines.partition.members import SpanHolder, Speed
from dsd_core.pipelines.switch.switching import can_hold
from dsd_core.wire.orders import MAX_REACH_LAYERS

CATALOGUE_CACHE_TOKENS = 16_384
"""The tokens of KV cache for which the catalogue states its sizes."""
CHECKPOINT_MEMORY_FACTOR = 2.5
"""The most memory of a safetensors model, as a multiple of its files. A CPU widens 16-bit weights to 32."""
CACHE_FACTOR = 1.25
"""A node holds more KV cache than one request may use."""
MACHINE_SHARE, MACHINE_BYTES = 1 / 16, 150_000_000
"""What each machine may lose: a layer that does not fit any more or a copy of the embedding, and its compute buffers."""


def local_fit(model: LocalModel, budgets: Sequence[int], context_length: int) -> bool | None:
    """Judge a model on this machine's disk. For a GGUF file this is the check of a switch, with each budget on a CPU."""
    if model.gguf is None:
        return _estimate(model.size_bytes, CHECKPOINT_MEMORY_FACTOR * model.size_bytes, budgets)

    def can_split(*, counts_transients: bool) -> bool:
        largest_first = sorted(budgets, reverse=True)
        planners = [model.planner(budget, context_length, counts_transients=counts_transients) for budget in largest_first]
        return all(planners) and _can_split(list(filter(None, planners)))

    # A node without --memory also reserves memory for transient buffers, and its record does not say which kind it is.
    if not can_split(counts_transients=False):
        return False
    return True if can_split(counts_transients=True) else None


def _can_split(planners: Sequence[MemoryPlanner]) -> bool:
    layers = range(planners[0].num_layers)
    if planners[0].fits(layers) or len(planners) == 1 or len(layers) > MAX_REACH_LAYERS:
        return planners[0].fits(layers)
    reaches = (bytes(len(planner.widest(start)) for start in layers) for planner in planners)
    members = [SpanHolder(str(index), range(0), Speed(1.0), reach) for index, reach in enumerate(reaches) if any(reach)]
    return bool(members) and can_hold(members, ModelSize((0,) * len(layers), refused=planners[0].refused))


def catalogue_fit(entry: Entry, budgets: Sequence[int], context_length: int) -> bool | None:
    weights, cache = 1e9 * entry.file_gigabytes, 1e9 * entry.cache_gigabytes * context_length / CATALOGUE_CACHE_TOKENS
    return _estimate(weights, weights + CACHE_FACTOR * cache, budgets)


def _estimate(least: float, most: float, budgets: Sequence[int]) -> bool | None:
    """Judge a model that needs between `least` and `most` bytes on a single machine."""
    if least > sum(budgets):
        return False
    lost = MACHINE_SHARE * most + MACHINE_BYTES
    return True if most <= sum(max(0.0, budget - lost) for budget in budgets) else None
