"""Per-peer quotas on a node's KV cache, sessions, streams and unary RPCs.

    a known peer         at most `peer_share` of each resource
    an unknown peer      at most half of that, until it has completed a session
    all unknown peers    at most three quarters together, so that new identities, which are free, cannot lock others out

A growing session may exceed its peer's share of the KV cache while capacity is spare; see `KvBudget`.

Streams can last for hours, so they have their own pool. Gossip uses short unary RPCs, so no number of open streams makes a node
appear dead to its swarm.

Many keys still get many places in the queue. A peer can also skip the queue by claiming to resume a suspended answer. That
gives it one permanent session, as one very long answer would.
"""

from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.membership.ids import PeerId
from dsd_node.limits.kv_budget import UNKNOWN_PEERS_SHARE, Blocked, KvAllocation, KvBudget, share_of
from dsd_node.limits.retry_hints import Refusals

MAX_SESSIONS = 128
"""The maximum number of sessions on a node. The KV budget is capped at this many full-length contexts."""
MAX_CALLS = 1024
"""The maximum number of concurrent streams on a node and, separately, of concurrent unary RPCs."""
MAX_WAITING = 256
"""The maximum number of requests in the queue for KV cache. Each keeps one unary RPC open."""
PEER_SHARE = 0.25
"""The default quota of one peer, as a fraction of a node's KV cache, sessions and concurrent RPCs."""
MAX_KNOWN_PEERS = 4096
"""The maximum number of peers remembered as having completed a session. The least recently seen one is evicted."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The resource totals that a node divides among its peers."""

    kv_bytes: int = 0
    """The initial KV cache budget in bytes; see `Quotas.grant`."""
    sessions: int = MAX_SESSIONS
    calls: int = MAX_CALLS
    """The limit on concurrent streams and, separately, on concurrent unary RPCs."""
    peer_share: float = PEER_SHARE
    is_private: bool = False
    """Whether only invited peers can connect. Identities are then not free, so no peer counts as unknown."""
    waiting: int = MAX_WAITING

    def __post_init__(self) -> None:
        if not 0 < self.peer_share <= 1:
            raise UsageError(f"a peer's share is {self.peer_share}", "it must be above 0 and at most 1")


@dataclass(frozen=True, slots=True)
class QuotaShare:
    """An amount that a peer has acquired from a pool. It must be released exactly once."""

    peer: PeerId
    amount: int
    stranger: bool
    pool: "Pool"


class Pool:
    """A limited resource with a quota for each peer."""

    def __init__(self, unit: str, total: int, peer_share: float) -> None:
        self._unit = unit
        self.total = total
        self._peer_share = peer_share
        self._held: Counter[PeerId] = Counter()
        self._in_use = 0
        self._held_by_unknown = 0
        self._refusals = Refusals()

    @property
    def free(self) -> int:
        return self.total - self._in_use

    def claim(self, peer: PeerId, amount: int, *, stranger: bool) -> QuotaShare:
        """Acquire `amount` for `peer`, or raise OutOfCapacity. The error has a retry hint unless `amount` can never fit."""
        share = share_of(self.total, self._peer_share, stranger=stranger)
        if amount > share:
            raise OutOfCapacity(f"you may hold {share} {self._unit} here, not {amount}", "ask for less, or another node")
        match self.blocked(peer, amount, stranger=stranger):
            case Blocked.PEER:
                raise self._refusals.later(f"you hold {self._held[peer]} {self._unit} here, and may hold {share}", peer)
            case Blocked.EVERYONE:
                raise self._refusals.later(f"the node has allocated {self._in_use} of {self.total} {self._unit}")
            case Blocked.STRANGERS:
                raise self._refusals.later(
                    f"unknown peers hold {self._held_by_unknown} of {self.total} {self._unit}; the rest is reserved"
                )
        self._account(claim := QuotaShare(peer, amount, stranger, self), +1)
        return claim

    def blocked(self, peer: PeerId, amount: int, *, stranger: bool) -> Blocked | None:
        """Return who lacks the resource if `peer` cannot acquire `amount` now, or else None."""
        if self._held[peer] + amount > share_of(self.total, self._peer_share, stranger=stranger):
            return Blocked.PEER
        if self._in_use + amount > self.total:
            return Blocked.EVERYONE
        return Blocked.STRANGERS if stranger and self._held_by_unknown + amount > self.total * UNKNOWN_PEERS_SHARE else None

    def release(self, claim: QuotaShare) -> None:
        self._account(claim, -1)
        self._refusals.freed(claim.peer, holds_more=self._held[claim.peer] > 0)
        if not self._held[claim.peer]:
            del self._held[claim.peer]

    def _account(self, claim: QuotaShare, sign: int) -> None:
        self._held[claim.peer] += sign * claim.amount
        self._in_use += sign * claim.amount
        self._held_by_unknown += sign * claim.amount if claim.stranger else 0


