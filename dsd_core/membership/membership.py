"""One peer's view of the swarm, kept by gossip.

    alive --no answer, nor to others--> suspected --window passes--> gone
      ^                                     |                          |
      +------- a newer record, signed by the peer itself --------------+

A round is one push-pull exchange: the request carries a digest, and the response returns newer records and requests missing
ones. The response also proves liveness, so there are no separate pings (SWIM, section 3.1). Peers are contacted round-robin,
reshuffled on every pass, so that each is probed within a bounded time (SWIM, section 4.3).

A peer refutes a suspicion with a newer record (SWIM, section 4.2: the sequence number is the incarnation). Every member runs
its own suspicion timer, so no message ever declares a peer dead.

Without news a peer becomes calm, and skips its rounds. It keeps one connection, to its successor in the ring of sorted handles,
whose pings prove liveness, and over which renewed records travel. News or a broken connection wakes it, and it then calls
several peers at once, which wakes those in turn. gRPC answers pings outside Python, so a hung event loop shows only at the next
exchange.

A record expires by the receiver's clock, so skew does not matter, and is never accepted again.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import chain, islice

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.departures import DepartureLog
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
    GossipDigest,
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
from dsd_core.membership.host_quotas import RecordSource
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.membership.record import PeerRecord, Role, SignedRecord, State
from dsd_core.membership.renewals import is_renewal
from dsd_core.membership.table import Member, Table, is_move

Draw = Callable[[int], int]
"""A function that returns a random integer in [0, n) for its argument n."""

MAX_RECORDS = 1024
"""The maximum number of peer records in one gossip message."""
MAX_SUSPECTED = 64
"""The maximum number of suspected peers in one gossip message."""
MAX_OUTSIDERS = 64
"""The maximum number of non-members whose addresses are kept. Beyond it, a random one is evicted."""
MAX_OUTSIDER_ADDRESSES = 12
"""The maximum number of addresses kept for one non-member. The most recently introduced ones stay."""
HELPERS = 3
"""The number of peers asked to probe an unresponsive peer before it is suspected."""
PUSH_FANOUT = 3
"""The number of peers that our new record is pushed to immediately. The rest get it in later rounds."""
SLICE = 8
"""The number of records compared per round in addition to recent updates, so that missed updates are eventually repaired."""
OUTSIDE_ROUNDS = 10
"""The number of rounds between attempts to reach a non-member: a seed, or a failed peer that may have returned."""
AWAKE_ROUNDS = 30
"""The number of rounds after the last news until a peer is calm. They repair missed updates, and measure round trips."""
SUCCESSOR_ROUNDS = 25
"""The most rounds between two exchanges with the successor. It is below AWAKE_ROUNDS, to connect a new one in time."""
MAX_REFRESH_SECONDS = 21_600.0
"""A quarter of the longest lifetime that peers accept."""


@dataclass(frozen=True, slots=True)
class MembershipConfig:
    """Gossip timing. The refresh interval grows with the swarm, because every record is sent to every member."""

    round_seconds: float = 1.0
    refresh_rounds: int = 60
    """The rounds between two renewals of an unchanged record, for each member of the swarm."""
    swarm: bytes = b""

    def refresh_seconds(self, members: int) -> float:
        return min(self.round_seconds * self.refresh_rounds * members, MAX_REFRESH_SECONDS)

    def ttl_seconds(self, members: int) -> int:
        """Return a record's lifetime: four refresh intervals, so that a late refresh does not expire it."""
        return max(1, math.ceil(4 * self.refresh_seconds(members)))

    def spread_seconds(self, members: int) -> float:
        """Return the time for an update to reach all members, including a margin."""
        return self.round_seconds * (math.log2(members + 1) + 2)

    def suspicion_seconds(self, members: int) -> float:
        """Return the time allowed for a suspicion to reach its peer and for the refutation to come back."""
        return 2 * self.spread_seconds(members)


