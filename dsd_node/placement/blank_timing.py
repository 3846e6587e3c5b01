"""The time of one token in a few of a model's layers with blank weights, which need no download."""

import logging
import math
import time
from contextlib import closing

from dsd_core.errors import DsdError
from dsd_engine.model.interface import Runtime
from dsd_node.stage.synthetic_pass import time_synthetic_pass

log = logging.getLogger(__name__)

CPU_TEST_BYTES, GPU_TEST_BYTES = 128 << 20, 512 << 20
"""The weights to time. Fewer would stay in a CPU's cache, or take less time on a GPU than starting the pass does. So on a
GPU only the weights that a token reads count, and not a mixture's idle experts."""
MAX_TEST_BYTES = 8 << 30
"""No further layer is added beyond this many bytes, idle experts included, since loading them takes seconds."""
MIN_PASSES, MAX_PASSES, BUDGET_SECONDS = 3, 16, 0.25


def time_blank_layers(runtime: Runtime, memory: int, rows: int = 1) -> tuple[range, float] | None:
    """Return some layers that fit `memory` bytes, and their seconds per pass on the first device; None if that fails."""
    if (layers := _layers_to_time(runtime, memory)) is None:
        return None
    try:
        return layers, _fastest_pass(runtime, layers, rows)
    except (DsdError, OSError) as error:
        log.info("the speed test failed on %s: %s", runtime.device, error)
        return None


def _layers_to_time(runtime: Runtime, memory: int) -> range | None:
    """Return a short span from the middle of the model that fits, or None. Its ends would add the embedding or the LM head."""
    size, parts = runtime.size(1), runtime.parts()
    count = len(size.layers)
    wanted, expert_share = (CPU_TEST_BYTES, 1.0) if runtime.device == "cpu" else (GPU_TEST_BYTES, parts.active_share)
    inner = (range(start, stop) for start in range(1, count) for stop in range(start + 1, count))
    fitting = [span for span in inner if span not in size.refused and size.span_bytes(span) <= memory]

    def rank(span: range) -> tuple[float, ...]:
        layers = parts.layers[span.start : span.stop]
        stored, read = (sum(layer.weights + layer.experts * share for layer in layers) for share in (1, expert_share))
        return max(0, stored - MAX_TEST_BYTES), max(0, wanted - read), len(span), abs(span.start + span.stop - count)

    return min(fitting, key=rank, default=None)


def _fastest_pass(runtime: Runtime, layers: range, rows: int) -> float:
    """Return the seconds of the fastest of a few passes of `rows` rows over blank `layers`."""
    with closing(runtime.load_blank(layers)) as span:
        time_synthetic_pass(span, rows)  # It pages the weights in.
        fastest, until = math.inf, time.perf_counter() + BUDGET_SECONDS
        for number in range(MAX_PASSES):
            if number >= MIN_PASSES and time.perf_counter() > until:
                break
            fastest = min(fastest, time_synthetic_pass(span, rows, seed=number + 1))
    return fastest
