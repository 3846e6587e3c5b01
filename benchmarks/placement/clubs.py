"""Simulate clubs of volunteers with one GPU each that serve a 70B model: their throughput, and the repair of a lost span.

    python -m benchmarks clubs [--sizes 8 12] [--stages 4 12] [--seeds N] [--uplink MBIT]

A club grows by one random card at a time, up to a minute apart, and settles at each size. Its throughput is the maximum flow
through its spans. The ideal is the flow if every card computed all the time, which ignores memory and whole layers. Without
--uplink the links cost nothing. With it the homes are up to 55 ms apart one way, and an uplink may limit a stage.

For the repair, a pipeline has one spare, and a stage without a replica is killed. The nodes are real, and their machines and
the clock are simulated. One core runs every node's planning, so a club of six takes minutes.
"""

import argparse
import asyncio
import random
import statistics
import time
from collections.abc import Sequence
from functools import partial

from rich.console import Console
from rich.table import Table

from benchmarks.placement.virtual_swarm import VirtualSwarm
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import SpanHolder, Speed
from testbed.placement.best_split import Host
from testbed.placement.clubs import KV_MB, LAYER_MB, SIZE, Outcome, outcome_of, random_volunteer
from testbed.simulation.world import World, simulate


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[6])
    parser.add_argument("--stages", type=int, nargs="+", default=[4], help="of the pipelines to repair")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--seed", type=int, default=0, help="the first")
    parser.add_argument("--uplink", type=float, help="of every home, in Mbit/s")
    given = parser.parse_args(arguments)
    sizes, seeds = sorted(given.sizes), range(given.seed, given.seed + given.seeds)
    clubs = [await asyncio.to_thread(simulate, partial(grow, sizes, given.uplink), seed) for seed in seeds]
    columns = "worst share", "median", "nodes in no pipeline", "moves per node", "stages per pipeline"
    table = Table("nodes", *columns, title="Share of the ideal flow (simulated)")
    for size, rows in zip(sizes, zip(*clubs, strict=True), strict=True):
        shares, unused = [row.share for row in rows], f"{sum(row.unused for row in rows)} of {size * len(rows)}"
        means = statistics.mean(row.moves for row in rows), statistics.mean(row.stages for row in rows)
        table.add_row(str(size), f"{min(shares):.2f}", f"{statistics.median(shares):.2f}", unused, *map("{:.1f}".format, means))
    repairs = Table("pipeline", "fastest", "slowest", title="Seconds until a spare serves a lost span (simulated)")
    for stages in given.stages:
        seconds = [await asyncio.to_thread(simulate, partial(repair_seconds, stages), seed) for seed in seeds]
        repairs.add_row(f"{stages} stages", str(min(seconds)), str(max(seconds)))
    Console(width=128).print(table, repairs)


async def grow(sizes: Sequence[int], uplink: float | None, world: World) -> list[Outcome]:
    draw, swarm, outcomes = random.Random(world.seed), VirtualSwarm(world, SIZE, round(KV_MB * 1e6)), []
    for size in sizes:
        while len(swarm.hosts) < size:
            await asyncio.sleep(draw.choice((1, 5, 20, 60)))
            swarm.join(random_volunteer(draw, uplink))
        await swarm.settle(users=max(1, size // 4))
        records = []
        for name, host in swarm.hosts.items():
            span, rows = world.machines[name].loads[-1].layers, dict.fromkeys(swarm.hosts if uplink else (), host.row_seconds)
            records.append(SpanHolder(name, span, host.speed, row_seconds=rows, usual_row_seconds=host.row_seconds))
        outcomes.append(outcome_of(records, swarm.moves))
    return outcomes


async def repair_seconds(stages: int, world: World) -> int:
    """Return the time from the loss of a span's only holder until the model is served again."""
    swarm = VirtualSwarm(world, ModelSize((LAYER_MB,) * 2 * stages))
    for number in range(stages + 1):
        swarm.join(Host(f"node{number}", 2 * LAYER_MB, Speed(0.001)))
        await asyncio.sleep(5.0)
    await world.until_served()
    await world.until_calm(15.0)
    needed = [name for name in swarm.hosts if all(name in pipeline for pipeline in world.pipelines())]
    world.machines[random.Random(world.seed).choice(needed)].kill()
    began = time.monotonic()
    await world.until(world.pipelines, what="the gap is open")
    return round(time.monotonic() - began)
