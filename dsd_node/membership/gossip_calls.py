"""The RPCs of the gossip protocol: their channels, the choice of a path to each peer, and the measured round trips."""

import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress

from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, PeerLost, Refused, TimedOut
from dsd_core.membership.events import (
    Gossip,
)
from dsd_core.membership.ids import Handle, PeerId, handle_of, public_bytes_of
from dsd_core.membership.membership import Membership
from dsd_core.membership.record import PeerRecord
from dsd_core.membership.table import MAX_MEMBERS
from dsd_core.network.access.control import AWAITS_MEMBERS
from dsd_core.network.access.exchange import exchange_revocations
from dsd_core.network.links.paths import Paths, RelayAddress, paths_of
from dsd_core.network.rpc.shared_channels import SharedChannel, SharedChannels
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.planning.routes.round_trips import RoundTrips
from dsd_core.system.event_loop import loop_time
from dsd_core.wire.gossip import request_to_wire, response_from_wire
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.own_links import OwnLinks

log = logging.getLogger(__name__)

CALL_ROUNDS = 3.0
"""The timeout of a gossip RPC, in gossip rounds."""
MIN_CALL_SECONDS = 2.0
"""The least timeout. A calm node first has to connect, and shorter rounds do not shorten a handshake."""
QUIET_REFUSALS = 3
"""The refusals of a restored founder that are not logged. It admits a member as soon as that has sent its revocations."""


class ReachedAddresses:
    """Keeps each peer's last working address until the peer moves. Its record may lack the only one that works from here."""

    def __init__(self) -> None:
        self._reached: dict[PeerId, tuple[Address, Paths]] = {}
        """The address that worked, and those that the peer advertised at the time."""

    def add(self, peer: PeerId, address: Address, advertised: Paths) -> None:
        """Record a successful call. A relay's address belongs to the relay, and a loopback one is useless to other peers."""
        if isinstance(address, RelayAddress) or address.is_loopback:
            return
        self._reached.pop(peer, None)
        self._reached[peer] = address, advertised
        if len(self._reached) > MAX_MEMBERS:
            del self._reached[next(iter(self._reached))]

    def of(self, peer: PeerId, advertised: Paths) -> Paths:
        """Return the `advertised` addresses of a peer, followed by the one that has reached it."""
        address, before = self._reached.get(peer, (None, ()))
        has_moved = bool(before and advertised) and set(before).isdisjoint(advertised)
        return advertised if address is None or address in advertised or has_moved else (*advertised, address)


