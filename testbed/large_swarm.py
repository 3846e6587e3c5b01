"""A large swarm whose members exist only as signed records, which three real seeds list on loopback."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, cast

import grpc.aio

from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.membership.ids import handle_of
from dsd_core.membership.record import Capacity, Holding, MachineInfo, PeerRecord, PlacementInfo, Role, SignedRecord, State
from dsd_core.membership.traffic import MAX_DISTANT_PEERS, Traffic
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.signed_record import sign
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.records import MAX_ROUND_TRIPS
from dsd_core.wire.v1 import peer_pb2, peer_pb2_grpc
from dsd_engine.model.shape import ModelShape
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.list_version import ListVersion
from dsd_node.membership.peer_service import PeerService
from testbed.placement.clubs import KV_MB, SIZE

MODEL = "bartowski/Llama-3.3-70B-Instruct-GGUF:Q4_K_M"
HOLDING = Holding(MODEL, "ab" * 32, "float32", range(0), 40, 8192, 128_256, 131_072, "cd" * 32)
CUTS = (0, 10, 20, 30, 40), (0, 8, 19, 31, 40), (0, 12, 21, 29, 40)
LATE_ANSWER_SECONDS = 0.5
"""The first step asks every seed but awaits one. The others may still be answering, which must not count for the next."""
SEEDS = 3


@dataclass
class Members:
    """Stands in for a gossiper that knows `records`."""

    records: list[SignedRecord]
    suspected: list[SignedRecord] = field(default_factory=list)
    last_records: list[Any] = field(default_factory=list)
    access: AccessControl = field(default_factory=lambda: Secure.from_data_dir(None).access)
    list_version: ListVersion = field(default_factory=ListVersion)
    sent_bytes: int = 0


class _CountingService(PeerService):
    def __init__(self, members: Members) -> None:
        super().__init__(cast(Gossiper, members))
        self._members = members

    async def ListPeers(self, request: peer_pb2.ListPeersRequest, context: Any) -> peer_pb2.ListPeersResponse:
        response = await super().ListPeers(request, context)
        self._members.sent_bytes += response.ByteSize()
        return response


async def fetches(members: Members, seeds: Seeds) -> dict[str, tuple[int, int]]:
    """Return the bytes that the seeds send for each of a client's steps, and the records that it then knows."""
    swarm, found = Swarm(seeds, Secure.from_data_dir(None)), {}
    unsampled = Swarm(replace(seeds, peers=seeds.peers[:1]), Secure.from_data_dir(None))

    def note(what: str, records: Sequence[PeerRecord]) -> None:
        found[what], members.sent_bytes = (members.sent_bytes, len(records)), 0

    try:
        await swarm.roster.served_models()
        await asyncio.sleep(LATE_ANSWER_SECONDS)
        note("finding the model, once", ())
        note("each request", (await swarm.roster.listing_of(cast(ModelShape, HOLDING))).records)
        note("the whole list, from one peer", (await unsampled.roster.list_nodes()).alive)
    finally:
        await swarm.close()
        await unsampled.close()
    return found


@asynccontextmanager
async def large_swarm(count: int) -> AsyncIterator[tuple[Members, Seeds]]:
    """Yield `count` members, and the seeds that list them. The members' addresses are those of the seeds, on loopback."""
    members, seeds = Members([]), []
    async with AsyncExitStack() as cleanup:
        for _ in range(SEEDS):
            transport, server = Secure.from_data_dir(None), grpc.aio.server(options=SERVER_OPTIONS)
            peer_pb2_grpc.add_PeerServiceServicer_to_server(_CountingService(members), server)
            seeds.append((Address("127.0.0.1", transport.listen(server, Address("127.0.0.1", 0))), transport.peer_id))
            await server.start()
            cleanup.push_async_callback(server.stop, None)
        members.records += signed_records(count, seeds[0][0])
        yield members, Seeds(tuple(seeds))


def signed_records(count: int, address: Address) -> list[SignedRecord]:
    draw, identities = random.Random(0), [Identity.ephemeral() for _ in range(count)]
    handles, count = [handle_of(each.peer_id) for each in identities], len(SIZE.layers)

    def estimate(span: range) -> SpanEstimate | None:
        spare_tokens = (24_000 - SIZE.span_bytes(span)) / KV_MB / len(span)
        return SpanEstimate(len(span), min(131_072, 4096 + int(spare_tokens)), False) if spare_tokens >= 0 else None

    reach = bytes(sum(bool(estimate(range(start, last + 1))) for last in range(start, count)) for start in range(count))
    placement = PlacementInfo(0.002, 0.001, reach, profile=profile_of(estimate, reach))
    machine = MachineInfo("a-volunteers-desktop", "RTX 3090", 24 * 2**30, layout="10 layers and their KV cache on RTX 3090")
    records = []
    for number, identity in enumerate(identities):
        cuts, near = CUTS[number // 4 % len(CUTS)], draw.sample(handles, MAX_ROUND_TRIPS)
        traffic = Traffic(dict.fromkeys(sorted(near[:MAX_DISTANT_PEERS]), 0.002), 0.002)
        record = PeerRecord(
            *(identity.peer_id, b"", 1, 3600, PROTOCOL_VERSION, (address,), Role.TARGET, State.SERVING),
            replace(HOLDING, span=range(cuts[number % 4], cuts[number % 4 + 1])),
            Capacity(32_768, 32_768, 0.02, 0.001),
            round_trips=dict.fromkeys(near, 0.04),
            machine=machine,
            placement=replace(placement, layer_seconds=draw.uniform(0.001, 0.004), traffic=traffic),
        )
        records.append(sign(identity, record))
    return records
