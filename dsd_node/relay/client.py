"""The relayed node's side: stays registered with two relays, and connects to each caller that they announce."""

import asyncio
import logging
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial

from dsd_core.address import Address
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Reachability, State
from dsd_core.network.channels import settled
from dsd_core.network.joining.first_contact import working_address
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.punching.introduction import Greeting
from dsd_core.network.punching.puncher import exchange_heartbeats
from dsd_core.network.relaying.forwarding import CONNECT_SECONDS, DIAL_BACK_PREFIX, IDLE_SECONDS, TICKET_BYTES, Forwarder
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.relaying.token_bucket import Bandwidth
from dsd_core.network.rpc.stubs import relay_stub
from dsd_core.network.status import errors_of
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.network.tls.leaf import relayed_name
from dsd_core.network.transport import Secure
from dsd_core.planning.routes.nearby import AS_NEAR_SECONDS
from dsd_core.system.tasks import TaskSet, cancel_all, first_of
from dsd_core.wire.records import MAX_RELAYS
from dsd_core.wire.v1 import relay_pb2
from dsd_node.relay.limits import MAX_CONNECTIONS_PER_NODE, Slots
from dsd_node.relay.survey import RelaySurvey, is_dedicated, ping

log = logging.getLogger(__name__)

POLL_SECONDS = 0.25
"""The interval at which a node with too few relays looks for another."""
FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 0.5, 30.0
"""The range of the exponential backoff for a relay that failed."""
CHECK_SECONDS = 20.0
"""The interval at which a node dials itself through each relay. A relay may keep the registration but not forward."""
CALM_CHECK_SECONDS = 600.0
"""The interval of checks in a calm swarm, where each handshake would outweigh the gossip. A failed call ends the calm."""
NEARER_SECONDS = 60.0
"""The interval at which a node with a far relay tries a nearer one. After an outage, it takes whichever answers first."""
HANDOVER_SECONDS = 120.0
"""The least time for which a replaced relay still forwards, so that running answers end and callers learn of the new one."""
MAX_PUNCHED, MAX_PUNCHED_PER_HOST = 256, 64
"""Limits on direct connections from callers. A stage before this one takes nine, and a client two."""

_PREFERENCE = (Reachability.DIRECT, Reachability.MAPPED, Reachability.UNTESTED)


