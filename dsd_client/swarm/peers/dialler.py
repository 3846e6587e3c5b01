"""Connects to peers, and tracks which peer responded at each address and its round-trip time."""

import asyncio
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import grpc.aio

from dsd_client.swarm.peers.contact import Contact
from dsd_core.address import Address
from dsd_core.errors import DsdError, PeerLost
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Reachability
from dsd_core.network.joining.first_contact import meet
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.links.paths import advertised_paths
from dsd_core.network.rpc.shared_channels import SharedChannel, SharedChannels
from dsd_core.network.status import unreachable
from dsd_core.network.transport import Transport
from dsd_core.planning.routes.round_trips import RoundTrips

MAX_ANSWERED = 4096
"""The maximum number of verified contacts to remember, since a peer may have any number of addresses."""


class Dialler:
    """Dials peers and records where they responded. A peer's id is checked whenever it is known, to prevent impersonation."""

    def __init__(self, transport: Transport, channels: SharedChannels, code: JoinCode | None = None) -> None:
        """Create a dialler. With a join `code`, a peer at a bare address must prove that it has the code too."""
        self._code = code
        self._transport = transport
        self._channels = channels
        self.answered: dict[Contact, None] = {}
        """The contacts that responded and have not been unreachable since, ordered from least to most recent."""
        self._round_trips = RoundTrips[Contact]()
        self._records: dict[PeerId, PeerRecord] = {}
        self.relay_failed_at = -math.inf
        """When a peer that depends on relays was last unreachable. It may be about to register with another relay."""

    def learn(self, records: Iterable[PeerRecord]) -> None:
        """Remember the other addresses and the relays of these peers."""
        for record in records:
            self._transport.links.learn(record)
            self._records.pop(record.peer, None)
            self._records[record.peer] = record
            if len(self._records) > MAX_ANSWERED:
                del self._records[next(iter(self._records))]

    @property
    def records(self) -> Iterable[PeerRecord]:
        return self._records.values()

    def record_of(self, peer: PeerId | None) -> PeerRecord | None:
        """Return the record that was last listed for a peer, even if it is suspected or no longer listed."""
        return self._records.get(peer) if peer else None

    def needs_relay(self, peer: PeerId | None) -> bool:
        record = self.record_of(peer)
        return record is not None and record.reachability in (Reachability.RELAYED, Reachability.UNREACHABLE)

    @property
    def holders(self) -> Mapping[Address, PeerId]:
        """The peer that most recently responded at each address."""
        return {contact.address: contact.peer for contact in self.answered if contact.peer}

    def known(self, contacts: Iterable[Contact]) -> list[Contact]:
        """Deduplicate contacts, and fill in the peer id last seen at each bare address.

        A peer that has responded is not tried at addresses that it does not advertise, unless it responded there: they may be
        stale. Verified contacts come first, because there may be more advertised contacts than channels.
        """
        holders = self.holders
        reached = {contact.peer for contact in self.answered}
        useful = []
        for given in contacts:
            contact = Contact(given.address, given.peer or holders.get(given.address))
            record = self.record_of(contact.peer)
            if record and contact.address in record.addresses:
                useful.append(Contact.of(record))  # It stands for all advertised paths.
            elif contact in self.answered or given.peer is None or contact.peer not in reached:
                useful.append(contact)
        return sorted(dict.fromkeys(useful), key=lambda contact: contact not in self.answered)

    async def dial(self, contact: Contact, *, is_exact: bool = False) -> tuple[PeerId, SharedChannel]:
        """Return the peer id and a channel for a contact. A bare address resolves to the peer seen there, or by a handshake.

        An address that the peer advertises stands for all its paths, unless it `is_exact`. Raises NoPeers if none connects.
        """
        peer = contact.peer or self.holders.get(contact.address) or await self._meet(contact.address)
        if is_exact:  # `shortest` would prefer a link on the LAN to any address that it is given.
            return peer, await self._channels.to(contact.address, peer)
        record = self.record_of(peer)
        paths = advertised_paths(record) if record and contact.address in record.addresses else (contact.address,)
        try:
            return peer, await self._channels.shortest(paths, peer)
        except PeerLost as error:
            self._mark_unreachable(Contact(contact.address, peer))
            raise unreachable(error) from None

    async def skip_backoff(self) -> None:
        """Make the next call to each unreachable peer try a new connection."""
        await self._channels.skip_backoff()

    async def _meet(self, address: Address) -> PeerId:
        peer = await meet(self._transport, address, self._code)
        self.mark_verified(Contact(address, peer))
        return peer

    @contextmanager
    def asking(self, contact: Contact, channel: SharedChannel) -> Iterator[grpc.aio.Channel]:
        """Yield the channel for an RPC, and mark the contact as verified if the RPC succeeds.

        A peer that refuses stays verified. An unreachable one does not, since another peer may have taken its address.
        """
        with channel as used:
            try:
                yield used
            except DsdError:
                if used.get_state() is not grpc.ChannelConnectivity.READY:
                    self._mark_unreachable(contact)
                raise
            self.mark_verified(contact)

    def _mark_unreachable(self, contact: Contact) -> None:
        record = self.record_of(contact.peer)
        for address in record.addresses if record and contact.address in record.addresses else (contact.address,):
            self.answered.pop(Contact(address, contact.peer), None)
        if self.needs_relay(contact.peer):
            self.relay_failed_at = asyncio.get_running_loop().time()

    def mark_verified(self, contact: Contact) -> None:
        self.answered.pop(contact, None)
        self.answered[contact] = None
        if len(self.answered) > MAX_ANSWERED:
            forgotten = next(iter(self.answered))
            del self.answered[forgotten]
            self._round_trips.forget(forgotten)

    # -- round-trip times ----------------------------------------------------------------------------------------------

    @property
    def round_trips(self) -> Mapping[Contact, float]:
        """The round-trip time of each contact, in seconds. It may differ between the addresses of one peer."""
        return self._round_trips.seconds()

    def measured(self, contact: Contact, seconds: float) -> float:
        """Record a round-trip sample for a contact, and return the updated estimate in seconds."""
        self._round_trips.add(contact, seconds)
        return self.round_trips[contact]

    def forget_round_trips(self, contact: Contact) -> None:
        self._round_trips.forget(contact)
