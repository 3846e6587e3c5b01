"""Simulate a public swarm that serves a 70B model on three continents: its relays, its clients' routes, and a node's CPU time.

    python -m benchmarks public_swarm [--sizes N,...] [--seeds N,...]

Relays, first spans, samples and routes are chosen by DSD's own code. The rest is simplified: nodes keep their first spans and
never leave, all know the same records, links and speeds have no noise, NAT is a formula, and each client is alone. A round is
priced as routing prices it, but by the true links: the delays, a frame of 4 tokens in each stage, and 12 rows on each hop.
The best route is the best through the same spans. One run of whole nodes on the virtual clock checks these simplifications.

Cards have 8 to 24 GB, and a tenth of the machines have none. Round trips take 10 to 40 ms within a continent, and about 90 to
250 ms between two. Uplinks carry 10 to 300 Mbit/s, and 70 % of the nodes need relays.
"""

import argparse
import asyncio
import logging
import random
from collections.abc import Sequence
from functools import partial
from statistics import mean

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import list_of, positive
from benchmarks.public_swarm.growth import far_share, join_relays, place
from benchmarks.public_swarm.idle_cpu import idle_core_share
from benchmarks.public_swarm.routes import Routing
from benchmarks.public_swarm.volunteers import LAYERS, Machine, draw_clients
from benchmarks.public_swarm.whole_nodes import run_whole_nodes, simplified
from dsd_core.planning.partition.flow import Connections
from testbed.simulation.world import simulate

WHOLE_CLIENTS = 10
"""The clients of the whole nodes, where each costs a hundred times as much as in the simplified swarm."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=list_of(positive), default=[300], help="the numbers of nodes")
    parser.add_argument("--seeds", type=list_of(int), default=[0, 1, 2])
    parser.add_argument("--clients", type=positive, default=40)
    parser.add_argument("--idle-among", type=int, default=500, help="the members around the idle node; 0 skips it")
    parser.add_argument("--whole-nodes", type=int, default=30, help="the size of the check; 0 skips it")
    return parser


async def main(arguments: Sequence[str] | None = None) -> None:
    given, console = _parser().parse_args(arguments), Console(width=128)
    logging.getLogger("dsd_node").setLevel(logging.ERROR)
    if given.idle_among > 0:
        shares = [await asyncio.to_thread(idle_core_share, given.idle_among, seed) for seed in given.seeds]
        console.print(f"An idle node among {given.idle_among} uses {100 * mean(shares):.1f} % of a core.")
    if given.whole_nodes > 0:
        console.print(await _check(given.whole_nodes, given.seeds[0]))

    columns = "best route, ms", "chosen / best", "without nearby", "sample", "only far relays, %", "without pings, %"
    table, ratios = Table("nodes, seed", *columns, title="A round, and the relays (simulated)"), []
    for size in given.sizes:
        for seed in given.seeds:
            nodes = await _grow(size, seed)
            rounds = Routing(nodes).rounds(draw_clients(seed, given.clients))
            far = far_share(nodes), far_share(await join_relays(seed, size, pings=False))
            ratios.append(rounds.chosen / rounds.best)
            figures = f"{1000 * rounds.best:.0f}", f"{ratios[-1]:.2f}", f"{rounds.without_nearby / rounds.best:.2f}"
            table.add_row(f"{size}, {seed}", *figures, f"{rounds.records:.0f}", *(f"{100 * share:.0f}" for share in far))
    console.print(table)
    console.print(f"The mean ratio of a round to the best route's: {mean(ratios):.3f}")


async def _grow(size: int, seed: int) -> list[Machine]:
    random.seed(seed)
    nodes = await join_relays(seed, size)
    place(nodes)
    if not Connections(LAYERS, (node.span for node in nodes)).has_pipeline:
        raise SystemExit(f"the first spans of {size} volunteers form no pipeline with seed {seed}; choose a larger size")
    return nodes


async def _check(size: int, seed: int) -> Table:
    nodes = [simplified(node) for node in await _grow(size, seed)]
    clients = [simplified(client) for client in draw_clients(seed, WHOLE_CLIENTS)]
    rounds = Routing(nodes).rounds(clients)
    live = await asyncio.to_thread(simulate, partial(run_whole_nodes, nodes, clients), seed)
    table = Table("", "simplified", "whole nodes", title=f"{size} nodes without NAT (simulated)")
    table.add_row("chosen / best", f"{rounds.chosen / rounds.best:.2f}", f"{live.chosen / rounds.best:.2f}")
    table.add_row("a token without drafts, ms", f"{1000 * live.priced:.0f}", f"{1000 * live.timed:.0f}")
    return table