class RelayClient:
    """Makes the gRPC server at `local` reachable through relays while `run` runs. `on_change` reports a change of `relays`."""

    def __init__(
        self,
        transport: Secure,
        swarm: bytes,
        local: Address,
        candidates: Callable[[], Iterable[PeerRecord]],
        on_change: Callable[[], None],
        is_calm: Callable[[], bool] = lambda: False,
    ) -> None:
        self._transport = transport
        self._swarm = swarm
        self._local = local
        self._candidates = candidates
        self._on_change = on_change
        self._is_calm = is_calm
        self._forwarder = Forwarder(Bandwidth())
        self._punched = TaskSet()
        """The direct connections to callers, which outlive the relay that introduced them."""
        self._punched_per_host = Slots(MAX_PUNCHED_PER_HOST, "direct connections from one host")
        self._in_use: set[PeerId] = set()
        self._working: dict[PeerId, tuple[Address, float]] = {}
        """The address and round-trip time of each relay through which this node has reached itself."""
        self._backoff: dict[PeerId, tuple[float, float]] = {}
        """The time of each relay's last failure, and the seconds to wait after it."""
        self._survey = RelaySurvey(partial(ping, transport))
        self._full: dict[PeerId, str] = {}
        """The relays that had no free slot at the last attempt, each with the limit that it named."""
        self._failure = "no peer of the swarm offers a relay"
        """Why the last relay failed."""

    @property
    def relays(self) -> tuple[Address, ...]:
        """The working relays, nearest first, without one that has been replaced."""
        kept = [relay for peer, relay in self._working.items() if not self._is_replaced(peer)]
        return tuple(address for address, _ in sorted(kept, key=lambda relay: relay[1]))

    @property
    def round_trip(self) -> float:
        """The round-trip time to the nearest working relay, in seconds."""
        return min((seconds for _, seconds in self._working.values()), default=0.0)

    @property
    def awaits_slot(self) -> bool:
        """Whether no relay works, but one would if it were not full."""
        return bool(self._full) and not self._working

    @property
    def problem(self) -> str:
        """Why the node lacks a relay."""
        if self.awaits_slot:  # The limit may be the one per host, which no other volunteer's departure lifts.
            return f"every working relay of the swarm is full ({min(self._full.values())})"
        return self._failure

    async def run(self) -> None:
        """Hold the registrations until cancelled. Callers use both, and so know of one when the other fails."""
        self._backoff.clear()
        self._full.clear()
        self._survey.forget()
        registrations = MAX_RELAYS if self._swarm else MAX_RELAYS + 1  # A far relay is left only once a nearer one works.
        try:
            await first_of(*(self._keep_one_relay() for _ in range(registrations)))
        finally:
            await cancel_all(self._punched)

    async def _keep_one_relay(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            if len(self._in_use) >= MAX_RELAYS:
                await asyncio.sleep(NEARER_SECONDS)
            elif not self._swarm:  # A private swarm's owners have chosen its few relays, often for their bandwidth.
                await self._survey.refresh(possible_relays(self._candidates(), self._transport.peer_id))
            relay = self._choose(now())
            if relay is None:
                await asyncio.sleep(POLL_SECONDS)
                continue
            self._in_use.add(relay.peer)
            try:
                await first_of(self._register(relay.addresses, relay.peer), self._until_handed_over(relay.peer))
                continue
            except DsdError as error:
                self._failure = str(error)
                self._full.pop(relay.peer, None)
                if isinstance(error, OutOfCapacity):
                    self._full[relay.peer] = error.cause
            finally:
                self._in_use.remove(relay.peer)
                has_worked = self._working.pop(relay.peer, None) is not None
            if has_worked:  # The others have failed before this relay worked, perhaps by this node's own fault.
                self._backoff = {peer: failure for peer, failure in self._backoff.items() if sum(failure) > now()}
            _, pause = self._backoff.get(relay.peer, (0.0, 0.0))
            pause = FIRST_RETRY_SECONDS if has_worked or not pause else min(1.5 * pause, MAX_RETRY_SECONDS)
            self._backoff[relay.peer] = now(), pause
            log.log(logging.WARNING if has_worked else logging.DEBUG, "looking for another relay: %s", self._failure)
            if has_worked:
                self._on_change()

    def _choose(self, now: float) -> PeerRecord | None:
        """Return the best relay that is due. Those that failed come last, so that they cannot starve the untried ones."""
        ranked = rank_relays(self._candidates(), self._transport.peer_id, self._survey.round_trips, by_load=bool(self._in_use))
        self._full = {relay.peer: self._full[relay.peer] for relay in ranked if relay.peer in self._full}
        self._backoff = {relay.peer: self._backoff[relay.peer] for relay in ranked if relay.peer in self._backoff}
        due_at = {peer: failed_at + pause for peer, (failed_at, pause) in self._backoff.items()}
        due = [relay for relay in ranked if relay.peer not in self._in_use and due_at.get(relay.peer, now) <= now]
        if len(self._in_use) >= MAX_RELAYS:
            due = [relay for relay in due if self._is_clearly_nearer(relay.peer)]
        return min(due, key=lambda relay: due_at.get(relay.peer, -math.inf), default=None)

    def _distance(self, peer: PeerId) -> float:
        """Return the round-trip time to a working relay, in seconds."""
        return self._survey.round_trips.get(peer, self._working[peer][1])

    def _is_clearly_nearer(self, peer: PeerId) -> bool:
        """Return whether a relay is worth replacing one of the working ones."""
        farthest = max(map(self._distance, self._working), default=0.0)
        return self._survey.round_trips.get(peer, math.inf) + AS_NEAR_SECONDS < farthest

    def _is_replaced(self, peer: PeerId) -> bool:
        return len(self._working) > MAX_RELAYS and peer == max(self._working, key=self._distance)

    async def _until_handed_over(self, peer: PeerId) -> None:
        """Return once a relay has been replaced for HANDOVER_SECONDS."""
        was_replaced = False
        while not (was_replaced and self._is_replaced(peer)):
            was_replaced = self._is_replaced(peer)
            await asyncio.sleep(HANDOVER_SECONDS)

    async def _register(self, addresses: tuple[Address, ...], peer: PeerId) -> None:
        """Serve one registration, and raise the DsdError that ends it. The channel's pings keep the NAT mapping open."""
        now = asyncio.get_running_loop().time
        address = await working_address(self._transport, addresses, peer) if len(addresses) > 1 else addresses[0]
        if address is None:
            raise PeerLost(f"the relay at {addresses[0]} cannot be reached", "check that DSD is running there")
        # A router without NAT loopback hides its public address from the LAN, but that is the one which callers need.
        advertised = addresses[0] if scope_of(addresses[0].host) is Scope.INTERNET else address
        async with self._transport.channel(address, peer) as channel:
            with errors_of(f"the relay at {address}"):
                await settled(channel, CONNECT_SECONDS)
                asked_at = now()
                messages = aiter(relay_stub(channel).Register(relay_pb2.RegisterRequest(swarm=self._swarm)))
                try:
                    async with asyncio.timeout(CONNECT_SECONDS):
                        first = await anext(messages, relay_pb2.RegisterResponse())
                except TimeoutError:
                    raise TimedOut(f"the relay at {address} did not answer in time", "it may be overloaded") from None
                if not 0 < first.port < 1 << 16:
                    raise ProtocolError(f"the relay at {address} names no valid port")
                relay, public = Address(address.host, first.port), Address(advertised.host, first.port)
                await first_of(self._accept_callers(messages, relay), self._check(peer, relay, public, now() - asked_at))

    async def _accept_callers(self, messages: AsyncIterator[relay_pb2.RegisterResponse], relay: Address) -> None:
        tunnels = TaskSet()
        try:
            async for caller in messages:
                if len(caller.ticket) != TICKET_BYTES or len(caller.caller_host) > 64:
                    raise ProtocolError(f"the relay at {relay} sent a malformed ticket")
                if caller.is_introduction:
                    if len(self._punched) < MAX_PUNCHED:
                        self._punched.start(self._punch(relay, caller.ticket))
                elif len(tunnels) < MAX_CONNECTIONS_PER_NODE:
                    tunnels.start(self._dial_back(relay, caller))
        finally:
            await cancel_all(tunnels)
        raise PeerLost(f"the relay at {relay} ended the registration")

    async def _dial_back(self, relay: Address, caller: relay_pb2.RegisterResponse) -> None:
        try:
            with closing(await self._forwarder.connect(relay)) as connection:
                connection.transport.write(DIAL_BACK_PREFIX + caller.ticket)
                await self._forwarder.deliver(connection, self._local, ConnectionOrigin(caller.caller_host, relay.host))
        except OSError as error:
            log.debug("cannot dial back to the relay at %s: %r", relay, error)

    async def _punch(self, relay: Address, ticket: bytes) -> None:
        """Meet a caller through both NATs, and serve that connection."""
        try:
            direct, greeting = await self._transport.links.puncher.answer(relay, DIAL_BACK_PREFIX + ticket)
            with ExitStack() as held:
                unadopted = held.enter_context(ExitStack())
                origin = ConnectionOrigin(unadopted.enter_context(direct).getpeername()[0])
                held.enter_context(self._punched_per_host.hold(origin.quota_key))
                if greeting is Greeting.HEARTBEAT:
                    await exchange_heartbeats(direct, IDLE_SECONDS, is_needed=lambda: True)
                    return
                unadopted.pop_all()  # From here on, the event loop closes the socket.
                with closing(await self._forwarder.adopt(direct)) as connection:
                    await self._forwarder.deliver(connection, self._local, origin)
        except (DsdError, OSError) as error:
            log.debug("no direct path to a caller of the relay at %s: %r", relay, error)

    async def _check(self, peer: PeerId, relay: Address, public: Address, round_trip: float) -> None:
        """Advertise `public` once this node reaches itself through `relay`. Raise PeerLost after two failures in a row."""
        while await self._reaches_itself(relay) or (peer in self._working and await self._reaches_itself(relay)):
            if peer not in self._working:
                log.info("reachable through the relay at %s", public)
                self._working[peer] = public, round_trip
                self._on_change()
            for _ in range(int(CALM_CHECK_SECONDS / CHECK_SECONDS)):
                await asyncio.sleep(CHECK_SECONDS)
                if not self._is_calm():
                    break
        raise PeerLost(f"the relay at {relay} does not forward connections", "check that its firewall lets that port through")

    async def _reaches_itself(self, relay: Address) -> bool:
        myself = self._transport.peer_id
        with suppress(DsdError):
            return await peer_id_at(relay, CONNECT_SECONDS, relayed_name(myself)) == myself
        return False


def possible_relays(records: Iterable[PeerRecord], myself: PeerId) -> list[PeerRecord]:
    """Return the other members that may relay for this node."""
    others = (record for record in records if record.peer != myself)
    able = [record for record in others if record.reachability in _PREFERENCE and record.state is not State.DRAINING]
    # A relay in this node's own home would pass the check, although nobody outside can reach it.
    return [record for record in able if scope_of(record.addresses[0].host) is Scope.INTERNET] or able


def rank_relays(
    records: Iterable[PeerRecord], myself: PeerId, pinged: Mapping[PeerId, float] = {}, *, by_load: bool = False
) -> list[PeerRecord]:
    """Return the peers that may relay, by the round trips that were `pinged`.

    Of those that are about equally near, dedicated relays come first, then the best reachable, then the nearest. A second
    relay is chosen `by_load`, the number of nodes that list it. Otherwise all nodes would take the same two.
    """
    by_peer = {record.peer: record for record in records}
    round_trips = own.round_trips if (own := by_peer.pop(myself, None)) else {}
    able = possible_relays(by_peer.values(), myself)
    listed = Counter(relay.host for record in by_peer.values() for relay in record.relays)
    near_seconds = min(pinged.values(), default=0.0) + AS_NEAR_SECONDS
    random.shuffle(able)
    return sorted(
        able,
        key=lambda record: (
            max(pinged.get(record.peer, math.inf), near_seconds),
            not is_dedicated(record),
            record.reachability is Reachability.UNTESTED,
            sum(listed[address.host] for address in record.addresses) if by_load else 0,
            _PREFERENCE.index(record.reachability),
            round_trips.get(record.handle, pinged.get(record.peer, math.inf)),
        ),
    )
