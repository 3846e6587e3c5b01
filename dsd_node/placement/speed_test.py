"""The speed test by which a node learns, before it claims or downloads any layer, how fast it would compute them."""

import logging
import math
import time
from contextlib import closing

from dsd_core.errors import DsdError
from dsd_core.model.interface import Runtime
from dsd_core.pipelines.members import Speed
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.stage.synthetic_pass import time_synthetic_pass

log = logging.getLogger(__name__)

CPU_TEST_BYTES, GPU_TEST_BYTES = 128 << 20, 512 << 20
"""The weights to time. Fewer would stay in a CPU's cache, or take less time on a GPU than starting the pass does."""
MIN_PASSES, MAX_PASSES, BUDGET_SECONDS = 3, 16, 0.25


def measure_speed(plan: ServingPlan) -> Speed | None:
    """Time one token in a few of the model's layers, with blank weights, on the device that will serve. Runs in a thread.

    Returns None if that is not possible. The node then counts as average until it has loaded its layers.
    """
    layers = _test_layers(plan)
    if layers is None:
        return None
    try:
        layer_seconds = _fastest_pass(plan.runtime, layers) / len(layers)
    except (DsdError, OSError) as error:
        log.info("the speed test failed: %s", error)
        return None
    log.info("a layer takes about %.2f ms per token on %s", 1000 * layer_seconds, plan.runtime.device)
    return Speed(1.0, plan.runtime.head_layers()).scaled(layer_seconds)


def _test_layers(plan: ServingPlan) -> range | None:
    """Return a short span from the middle of the model that fits, or None. Its ends would add the embedding or the LM head."""
    count, weights = len(plan.all_layers), plan.runtime.size(1)
    wanted = CPU_TEST_BYTES if plan.runtime.device == "cpu" else GPU_TEST_BYTES
    inner = (range(start, stop) for start in range(1, count) for stop in range(start + 1, count))
    fitting = [span for span in inner if span not in plan.size.refused and plan.size.fits(span, plan.memory, plan.host_memory)]

    def rank(span: range) -> tuple[int, int, int]:
        nbytes = sum(sum(size.layers[span.start : span.stop]) for size in (weights, weights.host) if size)
        return max(0, wanted - nbytes), len(span), abs(span.start + span.stop - count)

    return min(fitting, key=rank, default=None)


def _fastest_pass(runtime: Runtime, layers: range) -> float:
    with closing(runtime.load_blank(layers)) as span:
        time_synthetic_pass(span, 1)  # It pages the weights in.
        fastest, until = math.inf, time.perf_counter() + BUDGET_SECONDS
        for number in range(MAX_PASSES):
            if number >= MIN_PASSES and time.perf_counter() > until:
                break
            fastest = min(fastest, time_synthetic_pass(span, 1, seed=number + 1))
    return fastest
