"""The time of one token in a few of a model's layers with blank weights, which need no download."""

import logging
import math
import time
from contextlib import closing

from dsd_core.errors import DsdError
from dsd_core.model.interface import Runtime
from dsd_node.stage.synthetic_pass import time_synthetic_pass

log = logging.getLogger(__name__)

CPU_TEST_BYTES, GPU_TEST_BYTES = 128 << 20, 512 << 20
"""The weights to time. Fewer would stay in a CPU's cache, or take less time on a GPU than starting the pass does."""
MIN_PASSES, MAX_PASSES, BUDGET_SECONDS = 3, 16, 0.25


def time_blank_layers(runtime: Runtime, memory: int) -> tuple[range, float] | None:
    """Return some layers that fit `memory` bytes, and their seconds on the runtime's first device; None if that fails."""
    if (layers := _layers_to_time(runtime, memory)) is None:
        return None
    try:
        return layers, _fastest_pass(runtime, layers)
    except (DsdError, OSError) as error:
        log.info("the speed test failed on %s: %s", runtime.device, error)
        return None


def _layers_to_time(runtime: Runtime, memory: int) -> range | None:
    """Return a short span from the middle of the model that fits, or None. Its ends would add the embedding or the LM head."""
    size, with_experts = runtime.size(1), runtime.parts().size(1)
    count, wanted = len(size.layers), CPU_TEST_BYTES if runtime.device == "cpu" else GPU_TEST_BYTES
    inner = (range(start, stop) for start in range(1, count) for stop in range(start + 1, count))
    fitting = [span for span in inner if span not in size.refused and size.span_bytes(span) <= memory]

    def rank(span: range) -> tuple[int, int, int]:
        nbytes = sum(with_experts.layers[span.start : span.stop])
        return max(0, wanted - nbytes), len(span), abs(span.start + span.stop - count)

    return min(fitting, key=rank, default=None)


def _fastest_pass(runtime: Runtime, layers: range) -> float:
    """Return the seconds of the fastest of a few passes of one token over blank `layers`."""
    with closing(runtime.load_blank(layers)) as span:
        time_synthetic_pass(span, 1)  # It pages the weights in.
        fastest, until = math.inf, time.perf_counter() + BUDGET_SECONDS
        for number in range(MAX_PASSES):
            if number >= MIN_PASSES and time.perf_counter() > until:
                break
            fastest = min(fastest, time_synthetic_pass(span, 1, seed=number + 1))
    return fastest
