"""The speed test by which a node learns, before it claims or downloads any layer, how fast it would compute them."""

import logging

from dsd_core.pipelines.partition.members import Speed
from dsd_node.placement.blank_timing import time_blank_layers
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)


def measure_speed(plan: ServingPlan) -> Speed | None:
    """Time one token in a few of the model's layers, with blank weights, on the fastest device. Runs in a thread.

    Returns None if that is not possible. The node then counts as average until it has loaded its layers.
    """
    gpus = plan.planner.hardware.gpus
    if (timed := time_blank_layers(plan.runtime, gpus[0].budget if gpus else plan.memory)) is None:
        return None
    layers, seconds = timed
    layer_seconds = seconds / len(layers)
    log.info("a layer takes about %.2f ms per token on %s", 1000 * layer_seconds, plan.runtime.device)
    return Speed(1.0, plan.runtime.head_layers()).scaled(layer_seconds)