class Membership:
    """The gossip state machine. Its driver passes a `Tick` to `step` every round and performs the returned actions."""

    def __init__(self, myself: PeerId, draw: Draw, config: MembershipConfig | None = None) -> None:
        self.config = config or MembershipConfig()
        self.table = Table(self.config.swarm)
        self.departures = DepartureLog()
        self._myself = myself
        self._me = handle_of(myself)
        self._draw = draw
        self._rounds = self._woken_in = self._successor_called_in = 0
        self.is_calm = False
        self.changes = 0
        """How often the members, their records or the revocations have changed. Renewals do not count."""
        self._turn: list[Handle] = []
        """The peers still to contact before the next reshuffle, in reverse order."""
        self._cursor = 0
        self._compared: list[Handle] = []
        """The slice of the table that the last round compared."""
        self._news: dict[Handle, float] = {}
        """The signing times of recent records, which may not have reached every member yet."""
        self._outsiders: dict[PeerId, tuple[Address, ...]] = {}
        self._patient_until = 0
        """A peer without members calls a seed in every round after this one. Each answer has the whole table, so a few peers
        that repeat timed-out calls so often would keep a home's uplink full for good."""
        self._arriving: dict[Handle, float] = {}
        """The peers that gossip but have no record yet, each with the time of the last exchange. The latest is last."""

    @property
    def successor(self) -> PeerRecord | None:
        """The member whose liveness this peer watches while it is calm."""
        member = self.table.after(self._me)
        return member.record if member else None

    def records(self, now: float) -> list[SignedRecord]:
        """Return the unexpired records of all members that are not suspected, including this peer.

        Confirmed members come first, so that a truncated list keeps them.
        """
        handles = sorted(self.table, key=self.table.hosts.is_confirmed, reverse=True)
        members = (self.table[handle] for handle in handles if handle not in self.table.suspected)
        return [member.signed for member in members if not member.is_expired(now)]

    def suspected(self, now: float) -> list[SignedRecord]:
        """Return the unexpired records of the suspected members."""
        members = (self.table[handle] for handle in self.table.suspected)
        return [member.signed for member in members if not member.is_expired(now)]

    def has_arrivals(self, now: float) -> bool:
        """Return whether a peer takes part in gossip without a record, as a node does until it has chosen its layers."""
        recent = now - self.config.spread_seconds(len(self.table))
        return any(at > recent and self.table.get(handle) is None for handle, at in self._arriving.items())

    def step(self, event: Event, now: float) -> list[Action]:
        was_calm = self.is_calm
        actions = self._dispatch(event, now)
        return [*self._wake_others(), *actions] if was_calm and not self.is_calm else actions

    def _dispatch(self, event: Event, now: float) -> list[Action]:
        match event:
            case Tick(is_connected):
                return self._on_tick(is_connected, now)
            case RevocationsChanged():
                self._note_change()
                return []
            case Published(signed):
                return self._on_published(signed, now)
            case Introduced(peer, addresses):
                return self._on_introduced(peer, addresses)
            case GossipReceived(gossip, sender):
                return self._on_request(gossip, sender, now)
            case ExchangeSucceeded(peer, gossip):
                return self._on_answered(peer, gossip, now)
            case ExchangeFailed(peer, is_overloaded):
                return self._on_unanswered(peer, now, is_overloaded=is_overloaded)
            case ProbeFinished(peer, alive):
                return [] if alive else self._on_silence(handle_of(peer), now)
            case Expelled(peer):
                return self._on_expelled(peer)
            case DeparturesListed(departed):
                return self._on_departures(departed, now)

    # -- calm ----------------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        self.is_calm, self._woken_in = False, self._rounds

    def _note_change(self) -> None:
        self.changes += 1
        self._wake()

    def _wake_others(self) -> list[Action]:
        """Calm peers ask for no news, so it is flooded: fast through random members, and to all through the successors."""
        if (successor := self.successor) is None:
            return []
        others = [successor, *self._sample_members(PUSH_FANOUT, successor.handle)]
        return [self._exchange(other.peer, other.addresses) for other in others]

    def _pass_along(self, renewal: ForwardedRecord) -> list[Action]:
        """Send a renewal one step round the ring, which takes no new connection."""
        successor = self.successor
        if successor is None or successor.peer == renewal.signed.record.peer:
            return []
        return [Exchange(successor.peer, successor.addresses, Gossip(records=(renewal,)))]

    def _watch_successor(self, is_connected: bool) -> list[Action]:
        """Become calm, or wake up because the successor's connection has broken."""
        successor = self.successor
        if self.is_calm and successor and not is_connected:
            self._wake()
            # The unanswered ping was the direct probe.
            helpers = tuple(record.peer for record in self._sample_members(HELPERS, successor.handle))
            return [ProbeThrough(helpers, successor.peer)] if helpers else []
        is_settled = self.table.get(self._me) is not None and not self.table.suspected
        self.is_calm = is_connected and is_settled and self._rounds - self._woken_in > AWAKE_ROUNDS
        return []

    # -- rounds --------------------------------------------------------------------------------------------------------

    def _on_tick(self, is_connected: bool, now: float) -> list[Action]:
        self._rounds += 1
        actions: list[Action] = [*self._remove_overdue(now), *self._refresh(now), *self._watch_successor(is_connected)]
        self._forget_old_news(now)
        if self.is_calm:
            self.departures.calm_at = now
        if self._rounds - self._successor_called_in >= SUCCESSOR_ROUNDS:
            partner = self.successor
        else:
            partner = None if self.is_calm else self._next_in_turn()
        if partner is not None:
            actions.append(self._exchange(partner.peer, partner.addresses))
        is_urgent = self.successor is None and self._rounds > self._patient_until
        if self._outsiders and (is_urgent or self._rounds % OUTSIDE_ROUNDS == 0):
            peer = list(self._outsiders)[self._draw(len(self._outsiders))]
            actions.append(self._exchange(peer, self._outsiders[peer]))
        return actions

    def _remove_overdue(self, now: float) -> list[Action]:
        """Remove the members whose suspicion timed out, and the expired records in the last compared slice."""
        dead = [handle for handle, until in self.table.suspected.items() if until <= now]
        lost: list[Action] = [self._remove(handle, is_dead=True) for handle in dead]
        expired = [handle for handle in self._compared if self._is_expired(handle, now)]
        return lost + [self._remove(handle, is_dead=False) for handle in expired]

    def _is_expired(self, handle: Handle, now: float) -> bool:
        member = self.table.get(handle)
        return member is not None and handle != self._me and member.is_expired(now)

    def _refresh(self, now: float) -> list[Action]:
        mine = self.table.get(self._me)
        if mine is None:
            return [self._publish(0)]
        # The record may date from when the swarm was smaller, and lifetimes were shorter.
        interval = min(self.config.refresh_seconds(len(self.table)), mine.record.ttl_seconds / 4)
        return [self._publish(mine.sequence)] if now - mine.came_at >= interval else []

    def _publish(self, above: int) -> Publish:
        return Publish(above, self.config.ttl_seconds(len(self.table) + 1))

    def _next_in_turn(self) -> PeerRecord | None:
        if not self._turn:
            self._turn = [handle for handle in self.table if handle != self._me]
            _shuffle(self._turn, self._draw)
        while self._turn:
            if (member := self.table.get(self._turn.pop())) is not None:
                return member.record
        return None

    def _exchange(self, peer: PeerId, addresses: tuple[Address, ...]) -> Exchange:
        if (successor := self.successor) and successor.peer == peer:
            self._successor_called_in = self._rounds
        return Exchange(peer, addresses, Gossip(held=self._held(), suspected=self._suspected()))

    def _held(self) -> GossipDigest:
        if self._cursor >= len(self.table):
            self._cursor = 0
        first, end, self._compared = self.table.slice(self._cursor, SLICE)
        self._cursor += SLICE
        mine = [self._me] if self.table.get(self._me) else []
        return GossipDigest(self.table.sequences(chain(self._compared, self._news, mine)), first, end)

    def _suspected(self) -> dict[Handle, int]:
        return self.table.sequences(islice(self.table.suspected, MAX_SUSPECTED))

    def _forget_old_news(self, now: float) -> None:
        old_age = self.config.spread_seconds(len(self.table))
        self._news = {handle: signed_at for handle, signed_at in self._news.items() if now - signed_at <= old_age}

    def _on_published(self, signed: SignedRecord, now: float) -> list[Action]:
        """Store this peer's new record and push it to a few members without waiting for the next round."""
        passed = ForwardedRecord(signed, 0.0)
        self._admit(passed, None, now)
        if self.is_calm:
            return self._pass_along(passed)
        gossip = Gossip(records=(passed,))
        return [Exchange(other.peer, other.addresses, gossip) for other in self._sample_members(PUSH_FANOUT)]

    # -- what others say -----------------------------------------------------------------------------------------------

    def _on_introduced(self, peer: PeerId, addresses: tuple[Address, ...]) -> list[Action]:
        """Call a peer at its known addresses and at these together, since either may date from before it moved."""
        known = self._addresses(peer)
        is_member = self.table.get(handle_of(peer)) is not None
        if peer == self._myself or (is_member and set(addresses) <= set(known)):
            return []
        addresses = tuple(dict.fromkeys((*addresses, *known)))
        if not is_member:
            self._add_outsider(peer, addresses[:MAX_OUTSIDER_ADDRESSES])
        return [self._exchange(peer, addresses)]

    def _on_request(self, gossip: Gossip, sender: Sender | None, now: float) -> list[Action]:
        if sender is None:
            return [*self._learn(gossip, None, now), Reply(self._answer(gossip, now))]
        handle = handle_of(sender.peer)
        self.table.hosts.confirm(handle, sender.host)
        actions = self._learn(gossip, sender.host, now, caller=sender.peer)
        self._note_contact(handle, now)
        answer = self._answer(gossip, now)
        # A peer whose clock was corrected signs lower numbers than its tombstone's. Its old record makes it exceed them.
        if gossip.held is not None and (gone := self.table.gone(handle)) and gone.signed:
            answer = replace(answer, records=(ForwardedRecord(gone.signed, 0.0), *answer.records[: MAX_RECORDS - 1]))
        return [*actions, Reply(answer)]

    def _on_answered(self, peer: PeerId, gossip: Gossip, now: float) -> list[Action]:
        # The dialled address may be one of many names for a host, so the responder's own quota is charged.
        actions = self._learn(gossip, self.table.hosts.host_of(handle_of(peer)) or peer, now)
        self._note_contact(handle_of(peer), now)
        wanted = [member for handle in gossip.wanted if (member := self.table.get(handle)) is not None]
        if wanted and (addresses := self._addresses(peer)):
            actions.append(Exchange(peer, addresses, Gossip(records=tuple(_passed(member, now) for member in wanted))))
        return actions

    def _note_contact(self, handle: Handle, now: float) -> None:
        self._arriving.pop(handle, None)
        if self.table.get(handle) is not None:
            self.departures.note_contact(handle, now)
            return
        self._arriving[handle] = now
        if len(self._arriving) > MAX_OUTSIDERS:
            del self._arriving[next(iter(self._arriving))]

    def _addresses(self, peer: PeerId) -> tuple[Address, ...]:
        member = self.table.get(handle_of(peer))
        return member.record.addresses if member else self._outsiders.get(peer, ())

    def _learn(self, gossip: Gossip, host: str | None, now: float, caller: PeerId | None = None) -> list[Action]:
        """Merge gossip, and charge its new members to `host`. The record of the `caller` itself is confirmed."""
        actions: list[Action] = []
        for passed in gossip.records:
            source = None if host is None else RecordSource(host, is_confirmed=passed.signed.record.peer == caller)
            actions += self._receive_record(passed, source, now)
        for handle, sequence in gossip.suspected.items():
            actions += self._suspect(handle, sequence, now)
        return actions

    def _receive_record(self, passed: ForwardedRecord, source: RecordSource | None, now: float) -> list[Action]:
        record = passed.signed.record
        if record.peer == self._myself:
            return self._on_own_record(record)
        is_new = self.table.get(record.handle) is None
        try:
            lost = self._admit(passed, source, now)
        except DsdError:  # Its source is over quota, or another exchange has updated the table since the check on arrival.
            return []
        if self.is_calm:
            return self._pass_along(passed)
        return [*lost, Found(record.peer)] if is_new else []

    def _admit(self, passed: ForwardedRecord, source: RecordSource | None, now: float) -> list[Lost]:
        record = passed.signed.record
        old, was_suspected = self.table.get(record.handle), record.handle in self.table.suspected
        evicted = self.table.admit(passed.signed, passed.age_seconds, now, source)
        if old is None or was_suspected or old.is_expired(now) or not is_renewal(old.record, record):
            self._note_change()
        self._news[record.handle] = now - passed.age_seconds
        self._outsiders.pop(record.peer, None)
        self.departures.note_record(passed.signed, now)
        if evicted is None:
            return []
        self.departures.note_removal(evicted.record.handle)
        self._news.pop(evicted.record.handle, None)
        return [Lost(evicted.record.peer, is_dead=False)]

    def _on_own_record(self, record: PeerRecord) -> list[Action]:
        """Supersede a newer record under our own key, which arises if the clock was set back or two nodes share the key."""
        mine = self.table.get(self._me)
        if mine is None or record.sequence <= mine.sequence:
            return []
        self._wake()
        usurped = [KeyConflict(record.addresses)] if is_move(mine.record.addresses, record.addresses) else []
        return [*usurped, self._publish(record.sequence)]

    def _answer(self, gossip: Gossip, now: float) -> Gossip:
        if gossip.held is None:
            return Gossip()
        held = gossip.held.sequences
        brought: list[Member] = []
        wanted: list[Handle] = []
        suspected = self._suspected()
        for handle, sequence in held.items():
            member, gone = self.table.get(handle), self.table.gone(handle)
            if member is not None and member.sequence > sequence:
                brought.append(member)
            elif gone is not None and sequence <= gone.sequence:
                if gone.is_dead:
                    suspected[handle] = sequence
            elif member is None or member.sequence < sequence:
                wanted.append(handle)
        for handle in chain(self.table.between(gossip.held.first, gossip.held.end), self._news):
            if handle not in held and (member := self.table.get(handle)) is not None:
                brought.append(member)
        records = {member.record.handle: _passed(member, now) for member in brought[:MAX_RECORDS]}
        return Gossip(records=tuple(records.values()), wanted=tuple(wanted[:MAX_RECORDS]), suspected=suspected)

    # -- death ---------------------------------------------------------------------------------------------------------

    def _on_unanswered(self, peer: PeerId, now: float, *, is_overloaded: bool) -> list[Action]:
        member = self.table.get(handle_of(peer))
        if member is None and is_overloaded:
            self._patient_until = self._rounds + OUTSIDE_ROUNDS
        if member is None or member.record.handle in self.table.suspected:
            return []
        helpers = tuple(record.peer for record in self._sample_members(HELPERS, member.record.handle))
        return [ProbeThrough(helpers, peer)] if helpers else self._suspect(member.record.handle, member.sequence, now)

    def _sample_members(self, count: int, but: Handle | None = None) -> list[PeerRecord]:
        """Return up to `count` random members that are not suspected, excluding this peer and `but`."""
        others = [handle for handle in self.table if handle not in (but, self._me) and handle not in self.table.suspected]
        _shuffle(others, self._draw)
        return [self.table[handle].record for handle in others[:count]]

    def _on_silence(self, handle: Handle, now: float) -> list[Action]:
        member = self.table.get(handle)
        if member is None or handle in self.table.suspected:
            return []
        was_calm, actions = self.is_calm, self._suspect(handle, member.sequence, now)
        return actions if was_calm else [*actions, *self._wake_others()]  # The others may be calm although this peer is not.

    def _suspect(self, handle: Handle, sequence: int, now: float) -> list[Action]:
        member = self.table.get(handle)
        if member is None or sequence != member.sequence:
            return []  # Already refuted, or about a record that we have not seen and so possibly fabricated.
        if handle not in self.table.suspected:
            self._note_change()
        if handle == self._me:
            return [self._publish(member.sequence)]
        self.table.suspected.setdefault(handle, now + self.config.suspicion_seconds(len(self.table)))
        self.departures.note_silence(member)
        return []

    def _on_departures(self, departed: tuple[ForwardedRecord, ...], now: float) -> list[Action]:
        for last in departed:
            record, member = last.signed.record, self.table.get(last.signed.record.handle)
            if member is None or (member.record.role is Role.RELAY and record.role is not Role.RELAY):  # A paused stage relays.
                is_credible = True
            else:  # Any member can pass on any record, so against this peer's own table its word only dates a departure.
                has_left = record.state is State.DRAINING or record.handle in self.table.suspected
                is_credible = has_left and member.sequence == record.sequence
            if is_credible and record.peer != self._myself and record.swarm == self.config.swarm:
                self.departures.add(last.signed, now - last.age_seconds)
                self.changes += 1
        return []

    def _on_expelled(self, peer: PeerId) -> list[Action]:
        lost: list[Action] = [self._remove(handle_of(peer), is_dead=False)] if self.table.get(handle_of(peer)) else []
        self._outsiders.pop(peer, None)
        self.departures.forget(handle_of(peer))  # Nobody should be told to check its power and start it again.
        return lost

    def _remove(self, handle: Handle, is_dead: bool) -> Lost:
        member = self.table.remove(handle, is_dead=is_dead)
        record = member.record
        self.departures.note_silence(member)
        self.departures.note_removal(handle)
        self._note_change()
        self._news.pop(handle, None)
        self._add_outsider(record.peer, record.addresses)
        return Lost(record.peer, is_dead)

    def _add_outsider(self, peer: PeerId, addresses: tuple[Address, ...]) -> None:
        self._outsiders[peer] = addresses
        if len(self._outsiders) > MAX_OUTSIDERS:
            # Evict at random: the oldest entries may be behind a partition, while newer ones have left for good.
            del self._outsiders[list(self._outsiders)[self._draw(len(self._outsiders))]]


def _passed(member: Member, now: float) -> ForwardedRecord:
    return ForwardedRecord(member.signed, now - member.signed_at)


def _shuffle(handles: list[Handle], draw: Draw) -> None:
    """Shuffle `handles` in place with the Fisher-Yates algorithm."""
    for last in range(len(handles) - 1, 0, -1):
        other = draw(last + 1)
        handles[last], handles[other] = handles[other], handles[last]
