"""The CPU time of one whole node without requests, among members that exist only as records."""

import asyncio
import random
import time
from dataclasses import replace
from unittest.mock import patch

from benchmarks.public_swarm.volunteers import LAYERS, MODEL, Machine, draw_machine, memory_plan, record_of
from dsd_core.membership.events import ExchangeSucceeded, ForwardedRecord, Gossip
from dsd_core.membership.record import PeerRecord
from dsd_core.network.access.signed_record import sign
from dsd_core.wire.records import signed_from_wire, signed_to_wire
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.gossip_calls import GossipCalls
from testbed.simulation.machine import Computer
from testbed.simulation.world import World, simulate

SECONDS, CUT_LAYERS = 20, 5
"""The measured virtual time, and the multiple of layers at which the members' spans end."""


def idle_core_share(size: int, seed: int) -> float:
    """Return the share of a core that the node uses while one member's record changes per second.

    The simulation's own memos are off. gRPC, TLS and the check of signatures are left out.
    """
    with patch("testbed.simulation.patches.memoise"):
        return float(simulate(lambda world: _measure(world, _members(size, seed)), seed))


async def _measure(world: World, members: dict[Machine, PeerRecord]) -> float:
    gossipers: list[Gossiper] = []
    real_run = Gossiper.run

    async def run(gossiper: Gossiper) -> None:
        gossipers.append(gossiper)
        await real_run(gossiper)

    async def no_news(*_: object) -> Gossip:
        return Gossip()

    def tell(*records: ForwardedRecord) -> None:
        gossipers[0]._handle(ExchangeSucceeded(records[0].signed.record.peer, Gossip(records=records)))

    world.patches.setattr(Gossiper, "run", run)
    world.patches.setattr(GossipCalls, "exchange", no_news)
    node = world.add("node", Computer(12 << 30, 0.002, gpu="RTX 4070"))
    node.start(MODEL, private=False)
    await world.until(lambda: node.served)
    tell(*(_as_received(member, record, 1) for member, record in members.items()))
    changing = random.choices(list(members), k=SECONDS)
    news = [_as_received(member, members[member], 2 + second) for second, member in enumerate(changing)]
    await asyncio.sleep(2)
    began = time.process_time()
    for record in news:
        tell(record)
        await asyncio.sleep(1)
    world.require(len(gossipers[0].records) == len(members) + 1, "the node does not know all members")
    return (time.process_time() - began) / SECONDS


def _members(size: int, seed: int) -> dict[Machine, PeerRecord]:
    """Return volunteers that form one pipeline after another."""
    members, start = [draw_machine(seed, number) for number in range(size)], 0
    for member in members:
        reach = memory_plan(member.gib)[1][start]
        member.span = range(start, start + (reach // CUT_LAYERS * CUT_LAYERS or reach))
        start = member.span.stop % LAYERS
    return {member: record_of(member, members) for member in members}


def _as_received(member: Machine, record: PeerRecord, sequence: int) -> ForwardedRecord:
    """Return a new record of a member. As on real machines, no two members have the same free memory."""
    profile = memory_plan(member.gib)[2]
    last = tuple(replace(point, context=point.context + member.number) for point in profile.last)
    record = replace(
        record,
        sequence=sequence,
        holding=replace(record.holding, manifest_hash=MODEL.weights_id, fingerprint=MODEL.weights_id),
        round_trips={handle: seconds + sequence * 1e-4 for handle, seconds in record.round_trips.items()},
        machine=replace(record.machine, served_requests=sequence),
        placement=replace(record.placement, profile=replace(profile, last=last)),
    )
    return ForwardedRecord(signed_from_wire(signed_to_wire(sign(member.identity, record), 0.0)), 0.0)