class GossipCalls:
    def __init__(
        self,
        transport: Secure,
        membership: Membership,
        links: OwnLinks,
        start: Callable[[Coroutine[object, object, None]], None],
        on_revocations: Callable[[], None],
    ) -> None:
        """`start` runs a background task. `on_revocations` is called after each exchange of revocations."""
        self._transport = transport
        self._access = transport.access
        self._membership = membership
        self._links = links
        self._start = start
        self._on_revocations = on_revocations
        self._channels = SharedChannels(transport.for_gossip(), punches=False)
        self._to_successor = SharedChannels(transport.for_successor(), punches=False)
        self._founders_refusals = 0
        self.seconds = max(CALL_ROUNDS * membership.config.round_seconds, MIN_CALL_SECONDS)
        """The timeout of a call."""
        self.round_trips = RoundTrips[Handle]()
        self.reached = ReachedAddresses()
        self.on_exchanged: Callable[[int], None] = lambda nbytes: None
        """Gets the bytes of each exchange that this node has started. Its server counts the others."""

    def reaches(self, peer: PeerId) -> bool:
        return self._pool(peer).reaches(peer)

    def advertised(self, peer: PeerId) -> tuple[Address, ...]:
        member = self._membership.table.get(handle_of(peer))
        return member.record.addresses if member else ()

    def _relays_of(self, handle: Handle) -> tuple[Address, ...]:
        member = self._membership.table.get(handle)
        return member.record.relays if member else ()

    def _pool(self, peer: PeerId) -> SharedChannels:
        successor = self._membership.successor
        return self._to_successor if successor and successor.peer == peer else self._channels

    async def channel(self, peer: PeerId, addresses: tuple[Address, ...], seconds: float) -> SharedChannel:
        paths = paths_of((*addresses, *self.reached.of(peer, self.advertised(peer))), self._relays_of(handle_of(peer)))
        return await self._pool(peer).shortest(paths, peer, seconds)

    async def exchange(self, peer: PeerId, addresses: tuple[Address, ...], gossip: Gossip) -> Gossip:
        """Exchange gossip over the shortest path, and measure its round-trip time. Raises DsdError."""
        deadline = loop_time() + self.seconds
        shared = await self.channel(peer, addresses, self.seconds)
        if self._access.roll_call.is_waiting:
            await self._exchange_revocations(shared, peer)
        if self._access.roll_call.is_waiting:  # The answer's records might be those of revoked nodes.
            raise Refused(AWAITS_MEMBERS)
        if shared.address not in await self._transport.links.preferred(peer):
            return await self._call_on(shared, peer, gossip, self.seconds)
        # A pulled cable must not make its peer a suspect, and a second attempt must not delay the suspicion of a dead peer.
        try:
            return await self._call_on(shared, peer, gossip, self.seconds / 2)
        except (PeerLost, TimedOut):
            self._transport.links.doubt(peer, shared.address)
            await self._pool(peer).hang_up(peer, (shared.address,))
        shared = await self.channel(peer, addresses, max(0.0, deadline - loop_time()))
        return await self._call_on(shared, peer, gossip, max(0.0, deadline - loop_time()))

    async def _call_on(self, shared: SharedChannel, peer: PeerId, gossip: Gossip, seconds: float) -> Gossip:
        request = request_to_wire(gossip)
        try:
            with shared as channel, errors_of(f"the peer at {shared.address}"):
                asked_at = loop_time()
                answer = await peer_stub(channel).Exchange(request, timeout=seconds)
        except Refused as refusal:
            if self._access.anchor and not refusal.is_impostor:  # This node may be the revoked one.
                self._start(self._exchange_revocations(shared))
            if refusal.code == Code.RESTORED_FOUNDER:
                self._founders_refusals += 1
                log.log(logging.WARNING if self._founders_refusals == QUIET_REFUSALS + 1 else logging.DEBUG, AWAITS_MEMBERS)
            raise
        self.round_trips.add(handle_of(peer), loop_time() - asked_at)
        self.on_exchanged(request.ByteSize() + answer.ByteSize())
        self._access.hear_of_host(peer, answer.host)
        is_comparable = self._access.anchor is not None and answer.HasField("revocations_sequence")
        if is_comparable and answer.revocations_sequence != self._access.revocations.sequence:
            self._start(self._exchange_revocations(shared))
        self._links.note_call(handle_of(peer), shared.address)
        # A cable's address belongs into join tokens and dial-backs only if there is no other way.
        links = self._transport.links.shared(peer)
        if shared.address not in links or links.keys().isdisjoint(self.advertised(peer)):
            self.reached.add(peer, shared.address, self.advertised(peer))
        return response_from_wire(answer)

    async def _exchange_revocations(self, shared: SharedChannel, peer: PeerId | None = None) -> None:
        with suppress(DsdError), shared as channel:  # A later round tries again.
            await exchange_revocations(channel, self._access, peer=peer)
            self._access.is_list_confirmed = True
        self._on_revocations()

    async def probe(self, helper: PeerId, peer: PeerId) -> bool:
        member = self._membership.table.get(handle_of(helper))
        if member is None:
            return False
        address, request = member.record.addresses[0], peer_pb2.ProbeRequest(peer=public_bytes_of(peer))
        try:
            shared = await self.channel(helper, member.record.addresses, self.seconds)
            with shared as channel, errors_of(f"the peer at {address}"):
                return (await peer_stub(channel).Probe(request, timeout=2 * self.seconds)).alive
        except DsdError:
            return False

    async def tell_expelled(self, record: PeerRecord) -> None:
        """Send the revocations to a former member. While it is calm, it makes no call whose refusal would tell it."""
        channels = SharedChannels(self._transport.for_gossip(), punches=False)
        paths = paths_of(self.reached.of(record.peer, record.addresses), record.relays)
        try:
            with suppress(DsdError):
                await self._exchange_revocations(await channels.shortest(paths, record.peer, self.seconds))
        finally:
            await channels.close()

    async def disconnect(self, peer: PeerId) -> None:
        self.round_trips.forget(handle_of(peer))
        self._links.forget(handle_of(peer))
        await self._channels.hang_up(peer)
        await self._to_successor.hang_up(peer)

    async def disconnect_idle(self, but: PeerId | None) -> None:
        """Close the connections to former successors, and in a calm swarm all others too."""
        await self._to_successor.disconnect_idle(self.seconds, but=but)
        if self._membership.is_calm:
            await self._channels.disconnect_idle(self.seconds)

    async def close(self) -> None:
        await self._channels.close()
        await self._to_successor.close()
