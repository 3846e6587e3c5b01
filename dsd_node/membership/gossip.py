"""The I/O shell of the gossip protocol: timers, randomness, RPCs and signatures for the pure `Membership` state machine."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, PeerLost, Refused, TimedOut
from dsd_core.membership.departures import MAX_DEPARTURES, Departure
from dsd_core.membership.events import (
    Action,
    DeparturesListed,
    Event,
    Exchange,
    ExchangeFailed,
    ExchangeSucceeded,
    Expelled,
    ForwardedRecord,
    Found,
    Gossip,
    GossipReceived,
    Introduced,
    KeyConflict,
    Lost,
    ProbeFinished,
    ProbeThrough,
    Publish,
    Published,
    Reply,
    RevocationsChanged,
    Sender,
    Tick,
)
from dsd_core.membership.ids import Handle, PeerId, handle_of, public_bytes_of
from dsd_core.membership.membership import Membership, MembershipConfig
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.record import Holding, MachineInfo, PeerRecord, SharingInfo, SignedRecord, State
from dsd_core.membership.releases import describe_member
from dsd_core.membership.renewals import is_worth_publishing
from dsd_core.network.access.control import AWAITS_MEMBERS
from dsd_core.network.access.exchange import exchange_revocations
from dsd_core.network.access.signed_record import require_signature, sign
from dsd_core.network.links.paths import paths_of
from dsd_core.network.rpc.shared_channels import SharedChannel, SharedChannels
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.planning.routes.round_trips import RoundTrips
from dsd_core.release import PROTOCOL_VERSION, RELEASE
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.gossip import request_to_wire, response_from_wire
from dsd_core.wire.records import MAX_ROUND_TRIPS, signed_from_wire
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.list_version import ListVersion
from dsd_node.membership.own_links import OwnLinks
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.reached_addresses import ReachedAddresses

log = logging.getLogger(__name__)

MAX_TASKS = 64
"""The maximum number of concurrent gossip calls. Only unresponsive peers fill it, and later rounds make up for skipped
calls."""
CALL_ROUNDS = 3.0
"""The timeout of a gossip RPC, in gossip rounds."""
MIN_CALL_SECONDS = 2.0
"""The least timeout. A calm node first has to connect, and shorter rounds do not shorten a handshake."""
REVIEW_ROUNDS = 4
"""The interval at which changed measurements are published. A larger swarm takes one round for each member."""
QUIET_REFUSALS = 3
"""The refusals of a restored founder that are not logged. It admits a member as soon as that has sent its revocations."""


class Gossiper:
    """Runs the gossip protocol for one node. Keep `run` going while the node is up, and pass incoming gossip to `answer`."""

    def __init__(self, transport: Secure, config: MembershipConfig) -> None:
        self._transport = transport
        self._config = config
        self._membership = Membership(transport.peer_id, random.SystemRandom().randrange, config)
        self._own_record: Callable[[], OwnRecord] | None = None
        self._endpoints: Endpoints | None = None
        self._machine = MachineInfo()
        self._order = b""
        self._switch: SwitchInfo | None = None
        self._sequence = 0
        self._channels = SharedChannels(transport.for_gossip(), punches=False)
        self._to_successor = SharedChannels(transport.for_successor(), punches=False)
        self._reviewed_at = 0.0
        self.list_version = ListVersion()
        self._round_trips = RoundTrips[Handle]()
        self._reached = ReachedAddresses()
        self.links = OwnLinks(transport.links)
        self.membership_proof = transport.membership_proof
        self.access = transport.access
        self.expelled: set[PeerId] = set()
        """The former members whose invitation or code has been revoked."""
        self._enforced_sequence = self.access.revocations.sequence
        self._tasks = TaskSet()
        self._is_closed = False
        self._founders_refusals = 0
        self.activations: Callable[[], str | None] = lambda: None
        """Returns the activation format that every record of this node names."""
        self.sharing: Callable[[Holding], SharingInfo] = lambda _: SharingInfo()
        """Returns what this node shares of a model. The record is published again within a round of a change."""
        self.on_key_conflict: Callable[[str, Address], None] = lambda message, _: log.error("%s", message)
        """Gets a message and the address whenever another node has published a record under this node's key."""
        self.on_exchanged: Callable[[int], None] = lambda nbytes: None
        """Gets the bytes of each exchange that this node has started. Its server counts the others."""
        self.has_met = asyncio.Event()
        """The event that is set after the first successful gossip exchange that this node started."""

    @property
    def records(self) -> list[SignedRecord]:
        """The records of all members that are believed to be alive, including this node."""
        return self._membership.records(_now())

    @property
    def suspected(self) -> list[SignedRecord]:
        """The records of members that are suspected to have failed, but may still refute it."""
        return self._membership.suspected(_now())

    @property
    def last_records(self) -> list[ForwardedRecord]:
        """The last record of each member that has left or is suspected, with the seconds since then. The latest is first."""
        return self._membership.departures.recent(_now())

    @property
    def departed(self) -> list[Departure]:
        """The members of `last_records`, with times on this machine's clock."""
        return [Departure(last.signed.record, time.time() - last.age_seconds) for last in self.last_records]

    @property
    def round_trips(self) -> Mapping[Handle, float]:
        """The round-trip time to each peer that this node has called, in seconds."""
        return self._round_trips.seconds()

    @property
    def has_arrivals(self) -> bool:
        """Whether a peer is starting that has no record yet."""
        return self._membership.has_arrivals(_now())

    @property
    def is_calm(self) -> bool:
        """Whether the swarm has lately had no request, no failure and no other news."""
        return self._membership.is_calm

    def addresses_of(self, record: PeerRecord) -> tuple[Address, ...]:
        """Return the addresses in a member's record, followed by the one that reaches it if the record lacks that."""
        return self._reached.of(record.peer, record.addresses)

    def announce(self, own_record: Callable[[], OwnRecord]) -> None:
        """Publish this node's record now unless it can wait, and call `own_record` again for each later record."""
        self._own_record = own_record
        own = self._membership.table.get(handle_of(self._transport.peer_id))
        if own and self.is_calm and not is_worth_publishing(own.record, self._record(own_record(), 0), is_calm=True):
            return
        self._publish(Publish(self._sequence, self._config.ttl_seconds(len(self._membership.table) + 1)))

    def advertise(self, endpoints: Endpoints) -> None:
        """Override the addresses and reachability of this node's record, and publish it again if there is one."""
        self._endpoints = endpoints
        self._republish()

    def describe(self, machine: MachineInfo) -> None:
        """Set the machine's description in this node's record, and publish the record again if that changes it."""
        if machine != self._machine:
            self._machine = machine
            self._republish()

    def pass_on(self, order: bytes) -> None:
        """Repeat the founder's signed order in this node's record."""
        if order != self._order:
            self._order = order
            self.access.has_been_member = True  # Only a member has an order, also a saved one.
            self._republish()

    def answer_order(self, switch: SwitchInfo) -> None:
        """Say in this node's record that it follows the founder's orders, and how far it is with the latest."""
        if switch != self._switch:
            self._switch = switch
            self._republish()

    async def leave(self) -> None:
        """Announce that this node is draining, so that peers need not wait for failure detection."""
        if self._own_record is not None:
            own = replace(self._own_record(), state=State.DRAINING)
            self.announce(lambda: own)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._config.round_seconds)

    def introduce(self, peer: PeerId, addresses: tuple[Address, ...]) -> None:
        """Add a peer at `addresses` as a candidate for gossip."""
        self._handle(Introduced(peer, addresses))

    async def run(self) -> None:
        """Run gossip rounds until cancelled, and then close all channels."""
        try:
            while True:
                self.expel_revoked()
                successor = self._membership.successor
                self._handle(Tick(is_connected=successor is not None and self._to_successor.reaches(successor.peer)))
                if await self.links.refresh() or self._is_outdated():
                    self._republish()
                await self._to_successor.disconnect_idle(self._call_seconds, but=successor.peer if successor else None)
                if self.is_calm:
                    await self._channels.disconnect_idle(self._call_seconds)
                await asyncio.sleep(self._config.round_seconds)
        finally:
            await self._close()

    async def answer(self, gossip: Gossip, sender: Sender | None = None) -> Gossip:
        """Merge a peer's gossip and return the reply. A bad signature raises ProtocolError, and nothing is merged."""
        *actions, reply = self._membership.step(GossipReceived(await self._verified(gossip), sender), _now())
        for action in actions:
            self._perform(action)
        self.list_version.update(self._membership.changes)
        assert isinstance(reply, Reply)
        return reply.gossip

    async def is_alive(self, peer: PeerId) -> bool:
        """Probe a member and return whether it responds."""
        member = self._membership.table.get(handle_of(peer))
        if member is None:
            return False
        try:
            await self._call(peer, member.record.addresses, Gossip())
        except DsdError:
            return False
        return True

    def _is_outdated(self) -> bool:
        """Return whether this node's record should be published again, because of a change that nobody announces."""
        own = self._membership.table.get(handle_of(self._transport.peer_id))
        if own is None or self._own_record is None:
            return False
        old = own.record
        if old.sharing != self.sharing(old.holding):
            return True
        if _now() - self._reviewed_at < self._config.round_seconds * max(REVIEW_ROUNDS, len(self._membership.table)):
            return False
        self._reviewed_at, new = _now(), self._record(self._own_record(), old.ttl_seconds)
        return is_worth_publishing(old, new, is_calm=self.is_calm)

    def expel_revoked(self) -> None:
        """Remove the members that a new list of revocations excludes, and spread that list."""
        if self._enforced_sequence == self.access.revocations.sequence:
            return
        self._enforced_sequence = self.access.revocations.sequence
        departed = {last.signed.record.peer: last.signed.record for last in self.last_records}  # Placement waits for them.
        for record in (departed | {each.record.peer: each.record for _, each in self._membership.table.items()}).values():
            if record.peer != self._transport.peer_id and not self.access.admits_node(record):
                self.expelled.add(record.peer)
                self._handle(Expelled(record.peer))
                self._start(self._tell_expelled(record))
        self._handle(RevocationsChanged())

    async def _tell_expelled(self, record: PeerRecord) -> None:
        """Send the revocations to a former member. While it is calm, it makes no call whose refusal would tell it."""
        channels = SharedChannels(self._transport.for_gossip(), punches=False)
        paths = paths_of(self.addresses_of(record), record.relays)
        try:
            with suppress(DsdError):
                await self._exchange_revocations(await channels.shortest(paths, record.peer, self._call_seconds))
        finally:
            await channels.close()

    # -- actions of the state machine ----------------------------------------------------------------------------------

    def _handle(self, event: Event) -> None:
        for action in self._membership.step(event, _now()):
            self._perform(action)
        self.list_version.update(self._membership.changes)

    def _perform(self, action: Action) -> None:
        match action:
            case Exchange():
                self._start(self._exchange(action))
            case ProbeThrough(helpers, peer):
                self._start(self._probe_through(helpers, peer))
            case Publish():
                self._publish(action)
            case Found(peer):
                member = self._membership.table.get(handle_of(peer))
                log.info("%s is in the swarm%s", peer, f": {describe_member(member.record)}" if member else "")
                self.expelled.discard(peer)
            case Lost(peer, is_dead):
                log.info("%s %s", peer, "does not answer, and is out of the swarm" if is_dead else "is out of the swarm")
                self._start(self._disconnect(peer))
            case KeyConflict(addresses):
                message = f"a node at {addresses[0]} uses this node's key; give each a --data-dir of its own"
                self.on_key_conflict(message, addresses[0])
            case Reply():
                raise AssertionError("a Reply must be returned to the caller")

    def _start(self, work: Coroutine[object, object, None]) -> None:
        # Unresponsive peers make calls pile up. Skipping one is safe, because later rounds repeat it.
        if self._is_closed or len(self._tasks) >= MAX_TASKS:
            work.close()
            return
        self._tasks.start(work)

    async def _exchange(self, exchange: Exchange) -> None:
        tried = {*exchange.addresses, *self._advertised(exchange.peer)}
        try:
            gossip = await self._verified(await self._call(exchange.peer, exchange.addresses, exchange.gossip))
        except DsdError as error:
            log.debug("no gossip with %s: %s", exchange.peer, error)
            # A call to a peer's former addresses times out seconds after its new record has arrived, and proves nothing.
            if tried.issuperset(self._advertised(exchange.peer)):
                is_overloaded = isinstance(error, TimedOut) and self._pool(exchange.peer).reaches(exchange.peer)
                self._handle(ExchangeFailed(exchange.peer, is_overloaded))
        else:
            self._handle(ExchangeSucceeded(exchange.peer, gossip))
            if self.access.is_private and not self.has_met.is_set():
                self._start(self._learn_departures(exchange))
            self.has_met.set()
            self.access.has_been_member = True

    async def _learn_departures(self, exchange: Exchange) -> None:
        """Ask a member who has left before this node started. Its machine's gateway has to wait for them too."""
        with suppress(DsdError):
            shared = await self._channel(exchange.peer, exchange.addresses, self._call_seconds)
            with shared as channel, errors_of(f"the peer at {shared.address}"):
                listed = await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(limit=1), timeout=self._call_seconds)
            departed = listed.departed[:MAX_DEPARTURES]
            last = [ForwardedRecord(signed_from_wire(each), each.age_millis / 1000) for each in departed]
            await asyncio.to_thread(self._check_signatures, [each.signed for each in last])
            self._handle(DeparturesListed(tuple(each for each in last if self.access.admits_node(each.signed.record))))

    async def _probe_through(self, helpers: tuple[PeerId, ...], peer: PeerId) -> None:
        answers = await asyncio.gather(*(self._probe(helper, peer) for helper in helpers))
        self._handle(ProbeFinished(peer, any(answers)))

    async def _probe(self, helper: PeerId, peer: PeerId) -> bool:
        member = self._membership.table.get(handle_of(helper))
        if member is None:
            return False
        address, request = member.record.addresses[0], peer_pb2.ProbeRequest(peer=public_bytes_of(peer))
        try:
            shared = await self._channel(helper, member.record.addresses, self._call_seconds)
            with shared as channel, errors_of(f"the peer at {address}"):
                return (await peer_stub(channel).Probe(request, timeout=2 * self._call_seconds)).alive
        except DsdError:
            return False

    def _republish(self) -> None:
        if self._own_record is not None:
            self.announce(self._own_record)

    def _publish(self, publish: Publish) -> None:
        if self._own_record is None:
            return
        # Wall-clock milliseconds keep the sequence increasing across restarts. It is never compared between peers.
        # One message can ask for two records, and the second request does not know of the first record.
        self._sequence = max(self._sequence + 1, publish.above + 1, int(time.time() * 1000))
        record = self._record(self._own_record(), publish.ttl_seconds)
        self._transport.links.learn(record)  # It tells where this node can reach its own relay.
        self._handle(Published(sign(self._transport.identity, record)))

    def _record(self, own: OwnRecord, ttl_seconds: int) -> PeerRecord:
        endpoints = self._endpoints or own
        nearest = sorted(self._round_trips.seconds().items(), key=lambda measured: measured[1])
        return PeerRecord(
            peer=self._transport.peer_id,
            swarm=self._config.swarm,
            sequence=self._sequence,
            ttl_seconds=ttl_seconds,
            protocol=PROTOCOL_VERSION,
            addresses=endpoints.addresses,
            role=own.role,
            state=own.state,
            holding=replace(own.holding, activations=self.activations() or ""),
            capacity=own.capacity,
            placement=own.placement,
            round_trips=dict(nearest[:MAX_ROUND_TRIPS]),
            reachability=endpoints.reachability,
            relays=endpoints.relays,
            relay_round_trip=endpoints.relay_round_trip,
            machine=self._machine,
            sharing=self.sharing(own.holding),
            order=self._order,
            switch=self._switch,
            adapters=self.links.adapters,
            nat=self.links.nat,
            credential=self.access.credential,
            code_signature=self.access.code_signature,
            release=RELEASE,
        )

    # -- calls ---------------------------------------------------------------------------------------------------------

    @property
    def _call_seconds(self) -> float:
        return max(CALL_ROUNDS * self._config.round_seconds, MIN_CALL_SECONDS)

    def _advertised(self, peer: PeerId) -> tuple[Address, ...]:
        member = self._membership.table.get(handle_of(peer))
        return member.record.addresses if member else ()

    def _relays_of(self, handle: Handle) -> tuple[Address, ...]:
        member = self._membership.table.get(handle)
        return member.record.relays if member else ()

    def _pool(self, peer: PeerId) -> SharedChannels:
        successor = self._membership.successor
        return self._to_successor if successor and successor.peer == peer else self._channels

    async def _channel(self, peer: PeerId, addresses: tuple[Address, ...], seconds: float) -> SharedChannel:
        paths = paths_of((*addresses, *self._reached.of(peer, self._advertised(peer))), self._relays_of(handle_of(peer)))
        return await self._pool(peer).shortest(paths, peer, seconds)

    async def _call(self, peer: PeerId, addresses: tuple[Address, ...], gossip: Gossip) -> Gossip:
        """Exchange gossip over the shortest path, and measure its round-trip time. Raises DsdError."""
        deadline = _now() + self._call_seconds
        shared = await self._channel(peer, addresses, self._call_seconds)
        if self.access.roll_call.is_waiting:
            await self._exchange_revocations(shared, peer)
        if self.access.roll_call.is_waiting:  # The answer's records might be those of revoked nodes.
            raise Refused(AWAITS_MEMBERS)
        if shared.address not in await self._transport.links.preferred(peer):
            return await self._call_on(shared, peer, gossip, self._call_seconds)
        # A pulled cable must not make its peer a suspect, and a second attempt must not delay the suspicion of a dead peer.
        try:
            return await self._call_on(shared, peer, gossip, self._call_seconds / 2)
        except (PeerLost, TimedOut):
            self._transport.links.doubt(peer, shared.address)
            await self._pool(peer).hang_up(peer, (shared.address,))
        shared = await self._channel(peer, addresses, max(0.0, deadline - _now()))
        return await self._call_on(shared, peer, gossip, max(0.0, deadline - _now()))

    async def _call_on(self, shared: SharedChannel, peer: PeerId, gossip: Gossip, seconds: float) -> Gossip:
        request = request_to_wire(gossip)
        try:
            with shared as channel, errors_of(f"the peer at {shared.address}"):
                asked_at = _now()
                answer = await peer_stub(channel).Exchange(request, timeout=seconds)
        except Refused as refusal:
            if self.access.anchor and not refusal.is_impostor:  # This node may be the revoked one.
                self._start(self._exchange_revocations(shared))
            if refusal.code == Code.RESTORED_FOUNDER:
                self._founders_refusals += 1
                log.log(logging.WARNING if self._founders_refusals == QUIET_REFUSALS + 1 else logging.DEBUG, AWAITS_MEMBERS)
            raise
        self._round_trips.add(handle_of(peer), _now() - asked_at)
        self.on_exchanged(request.ByteSize() + answer.ByteSize())
        self.access.hear_of_host(peer, answer.host)
        is_comparable = self.access.anchor is not None and answer.HasField("revocations_sequence")
        if is_comparable and answer.revocations_sequence != self.access.revocations.sequence:
            self._start(self._exchange_revocations(shared))
        self.links.note_call(handle_of(peer), shared.address)
        # A cable's address belongs into join tokens and dial-backs only if there is no other way.
        links = self._transport.links.shared(peer)
        if shared.address not in links or links.keys().isdisjoint(self._advertised(peer)):
            self._reached.add(peer, shared.address, self._advertised(peer))
        return response_from_wire(answer)

    async def _exchange_revocations(self, shared: SharedChannel, peer: PeerId | None = None) -> None:
        with suppress(DsdError), shared as channel:  # A later round tries again.
            await exchange_revocations(channel, self.access, peer=peer)
            self.access.is_list_confirmed = True
        self.expel_revoked()

    async def _verified(self, gossip: Gossip) -> Gossip:
        """Return `gossip` with only its new, valid records. Raises ProtocolError for a bad signature.

        Signatures are verified in a thread, after the cheaper checks.
        """
        news = tuple(passed for passed in gossip.records if self._is_new(passed.signed))
        if news:
            await asyncio.to_thread(self._check_signatures, [passed.signed for passed in news])
        news = tuple(passed for passed in news if self.access.admits_node(passed.signed.record))
        for passed in news:
            self._transport.links.learn(passed.signed.record)
        return replace(gossip, records=news)

    def _check_signatures(self, records: Iterable[SignedRecord]) -> None:
        for signed in records:
            require_signature(signed)
            self.access.admits_node(signed.record)  # The event loop finds the signatures' results cached.

    def _is_new(self, signed: SignedRecord) -> bool:
        try:
            self._membership.table.check(signed, _now())
        except DsdError as refusal:
            log.debug("%s", refusal)
            return False
        return True

    async def _disconnect(self, peer: PeerId) -> None:
        self._round_trips.forget(handle_of(peer))
        self.links.forget(handle_of(peer))
        await self._channels.hang_up(peer)
        await self._to_successor.hang_up(peer)

    async def _close(self) -> None:
        self._is_closed = True
        self.list_version.close()
        await cancel_all(self._tasks)
        await self._channels.close()
        await self._to_successor.close()


def _now() -> float:
    return asyncio.get_running_loop().time()
