"""Simulate friends in 3 to 5 homes with unequal uplinks and distances, planned with and without the figures of their links.

    python -m benchmarks distant_homes [--swarms N] [--seed S] [--waver-rounds R]

Each home has one GPU, and the model needs all or all but one of them. Uplinks carry 5 to 300 Mbit/s, and a row has the 5.4 kB
of a 70B model. Homes are up to 55 ms apart one way. They join up to a minute apart, and the user sits at the first. Once a
swarm has settled, its uplinks waver every minute by a factor of up to 1.4, and the moves that follow are counted. The nodes are
real, and their machines and the clock are simulated.
"""

import argparse
import asyncio
import math
import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from rich.console import Console
from rich.table import Table

from benchmarks.placement.virtual_swarm import VirtualSwarm
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import Speed
from dsd_node.placement.layer_choice import LayerChoice
from testbed.placement.best_split import ROW_BYTES, Host, best_seconds
from testbed.simulation.world import World, simulate

LAYER_MB, LAYER_SECONDS = 2000, 0.0028
SIZE = ModelSize((LAYER_MB,) * 20)
"""Each of these layers stands for four of a 70B model."""
MAX_WAVER, WAVER_SECONDS = 1.4, 60


@dataclass(frozen=True, slots=True)
class Outcome:
    ratio: float
    """The settled time per token over that of the best split."""
    is_slowest_uplink_idle: bool
    """The machine with the slowest uplink sends no hidden states: it is the last stage, or a spare."""
    is_user_at_an_end: bool
    later_moves: int


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--swarms", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0, help="of the first swarm")
    parser.add_argument("--waver-rounds", type=int, default=900, help="how long to count moves after settling")
    given = parser.parse_args(arguments)
    columns = "median ratio", "mean", "worst", "slowest uplink sends nothing", "user first or last", "later moves"
    table = Table("links", *columns, title="Time per token against the best split (simulated)")
    for name, knows_links in (("ignored", False), ("known", True)):
        seeds, waver_rounds = range(given.seed, given.seed + given.swarms), given.waver_rounds * knows_links
        scenario = partial(run_friends, waver_rounds=waver_rounds, knows_links=knows_links)
        rows = [await asyncio.to_thread(simulate, scenario, seed) for seed in seeds]
        ratios = [row.ratio for row in rows]
        figures = (f"{summary(ratios):.3f}" for summary in (statistics.median, statistics.mean, max))
        counts = sum(row.is_slowest_uplink_idle for row in rows), sum(row.is_user_at_an_end for row in rows)
        moves = str(sum(row.later_moves for row in rows)) if knows_links else ""
        table.add_row(name, *figures, *(f"{count} of {len(rows)}" for count in counts), moves)
    Console(width=128).print(table)


async def run_friends(world: World, waver_rounds: int, *, knows_links: bool) -> Outcome:
    if not knows_links:
        world.patches.function(LayerChoice, "report", lambda choice, traffic: None)
    draw, swarm = random.Random(world.seed), VirtualSwarm(world, SIZE)
    hosts = random_friends(draw)
    for host in hosts:
        await asyncio.sleep(draw.choice((1, 5, 20, 60)))
        swarm.join(host)
    await swarm.settle()
    order, ratio, moves = list(swarm.fastest), swarm.token_seconds / best_seconds(SIZE, hosts), sum(swarm.moves)
    for _ in range(waver_rounds // WAVER_SECONDS):
        for host, machine in zip(hosts, world.machines.values(), strict=True):
            rate = ROW_BYTES / host.row_seconds * MAX_WAVER ** draw.uniform(-1, 1)
            machine.computer = replace(machine.computer, uplink_bytes_per_second=rate)
        await asyncio.sleep(WAVER_SECONDS)
    slowest = max(hosts, key=lambda each: each.row_seconds).name
    return Outcome(ratio, slowest not in order[:-1], hosts[0].name in (order[0], order[-1]), sum(swarm.moves) - moves)


def random_friends(draw: random.Random) -> list[Host]:
    count = draw.randint(3, 5)
    memory = math.ceil(len(SIZE.layers) / (count - draw.randint(0, 1))) + 1
    return [
        Host(
            name=f"{draw.getrandbits(32):08x}",
            memory=memory * LAYER_MB,
            speed=Speed(LAYER_SECONDS * 2 ** draw.uniform(-0.5, 0.5)),
            link_seconds=0.01,
            gpu=f"GPU {number}",
            place=complex(draw.uniform(0, 0.032), draw.uniform(0, 0.032)),
            row_seconds=8 * ROW_BYTES / (5e6 * 60 ** draw.random()),
            has_user=number == 0,
        )
        for number in range(count)
    ]
