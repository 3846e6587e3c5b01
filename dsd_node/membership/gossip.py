"""The I/O shell of the gossip protocol: timers, randomness, RPCs and signatures for the pure `Membership` state machine."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from dsd_core.address import Address
from dsd_core.errors import DsdError, TimedOut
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
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.membership.membership import Membership, MembershipConfig
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.record import Holding, MachineInfo, PeerRecord, SharingInfo, SignedRecord, State
from dsd_core.membership.releases import describe_member
from dsd_core.membership.renewals import is_worth_publishing
from dsd_core.network.access.signed_record import require_signature, sign
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION, RELEASE
from dsd_core.system.event_loop import loop_time
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.records import MAX_ROUND_TRIPS, signed_from_wire
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.gossip_calls import GossipCalls
from dsd_node.membership.list_version import ListVersion
from dsd_node.membership.own_links import OwnLinks
from dsd_node.membership.own_record import OwnRecord

log = logging.getLogger(__name__)

MAX_TASKS = 64
"""The maximum number of concurrent gossip calls. Only unresponsive peers fill it, and later rounds make up for skipped
calls."""
REVIEW_ROUNDS = 4
"""The interval at which changed measurements are published. A larger swarm takes one round for each member."""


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
        self._reviewed_at = 0.0
        self.list_version = ListVersion()
        self.links = OwnLinks(transport.links)
        self.membership_proof = transport.membership_proof
        self.access = transport.access
        self.expelled: set[PeerId] = set()
        """The former members whose invitation or code has been revoked."""
        self._enforced_sequence = self.access.revocations.sequence
        self._tasks = TaskSet()
        self._is_closed = False
        self.calls = GossipCalls(transport, self._membership, self.links, self._start, self.expel_revoked)
        self.activations: Callable[[], str | None] = lambda: None
        """Returns the activation format that every record of this node names."""
        self.sharing: Callable[[Holding], SharingInfo] = lambda _: SharingInfo()
        """Returns what this node shares of a model. The record is published again within a round of a change."""
        self.on_key_conflict: Callable[[str, Address], None] = lambda message, _: log.error("%s", message)
        """Gets a message and the address whenever another node has published a record under this node's key."""
        self.has_met = asyncio.Event()
        """The event that is set after the first successful gossip exchange that this node started."""

    @property
    def records(self) -> list[SignedRecord]:
        """The records of all members that are believed to be alive, including this node."""
        return self._membership.records(loop_time())

    @property
    def suspected(self) -> list[SignedRecord]:
        """The records of members that are suspected to have failed, but may still refute it."""
        return self._membership.suspected(loop_time())

    @property
    def last_records(self) -> list[ForwardedRecord]:
        """The last record of each member that has left or is suspected, with the seconds since then. The latest is first."""
        return self._membership.departures.recent(loop_time())

    @property
    def departed(self) -> list[Departure]:
        """The members of `last_records`, with times on this machine's clock."""
        return [Departure(last.signed.record, time.time() - last.age_seconds) for last in self.last_records]

    @property
    def round_trips(self) -> Mapping[Handle, float]:
        """The round-trip time to each peer that this node has called, in seconds."""
        return self.calls.round_trips.seconds()

    @property
    def has_arrivals(self) -> bool:
        """Whether a peer is starting that has no record yet."""
        return self._membership.has_arrivals(loop_time())

    @property
    def is_calm(self) -> bool:
        """Whether the swarm has lately had no request, no failure and no other news."""
        return self._membership.is_calm

    def addresses_of(self, record: PeerRecord) -> tuple[Address, ...]:
        """Return the addresses in a member's record, followed by the one that reaches it if the record lacks that."""
        return self.calls.reached.of(record.peer, record.addresses)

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
                self._handle(Tick(is_connected=successor is not None and self.calls.reaches(successor.peer)))
                if await self.links.refresh() or self._is_outdated():
                    self._republish()
                await self.calls.disconnect_idle(but=successor.peer if successor else None)
                await asyncio.sleep(self._config.round_seconds)
        finally:
            await self._close()

    async def answer(self, gossip: Gossip, sender: Sender | None = None) -> Gossip:
        """Merge a peer's gossip and return the reply. A bad signature raises ProtocolError, and nothing is merged."""
        *actions, reply = self._membership.step(GossipReceived(await self._verified(gossip), sender), loop_time())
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
            await self.calls.exchange(peer, member.record.addresses, Gossip())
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
        if loop_time() - self._reviewed_at < self._config.round_seconds * max(REVIEW_ROUNDS, len(self._membership.table)):
            return False
        self._reviewed_at, new = loop_time(), self._record(self._own_record(), old.ttl_seconds)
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
                self._start(self.calls.tell_expelled(record))
        self._handle(RevocationsChanged())

    # -- actions of the state machine ----------------------------------------------------------------------------------

    def _handle(self, event: Event) -> None:
        for action in self._membership.step(event, loop_time()):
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
                self._start(self.calls.disconnect(peer))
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
        tried = {*exchange.addresses, *self.calls.advertised(exchange.peer)}
        try:
            gossip = await self._verified(await self.calls.exchange(exchange.peer, exchange.addresses, exchange.gossip))
        except DsdError as error:
            log.debug("no gossip with %s: %s", exchange.peer, error)
            # A call to a peer's former addresses times out seconds after its new record has arrived, and proves nothing.
            if tried.issuperset(self.calls.advertised(exchange.peer)):
                is_overloaded = isinstance(error, TimedOut) and self.calls.reaches(exchange.peer)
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
            shared = await self.calls.channel(exchange.peer, exchange.addresses, self.calls.seconds)
            with shared as channel, errors_of(f"the peer at {shared.address}"):
                listed = await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(limit=1), timeout=self.calls.seconds)
            departed = listed.departed[:MAX_DEPARTURES]
            last = [ForwardedRecord(signed_from_wire(each), each.age_millis / 1000) for each in departed]
            await asyncio.to_thread(self._check_signatures, [each.signed for each in last])
            self._handle(DeparturesListed(tuple(each for each in last if self.access.admits_node(each.signed.record))))

    async def _probe_through(self, helpers: tuple[PeerId, ...], peer: PeerId) -> None:
        answers = await asyncio.gather(*(self.calls.probe(helper, peer) for helper in helpers))
        self._handle(ProbeFinished(peer, any(answers)))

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
        nearest = sorted(self.round_trips.items(), key=lambda measured: measured[1])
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

    # -- checks --------------------------------------------------------------------------------------------------------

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
            self._membership.table.check(signed, loop_time())
        except DsdError as refusal:
            log.debug("%s", refusal)
            return False
        return True

    async def _close(self) -> None:
        self._is_closed = True
        self.list_version.close()
        await cancel_all(self._tasks)
        await self.calls.close()
