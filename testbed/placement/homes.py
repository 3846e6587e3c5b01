"""Random homes of 2 to 5 unequal machines."""

import math
import random

from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition.members import Speed
from testbed.placement.best_split import Host, best_seconds

LAYER_MB = 1000
TARGET_RATIO = 1.25
"""A further machine that would gain less stays a spare."""
GPU_LAYER_SECONDS = 0.003
"""A faster machine has a GPU, each of another kind."""


def sufficient_home(draw: random.Random) -> tuple[ModelSize, list[Host], float]:
    """Return a random home that holds its model, and the time per token of its best split."""
    while True:
        size, hosts = random_home(draw)
        if (best := best_seconds(size, hosts)) < math.inf:
            return size, hosts, best


def random_home(draw: random.Random) -> tuple[ModelSize, list[Host]]:
    """Return a model with unequal layers and a large LM head, and machines that may or may not hold it."""
    layers = tuple(draw.choice((LAYER_MB, LAYER_MB * 9 // 8)) for _ in range(draw.choice((24, 28, 32, 36, 48))))
    head_layers = draw.uniform(0.5, 3.0)
    outer = int(head_layers * LAYER_MB)
    size = ModelSize(layers, Ends(outer, outer, shared=outer if draw.random() < 0.3 else 0), buffers=LAYER_MB // 2)
    shares = [draw.uniform(1, 4) for _ in range(draw.randint(2, 5))]
    total = draw.uniform(1.0, 2.5) * size.span_bytes(range(len(layers)))
    hosts: list[Host] = []
    for share in shares:
        layer_seconds = 0.0003 * 40 ** draw.random()
        host = Host(
            name=f"{draw.getrandbits(32):08x}",
            memory=max(2 * LAYER_MB, int(total * share / sum(shares))),
            speed=Speed(layer_seconds, head_layers * layer_seconds),
            gpu=f"GPU {len(hosts)}" if layer_seconds < GPU_LAYER_SECONDS else "",
            link_seconds=draw.uniform(0.002, 0.008) if draw.random() < 1 / 3 else 0.0005,
            estimate_error=1.5 ** draw.uniform(-1, 1),
        )
        hosts.append(host)
    return size, hosts
