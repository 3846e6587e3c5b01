"""Simulate homes of 2 to 5 unequal machines, and compare the settled time per token with the best split.

    python -m benchmarks homes [--homes N] [--seed S]

The machines join in random order, up to a minute apart. Their speeds differ by up to 40 times, and their memory together holds
the model 1 to 2.5 times. A third of them are on Wi-Fi. The speed test misses by up to 50 %, and calibration by up to 5 %.
All figures are simulated.
"""

import argparse
import asyncio
import math
import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table

from benchmarks.placement.simulation import Computer, Home, best_seconds
from dsd_core.pipelines.memory.model_parts import Ends, ModelSize
from dsd_core.pipelines.partition.members import Speed

LAYER_BYTES = 1000
TARGET_RATIO = 1.25
"""A further machine that would gain less stays a spare."""
GPU_LAYER_SECONDS = 0.003
"""A faster machine has a GPU, each of another kind."""
SETTLE_ROUNDS = 450
"""The rounds that are simulated after the last machine has joined."""


@dataclass(frozen=True, slots=True)
class Outcome:
    machines: int
    ratio: float
    """The settled time per token over that of the best split; infinite if the model is not served."""
    rounds: int
    """The rounds from the last join until the time per token last changed."""
    moves: int
    """The most moves that one node made."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--homes", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0, help="of the first home")
    given = parser.parse_args(arguments)
    outcomes = await asyncio.to_thread(list, map(simulate, range(given.seed, given.seed + given.homes)))
    columns = f"within {TARGET_RATIO}", "median ratio", "worst", "median rounds to settle", "most", "most moves of a node"
    table = Table("machines", "homes", *columns, title="Time per token against the best split (simulated)")
    for machines in (*sorted({outcome.machines for outcome in outcomes}), "all"):
        rows = [outcome for outcome in outcomes if machines in (outcome.machines, "all")]
        ratios, rounds = [row.ratio for row in rows], [row.rounds for row in rows]
        share = sum(ratio <= TARGET_RATIO for ratio in ratios) / len(rows)
        figures = f"{share:.1%}", f"{statistics.median(ratios):.3f}", f"{max(ratios):.3f}", f"{statistics.median(rounds):.0f}"
        table.add_row(str(machines), str(len(rows)), *figures, str(max(rounds)), str(max(row.moves for row in rows)))
    Console(width=128).print(table)


def simulate(seed: int) -> Outcome:
    draw = random.Random(seed)
    best = math.inf
    while best == math.inf:
        size, computers = random_home(draw)
        best = best_seconds(size, computers)
    home = Home(size, seed)
    for computer in computers:
        home.run(draw.choice((0, 1, 5, 20, 60)))
        home.join(computer)
    seconds, rounds = home.seconds_per_token(), 0
    began = home.now
    while home.now < began + SETTLE_ROUNDS:
        home.run_quickly(5)
        if (now := home.seconds_per_token()) != seconds:
            seconds, rounds = now, home.now - began
    return Outcome(len(computers), seconds / best, rounds, max(node.moves for node in home.nodes.values()))


def random_home(draw: random.Random) -> tuple[ModelSize, list[Computer]]:
    """Return a model with unequal layers and a large LM head, and machines that may or may not hold it."""
    layers = tuple(draw.choice((LAYER_BYTES, LAYER_BYTES * 9 // 8)) for _ in range(draw.choice((24, 28, 32, 36, 48))))
    head_layers = draw.uniform(0.5, 3.0)
    outer = int(head_layers * LAYER_BYTES)
    size = ModelSize(layers, Ends(outer, outer, shared=outer * (draw.random() < 0.3)), buffers=LAYER_BYTES // 2)
    shares = [draw.uniform(1, 4) for _ in range(draw.randint(2, 5))]
    total = draw.uniform(1.0, 2.5) * size.span_bytes(range(len(layers)))
    computers: list[Computer] = []
    for share in shares:
        layer_seconds = 0.0003 * 40 ** draw.random()
        computer = Computer(
            name=f"{draw.getrandbits(32):08x}",
            memory=max(2 * LAYER_BYTES, int(total * share / sum(shares))),
            speed=Speed(layer_seconds, head_layers * layer_seconds),
            gpu=f"GPU {len(computers)}" if layer_seconds < GPU_LAYER_SECONDS else "",
            link_seconds=draw.uniform(0.002, 0.008) if draw.random() < 1 / 3 else 0.0005,
            estimate_error=1.5 ** draw.uniform(-1, 1),
            calibration_error=1.05 ** draw.uniform(-1, 1),
        )
        computers.append(computer)
    return size, computers
