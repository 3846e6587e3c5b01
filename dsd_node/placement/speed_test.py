"""The speed test by which a node learns, before it claims or downloads any layer, how fast it would compute them."""

import logging

from dsd_core.errors import DsdError
from dsd_core.planning.partition.members import Speed
from dsd_node.placement.blank_timing import time_blank_layers
from dsd_node.placement.second_model import GPU_PROCESS_BYTES
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)


def measure_speed(plan: ServingPlan) -> Speed | None:
    """Time one token in a few of the model's layers, with blank weights, on the fastest device. Runs in a thread.

    Returns None if that is not possible. The node then counts as average until it has loaded its layers.
    """
    return _measure(plan, _budget(plan))


def measure_speed_beside(plan: ServingPlan, serving: ServingPlan, layers: range) -> Speed | None:
    """Do the same while the node serves `layers` of another model, in memory that is free now and that those never need."""
    try:
        free = plan.source.runtime(plan.runtime.device.partition(",")[0]).usable_bytes()
    except DsdError as error:
        log.info("the speed test failed on %s: %s", plan.runtime.device, error)
        return None
    shares_memory = (plan.runtime.device == "cpu") == (serving.runtime.device == "cpu")
    unplanned = _unplanned_bytes(serving, layers) if shares_memory else _budget(plan)
    return _measure(plan, unplanned if free is None else min(unplanned, free))


def scaled_speed(plan: ServingPlan, other: ServingPlan, layer_seconds: float) -> Speed:
    """Estimate a model's speed from another's time per layer, by the weights that a token reads.

    That is good only if the other model is large. A small one's time is mostly overhead, which differs little between GPUs.
    """
    return Speed(1.0, plan.runtime.head_layers()).scaled(layer_seconds * _read_bytes(plan) / _read_bytes(other))


def _measure(plan: ServingPlan, memory: int) -> Speed | None:
    if (timed := time_blank_layers(plan.runtime, memory)) is None:
        return None
    layers, seconds = timed
    layer_seconds = seconds / len(layers)
    log.info("a layer takes about %.2f ms per token on %s", 1000 * layer_seconds, plan.runtime.device)
    return Speed(1.0, plan.runtime.head_layers()).scaled(layer_seconds)


def _budget(plan: ServingPlan) -> int:
    """Return the bytes that a plan may take of the fastest device."""
    gpus = plan.planner.hardware.gpus
    return gpus[0].budget if gpus else plan.memory


def _unplanned_bytes(plan: ServingPlan, layers: range) -> int:
    """Return what a span leaves of the fastest device to a further process. Its KV cache may not be allocated yet."""
    if (stage := plan.stage_planner.plan(layers)) is None:
        return 0
    layout, gpus = stage.layout, plan.planner.hardware.gpus
    on_gpu = sum(share.nbytes for share in layout.gpus if share.name == gpus[0].name)
    planned = on_gpu + GPU_PROCESS_BYTES if gpus else layout.host_bytes
    return _budget(plan) - planned - layout.reserved_bytes


def _read_bytes(plan: ServingPlan) -> float:
    """Return the bytes of weights that a token reads in an average layer."""
    return plan.runtime.parts().read_bytes
