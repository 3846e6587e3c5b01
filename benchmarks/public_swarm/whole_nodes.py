"""The volunteers of `volunteers.py` as whole nodes on the virtual clock, which measure, gossip, list and compute by themselves.

The virtual network has no NAT and no detours, and the model is so narrow that its rows and LM head take no time. The simplified
swarm that it is compared with gets the same conditions.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mean

from benchmarks.public_swarm.volunteers import LAYERS, ROW_SHARE, Machine, round_seconds
from dsd_core.membership.record import Reachability
from dsd_core.planning.partition.members import Speed
from testbed.simulation.machine import Computer
from testbed.simulation.model import SMALL
from testbed.simulation.world import World

NARROW = replace(SMALL, num_layers=LAYERS, layer_bytes=1 << 20, end_bytes=1024)
UPLINK_BYTES_PER_SECOND = 1e5
"""A faster uplink would make the nodes' probes of their bandwidth costly to simulate."""
NEW_TOKENS = 8


@dataclass(frozen=True, slots=True)
class LiveRounds:
    """Means over the clients, in seconds."""

    chosen: float
    """The round of the route that a client's first request took, priced like all others."""
    timed: float
    priced: float
    """The time from one token to the next on that route without drafts: on the virtual clock, and by the formula."""


def simplified(machine: Machine) -> Machine:
    """Return the machine as far as the simulation can imitate it."""
    return replace(
        machine,
        uplink_mbits=math.inf,
        reachability=Reachability.DIRECT,
        relays=[],
        detour=0.0,
        speed=Speed(machine.speed.layer_seconds),
    )


async def run_whole_nodes(nodes: Sequence[Machine], clients: Sequence[Machine], world: World) -> LiveRounds:
    by_name = {f"node{node.number}": node for node in nodes}
    for name, node in by_name.items():
        world.add(name, _computer(node)).start(NARROW, layers=f"{node.span.start}:{node.span.stop}", private=False)
    await world.until(lambda: all(machine.served for machine in world.machines.values()))
    await asyncio.sleep(len(nodes))  # Gossip measures one member per second, and publishes the results as often.
    found = []
    for number, client in enumerate(clients):
        host = world.add(f"client{number}", _computer(client))
        async with world.client(on=host, join=[str(world.machines["node0"].address)], audit=None) as session:
            result = await session.generate(list(b"hello"), max_new_tokens=NEW_TOKENS)
        stats = result.stats
        route = [by_name[machine.name] for machine in world.machines_at(str(each["address"]) for each in stats.seen_by)]
        timed = (stats.seconds - stats.seconds_to_first_token) / (NEW_TOKENS - 1)
        found.append((round_seconds(client, route), timed, round_seconds(client, route, rows=1)))
    return LiveRounds(*map(mean, zip(*found, strict=True)))


def _computer(machine: Machine) -> Computer:
    return Computer(
        layer_seconds=machine.speed.layer_seconds,
        row_share=ROW_SHARE,
        place=machine.place / 2,  # The simulation's distances are one-way delays.
        link_seconds=machine.access_seconds,
        uplink_bytes_per_second=UPLINK_BYTES_PER_SECOND,
    )
