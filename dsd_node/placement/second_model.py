"""The memory that a node leaves for the model of `dsd up --also`, which a second node on its machine keeps loaded.

The launcher starts that node only once this one has loaded its layers, and ends it before this one measures the free memory
anew. So the reserve is never counted twice. Unlike a draft model's, it never gives way to a long context.
"""

import math
from dataclasses import replace
from functools import cache

from dsd_core.errors import DsdError, OutOfCapacity, UsageError
from dsd_core.membership.record import REQUEST_SHARE, is_same_model
from dsd_core.model_settings import split_name
from dsd_core.planning.memory.layout import CACHE_STEP, PASS_ROWS
from dsd_core.planning.memory.packing import MemoryDemand, Packer
from dsd_core.reporting.memory_advice import more_memory
from dsd_core.sizes import format_bytes
from dsd_engine.loader.find import find_model, found_name
from dsd_engine.weights.hub.names import announced_name
from dsd_node.placement.serving_plan import SecondModel, ServingPlan
from dsd_node.sizing import SECOND_CONTEXT_TOKENS, SESSIONS

GPU_PROCESS_BYTES = 384 << 20
"""A GPU driver's approximate memory for each further process. A node's headroom has only enough for its draft model's."""


def with_second_model(plan: ServingPlan) -> ServingPlan:
    """Return the plan in the memory that the second model of its sizing leaves. Runs in a thread.

    If that model cannot be opened or does not fit, the plan keeps all memory and has a `second_problem`.
    """
    if (name := plan.sizing.second_model) is None:
        return plan
    try:
        second = _size(name, plan.runtime.device.partition(",")[0])
        _require_room(second, plan)
    except DsdError as error:
        return replace(plan, second_problem=error)
    runtime = plan.runtime.with_memory(replace(plan.sizing.options, reserved=second.reserved))
    return replace(plan, runtime=runtime, memory=max(0, plan.memory - second.reserved), second=second)


def require_second_model(plan: ServingPlan) -> None:
    """Raise DsdError unless the second model of a plan, if it names one, is worth loading beside at least one layer."""
    if plan.second_problem:
        raise plan.second_problem
    if (second := plan.second) is None:
        return
    if is_same_model(second.shape, plan.source.shape):
        raise UsageError(f"{second.name} is the swarm's own model", "name another with --also")
    if not any(map(plan.planner.widest, plan.all_layers)):
        cause = f"{second.name} needs {format_bytes(second.reserved)}, and would leave no memory for {plan.source.name}"
        raise OutOfCapacity(cause, "choose a smaller one", more_memory(plan.sizing.options.budget))


def served_name(model: str | None) -> str:
    """Return the name that the second node's record gives its model, or "" for None."""
    return found_name(announced_name(split_name(model)[0])) if model else ""


@cache  # A switch plans again, and must neither wait for the hub nor change the reserve.
def _size(name: str, device: str) -> SecondModel:
    model = find_model(name)
    runtime, shape = model.runtime(device), model.shape
    cache_tokens = math.ceil(min(SECOND_CONTEXT_TOKENS, shape.max_positions) / REQUEST_SHARE) + CACHE_STEP
    size, parts = runtime.size(math.ceil(cache_tokens / SESSIONS), SESSIONS), runtime.parts()
    masks = Packer(parts).mask_bytes(MemoryDemand(cache_tokens, SESSIONS, PASS_ROWS))
    memory = size.span_bytes(range(shape.num_layers)) + masks + cache_tokens * parts.scratch_token_bytes
    return SecondModel(name, shape, device, memory, memory if device == "cpu" else memory + GPU_PROCESS_BYTES)


def _require_room(second: SecondModel, plan: ServingPlan) -> None:
    """Raise OutOfCapacity unless the second model fits whole on the fastest device."""
    hardware = plan.planner.hardware
    room = hardware.gpus[0].budget if hardware.gpus else hardware.host_budget
    if room is not None and second.reserved >= room:
        cause = f"{second.name} needs {format_bytes(second.reserved)}, and {second.device} has {format_bytes(room)}"
        raise OutOfCapacity(cause, "choose a smaller one", more_memory(plan.sizing.options.budget))