class Quotas:
    """Tracks each peer's use of a node's resources. Every claim must be released here, even after a failure."""

    def __init__(self, limits: Limits) -> None:
        self.budget = KvBudget(limits.kv_bytes, limits.peer_share)
        self._memory_refusals = Refusals()
        self._session_slots = Pool("sessions", limits.sessions, limits.peer_share)
        self._streams = Pool("streams", limits.calls, limits.peer_share)
        self._calls = Pool("calls", limits.calls, limits.peer_share)
        self._places = Pool("places in the queue", limits.waiting, limits.peer_share)
        self._sessions: dict[bytes, QuotaShare] = {}
        self._known: OrderedDict[PeerId, None] = OrderedDict()
        self.is_private = limits.is_private
        self.version = 0
        """Changes whenever a peer's `max_reservation` may have shrunk."""

    def grant(self, kv_bytes: int, request_bytes: int | None = None) -> None:
        """Set the KV cache budget and one request's limit in bytes, which are known only after the weights have been loaded."""
        self.budget.total = kv_bytes
        self.budget.request_bytes = request_bytes
        self.version += 1

    def __contains__(self, session_id: bytes) -> bool:
        """Return whether a session with this id is open or being opened."""
        return session_id in self._sessions

    @property
    def sessions(self) -> int:
        """The number of sessions that are open or being opened."""
        return len(self._sessions)

    @property
    def total_bytes(self) -> int:
        """The node's total KV cache budget in bytes."""
        return self.budget.total

    @property
    def free_bytes(self) -> int:
        return self.budget.free

    def max_reservation(self, peer: PeerId) -> int:
        """Return the maximum bytes of KV cache that one session of `peer` may reserve."""
        return self.budget.max_reservation(stranger=self.is_stranger(peer))

    def ask(self, owner: PeerId, first: int, most: int | None = None) -> KvAllocation:
        """Describe a new session, as `KvBudget.ask` does. Raises OutOfCapacity if it could never fit."""
        return self.budget.ask(owner, first, most, stranger=self.is_stranger(owner))

    def blocked(self, session_id: bytes, owner: PeerId, nbytes: int) -> Blocked | None:
        """Return who else has to wait if a new session of `nbytes` does, or None if it can be opened now."""
        asked = self.ask(owner, nbytes, nbytes)
        return self._session_slots.blocked(owner, 1, stranger=asked.stranger) or self.budget.blocked(session_id, asked)

    def take_place(self, peer: PeerId) -> QuotaShare:
        """Count a place in the queue against the peer's quota. Raises OutOfCapacity at the limit."""
        return self._places.claim(peer, 1, stranger=self.is_stranger(peer))

    def open_session(self, session_id: bytes, owner: PeerId, first: int, most: int | None = None) -> None:
        """Admit a session with `first` bytes of KV cache, which may grow to `most`. Raises OutOfCapacity if it does not fit."""
        self.admit(session_id, self.ask(owner, first, most))

    def admit(self, session_id: bytes, asked: KvAllocation) -> None:
        slot = self._session_slots.claim(asked.owner, 1, stranger=asked.stranger)
        if full := self.budget.open(session_id, asked):
            self._session_slots.release(slot)
            raise self._memory_refusals.later(full.why, asked.owner if full.by_share else None)
        self._sessions[session_id] = slot

    def close_session(self, session_id: bytes) -> None:
        slot = self._sessions.pop(session_id)
        self._session_slots.release(slot)
        self.budget.close(session_id)
        self._memory_refusals.freed(slot.peer, holds_more=self.budget.holds(slot.peer) > 0)

    def to_preempt(self, quiet: Sequence[bytes]) -> list[bytes]:
        """Return the idle sessions to preempt for the oldest waiting session that this would unblock.

        Earlier entries of `quiet` are preferred.
        """
        return next(filter(None, (self.budget.to_preempt(quiet, waiting) for waiting in self.budget.waiting)), [])

    def in_the_way(self, quiet: Sequence[bytes], session_id: bytes, asked: KvAllocation) -> list[bytes]:
        """Return the idle sessions to preempt to admit a new session."""
        match self._session_slots.blocked(asked.owner, 1, stranger=asked.stranger):
            case Blocked.PEER:
                return [each for each in quiet if self._sessions[each].peer == asked.owner][:1]
            case Blocked.STRANGERS:
                return [each for each in quiet if self._sessions[each].stranger][:1]
            case Blocked.EVERYONE:
                return list(quiet[:1])
        return self.budget.to_preempt(quiet, session_id, asked)

    def begin_call(self, peer: PeerId, *, streams: bool) -> QuotaShare:
        """Count an RPC against the peer's quota and return a claim for `end_call`. Raises OutOfCapacity at the limit."""
        return (self._streams if streams else self._calls).claim(peer, 1, stranger=self.is_stranger(peer))

    def end_call(self, claim: QuotaShare) -> None:
        claim.pool.release(claim)

    def mark_known(self, peer: PeerId) -> None:
        """Mark a peer as known because it has completed a session, which entitles it to the full quota."""
        self._known[peer] = None
        self._known.move_to_end(peer)
        if len(self._known) > MAX_KNOWN_PEERS:
            self._known.popitem(last=False)
            self.version += 1

    def is_stranger(self, peer: PeerId) -> bool:
        return not self.is_private and peer not in self._known
