"""Random volunteers with one GPU each that serve a 70B model, and the throughput of their club."""

import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.placement import throughput
from testbed.placement.best_split import ROW_BYTES, Host

LAYER_MB, HEAD_MB = 1030, 860
SIZE = ModelSize((LAYER_MB + 34,) * 40, Ends(0, HEAD_MB), buffers=400)
"""Llama 3 70B at Q4_K_M in MB, with a KV cache of 4,096 tokens. Each of these layers stands for two."""
KV_MB = 0.0082
CARDS = {
    "RTX 3060": (12, 360),
    "RTX 3070": (8, 448),
    "RTX 3090": (24, 936),
    "RTX 4060 Ti": (16, 288),
    "RTX 4070": (12, 504),
    "RTX 4080": (16, 717),
    "RTX 4090": (24, 1008),
}
"""Each card's memory in GiB, and its bandwidth in GB/s, which sets its speed."""


@dataclass(frozen=True, slots=True)
class Outcome:
    share: float
    """The flow over the ideal flow."""
    unused: int
    """The nodes that are in no pipeline."""
    moves: float
    """The moves per node since the club was founded."""
    stages: float
    """The mean length of its pipelines."""


def outcome_of(records: Sequence[SpanHolder], moves: Sequence[int]) -> Outcome:
    count = len(SIZE.layers)
    connections = Connections(count, (each.span for each in records if each.is_serving))
    flow = throughput(count, [each.holding(each.span, count) for each in records if each.is_serving])
    ideal = sum(1 / each.speed.seconds(range(count), count) for each in records)
    lengths = [len(pipeline) for pipeline in DisjointPipelines.of(records, count).pipelines]
    unused = sum(each.span not in connections for each in records)
    return Outcome(flow / ideal, unused, statistics.mean(moves), statistics.mean(lengths))


def random_volunteer(draw: random.Random, uplink: float | None) -> Host:
    gpu, (gib, bandwidth) = draw.choice(sorted(CARDS.items()))
    place = complex(draw.uniform(0, 0.032), draw.uniform(0, 0.032))
    return Host(
        name=f"{draw.getrandbits(32):08x}",
        memory=int((gib - 1) * 2**30 / 1e6),
        speed=Speed(LAYER_MB / 1000 / bandwidth, HEAD_MB / 1000 / bandwidth),
        link_seconds=0.01 if uplink else 0.0005,
        gpu=gpu,
        place=place if uplink else 0j,
        row_seconds=8 * ROW_BYTES / (1e6 * (uplink or 20)),
    )
