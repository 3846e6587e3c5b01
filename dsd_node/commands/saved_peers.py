"""The calls that a founder's commands make to the saved peers of its node."""

import asyncio
from contextlib import suppress

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.access.exchange import exchange_revocations
from dsd_core.network.joining.first_contact import one_address_each
from dsd_core.network.joining.seed_records import seed_records
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure


async def exchange_with_seeds(transport: Secure, seeds: Seeds) -> bool:
    """Exchange the revocations with the seeds, and return whether a node now has the founder's latest."""

    async def exchange(address: Address, peer: PeerId) -> int | None:
        with suppress(DsdError):
            async with transport.channel(address, peer) as channel:
                return await exchange_revocations(channel, transport.access)
        return None

    sequences = await asyncio.gather(*(exchange(*seed) for seed in await reachable_seeds(transport, seeds)))
    return transport.access.revocations.sequence in sequences


async def listed_by_seeds(transport: Secure, seeds: Seeds) -> list[PeerRecord]:
    """Return the admitted nodes that the seeds list. The records' signatures are not checked."""

    async def listed_at(address: Address, peer: PeerId) -> list[PeerRecord]:
        with suppress(DsdError):
            async with transport.channel(address, peer) as channel:
                return await seed_records(channel, address, seeds.swarm or b"")
        return []

    lists = await asyncio.gather(*(listed_at(*seed) for seed in await reachable_seeds(transport, seeds)))
    records = {record.peer: record for listed in lists for record in listed}
    return [record for record in records.values() if transport.access.admits_node(record)]


async def reachable_seeds(transport: Secure, seeds: Seeds) -> list[tuple[Address, PeerId]]:
    return [(address, peer) for address, peer in await one_address_each(transport, seeds.peers) if peer]


def describe_outcome(revoked: str, *, is_told: bool) -> str:
    if is_told:
        return f"revoked: {revoked}; the swarm has been told, and enforces that within a minute"
    return f"revoked: {revoked}; no machine of the swarm answers, so it learns that when this node runs again"
