"""Measure how soon nodes of unequal speeds settle after the last one starts.

    python -m benchmarks settling [--homes NAME,NAME] [--quiet-seconds S]

The nodes are real, and their machines and the clock are simulated. They serve a model of 36 layers on CPUs (8 ms per layer) and
GPUs (0.4 ms). Two users ask from the moment that the model is served until ten seconds after the last start, since a move for
speed waits for an idle swarm. A home has settled at its last move if none follows for --quiet-seconds.
"""

import argparse
import asyncio
import math
from collections.abc import Sequence
from functools import partial

from rich.console import Console
from rich.table import Table

from benchmarks.placement.virtual_swarm import VirtualSwarm
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import Speed
from dsd_core.system.tasks import in_background
from testbed.placement.best_split import Host
from testbed.simulation.world import World, simulate

LAYERS, LAYER_MB = 36, 128
CPU, GPU = 0.008, 0.0004
HOMES = {
    "cpu30+gpu24": ((CPU, 30), (GPU, 24)),
    "cpu36+gpu24": ((CPU, 36), (GPU, 24)),
    "cpu30+cpu8+gpu12+gpu18": ((CPU, 30), (1.5 * CPU, 8), (2 * GPU, 12), (GPU, 18)),
}
"""The seconds per layer of each machine and the layers that it fits, in the order of joining."""
BUSY_SECONDS = 10.0


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--homes", default=",".join(HOMES))
    parser.add_argument("--quiet-seconds", type=float, default=120.0)
    given = parser.parse_args(arguments)
    columns = "home", "layers", "settled after, s", "ms per token", "requests", "failed", "slowest, s"
    table = Table(*columns, title="Settling (simulated)")
    for name in given.homes.split(","):
        table.add_row(name, *await asyncio.to_thread(simulate, partial(run_home, HOMES[name], given.quiet_seconds)))
    Console(width=128).print(table)


async def run_home(machines: Sequence[tuple[float, int]], quiet_seconds: float, world: World) -> list[str]:
    """Start `machines`, each once the one before is ready, and return the cells of their row when they have settled."""
    swarm = VirtualSwarm(world, ModelSize((LAYER_MB,) * LAYERS))
    async with in_background(swarm.use(math.inf, user=0)), in_background(swarm.use(math.inf, user=1)):
        for number, (seconds, layers) in enumerate(machines):
            swarm.join(Host(f"node{number}", layers * LAYER_MB, Speed(seconds), gpu=f"GPU {number}" if seconds < CPU else ""))
            await world.until(lambda: all(machine.served for machine in world.machines.values()))
        await world.until_served()
        await asyncio.sleep(BUSY_SECONDS)
    await world.until_calm(quiet_seconds)
    for failure in set(swarm.failures):
        print(failure)
    spans = (machine.loads[-1].layers for machine in world.machines.values())
    times = f"{swarm.settled_seconds:.1f}", f"{1000 * swarm.token_seconds:.0f}"
    counts = str(len(swarm.request_seconds)), str(len(swarm.failures))
    return [" ".join(f"{span.start}:{span.stop}" for span in spans), *times, *counts, f"{max(swarm.request_seconds):.1f}"]
