"""First contact with a seed peer: which of its addresses works, and whether a host is a member of a join code's swarm."""

import asyncio
from collections.abc import Iterable

from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import CREDENTIAL_KEY
from dsd_core.network.access.swarm_secret import PROOF_KEY, is_member
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.links.paths import Paths, race
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import addresses_by_peer
from dsd_core.network.status import errors_of, unreachable
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.network.transport import Transport
from dsd_core.wire.v1 import peer_pb2

CALL_SECONDS = 5.0


async def meet(transport: Transport, address: Address, code: JoinCode | None) -> PeerId:
    """Return the peer id at a bare address. Raises DsdError if the peer is unreachable or untrusted.

    With a join code the host must prove that it has the code too, or an invitation to serve.
    Without one, its key is trusted on first use.
    """
    if code is None:
        return await transport.meet(address)
    peer = await peer_id_at(address)
    stranger = Refused(f"the node at {address} does not prove that it has this join code", "check the code and the address")
    try:
        async with transport.channel(address, peer) as channel:
            with errors_of(f"the node at {address}"):
                call = peer_stub(channel).DialBack(peer_pb2.DialBackRequest(), timeout=CALL_SECONDS)  # Nothing is dialled.
                await call
                shown = dict(await call.trailing_metadata())
    except DsdError as error:
        raise stranger if error.code == Code.PRIVATE_SWARM else unreachable(error) from None
    if not (is_member(code.secret, peer, shown.get(PROOF_KEY)) or transport.access.may_serve(peer, shown.get(CREDENTIAL_KEY))):
        raise stranger
    return peer


async def working_address(transport: Transport, addresses: Paths, peer: PeerId) -> Address | None:
    """Return an address at which `peer` answers, preferably the first, or None."""
    winner = await race(lambda address: transport.channel(address, peer), addresses[:1], addresses[1:])
    if winner is None:
        return None
    await winner[1].close()
    return winner[0]


async def one_address_each(
    transport: Transport, seeds: Iterable[tuple[Address, PeerId | None]]
) -> list[tuple[Address, PeerId | None]]:
    """Return each seed peer once: at an address that works, or else at its first."""

    async def choose(addresses: Paths, peer: PeerId | None) -> tuple[Address, PeerId | None]:
        working = await working_address(transport, addresses, peer) if peer and len(addresses) > 1 else None
        return working or addresses[0], peer

    return await asyncio.gather(*(choose(*seed) for seed in addresses_by_peer(seeds)))
