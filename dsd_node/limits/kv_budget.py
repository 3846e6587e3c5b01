"""The KV cache budget: which sessions fit, and which may grow.

A stage's session reserves only what it holds, which at first is its prompt and some headroom. It grows into free memory, and
waits if there is none. Nothing is admitted while one waits. A drafter's session has a fixed size.

Fairness quotas can delay a session, but cannot keep it from finishing:

    per-peer share    counts allocated bytes. A peer above its share may still open sessions, within a budget reduced to
                      `REQUEST_SHARE` unless it is alone. A fixed-size session must fit in the share, since it uses little
                      of its allocation.
    unknown peers     together hold at most three quarters of the budget, which leaves the rest to known peers.
    one session       has at most the planned context. In a public swarm, that leaves others a part of the KV cache.

The prefix cache counts as free memory here.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import REQUEST_SHARE

UNKNOWN_PEERS_SHARE = 0.75
"""The fraction of a resource that all unknown peers may hold together. Identities are free to create, so the rest is reserved
for known peers."""


def share_of(total: int, peer_share: float, *, stranger: bool) -> int:
    """Return one peer's quota of a resource of size `total`. An unknown peer gets half the usual share."""
    return int(total * peer_share * (0.5 if stranger else 1.0))


class Blocked(Enum):
    """The peers that lack a resource."""

    PEER = auto()
    """Only the peer that asks is affected, because of what it holds itself."""
    STRANGERS = auto()
    EVERYONE = auto()


@dataclass(slots=True)
class KvAllocation:
    """A session's KV cache allocation, in bytes."""

    owner: PeerId
    stranger: bool
    """Whether the owner was an unknown peer when the session was opened."""
    most: int
    """The limit to which the session may grow. It is not reserved."""
    grows: bool
    wanted: int
    """The total bytes that the session has requested. This exceeds `held` while it waits to grow."""
    held: int = 0


@dataclass(frozen=True, slots=True)
class Full:
    """The reason why a KV cache allocation cannot be granted now."""

    why: str
    by_share: bool
    """Whether the allocation would exceed the caller's share. Other peers may still be admitted."""


class KvBudget:
    """A node's KV cache budget, with the allocation of each session."""

    def __init__(self, total: int, peer_share: float, request_bytes: int | None = None) -> None:
        self.total = total
        self.request_bytes = request_bytes
        """The most that one session of a known peer may reserve; None for REQUEST_SHARE of the total."""
        self._peer_share = peer_share
        self.sessions: dict[bytes, KvAllocation] = {}

    @property
    def free(self) -> int:
        return self.total - sum(holding.held for holding in self.sessions.values())

    @property
    def waiting(self) -> list[bytes]:
        """The ids of the sessions that are waiting to grow, in order of admission."""
        return [each for each, holding in self.sessions.items() if holding.wanted > holding.held]

    def holds(self, peer: PeerId) -> int:
        return sum(holding.held for holding in self.sessions.values() if holding.owner == peer)

    def max_reservation(self, *, stranger: bool) -> int:
        """Return the maximum bytes that one session may reserve."""
        share = share_of(self.total, self._peer_share, stranger=stranger)
        usual = max(share, int(self._capacity(stranger) * REQUEST_SHARE))
        if self.request_bytes is None:
            return usual
        return min(usual, self.request_bytes) if stranger else self.request_bytes

    def ask(self, owner: PeerId, first: int, most: int | None = None, *, stranger: bool) -> KvAllocation:
        """Build the allocation request of a session that starts with `first` bytes and may grow to `most`.

        Without `most`, its size is fixed. Raises OutOfCapacity if the request could never be granted.
        """
        share = share_of(self.total, self._peer_share, stranger=stranger)
        limit = share if most is None else self.max_reservation(stranger=stranger)
        holding = KvAllocation(owner, stranger, max(first, most or 0), most is not None, wanted=first)
        if holding.most > limit:
            cause = f"you may hold {limit} bytes of KV cache here, not {holding.most}"
            raise OutOfCapacity(cause, "ask for less, or another node")
        return holding

    def open(self, session_id: bytes, asked: KvAllocation) -> Full | None:
        """Admit a session and return None, or return the reason for refusing it."""
        if self.waiting:
            return Full("running sessions are waiting for KV cache", by_share=False)
        full = self._obstacle(session_id, asked)
        if full is None:
            asked.held = asked.wanted
            self.sessions[session_id] = asked
        return full

    def blocked(self, session_id: bytes, asked: KvAllocation) -> Blocked | None:
        """Return who else has to wait if a new session does, or None if it fits."""
        if self.waiting:
            return Blocked.EVERYONE
        if self._obstacle(session_id, asked) is None:
            return None
        others = {other_id for other_id, holding in self.sessions.items() if holding.owner != asked.owner}
        if self._obstacle(session_id, asked, without=others):
            return Blocked.PEER
        known = {other_id for other_id, holding in self.sessions.items() if not holding.stranger}
        return Blocked.STRANGERS if asked.stranger and self._obstacle(session_id, asked, without=known) else Blocked.EVERYONE

    def grow(self, session_id: bytes, nbytes: int) -> bool:
        """Try to grow a session's allocation to `nbytes` in total, and return whether that succeeded.

        If not, the session waits until `close` reports that it has grown. Raises OutOfCapacity beyond its limit.
        """
        holding = self.sessions[session_id]
        if nbytes > holding.most:
            raise OutOfCapacity(f"the session may grow to {holding.most} bytes, not {nbytes}", "open a larger one")
        holding.wanted = max(nbytes, holding.held)
        return self._try_to_grow(session_id)

    def stop_waiting(self, session_id: bytes) -> None:
        holding = self.sessions[session_id]
        holding.wanted = holding.held

    def close(self, session_id: bytes) -> list[bytes]:
        """Free a session's allocation. Return the waiting sessions that have grown as a result, oldest first."""
        del self.sessions[session_id]
        return [waiting for waiting in self.waiting if self._try_to_grow(waiting)]

    def to_preempt(self, quiet: Sequence[bytes], session_id: bytes, asked: KvAllocation | None = None) -> list[bytes]:
        """Return the idle sessions to preempt so that a waiting session can grow, or a new one (`asked`) can be admitted.

        Earlier entries of `quiet` are preferred. The list is empty if preemption is unnecessary or would not be enough.
        """
        holding = asked or self.sessions[session_id]
        closed = [other_id for other_id in quiet if other_id != session_id]
        if self._obstacle(session_id, holding) is None or self._obstacle(session_id, holding, without=closed) is not None:
            return []
        for spared in closed[::-1]:
            fewer = [other_id for other_id in closed if other_id != spared]
            if self._obstacle(session_id, holding, without=fewer) is None:
                closed = fewer
        return closed

    def _try_to_grow(self, session_id: bytes) -> bool:
        holding = self.sessions[session_id]
        if self._obstacle(session_id, holding) is not None:
            return False
        holding.held = holding.wanted
        return True

    def _obstacle(self, session_id: bytes, asking: KvAllocation, *, without: Collection[bytes] = ()) -> Full | None:
        """Return why a new or growing session cannot be granted its request, or None. Sessions in `without` are ignored."""
        more = asking.wanted - asking.held
        others = {other_id: holding for other_id, holding in self.sessions.items() if other_id not in without}
        own = sum(holding.held for holding in others.values() if holding.owner == asking.owner)
        share = share_of(self.total, self._peer_share, stranger=asking.stranger)
        by_share = own + more > share
        if by_share and not asking.grows:
            return Full(f"you hold {own} bytes of KV cache here, and may hold {share}", by_share)

        # What admission leaves free lets running sessions grow.
        is_alone = not others.keys() - {session_id}
        part = REQUEST_SHARE if by_share and not (is_alone or asking.held) else 1.0
        if more + sum(holding.held for holding in others.values()) > self.total * part:
            given = self.total - self.free
            return Full(f"the node has allocated {given} of {self.total} bytes of KV cache, and reserved the rest", by_share)
        by_strangers = sum(holding.held for holding in others.values() if holding.stranger)
        if asking.stranger and more + by_strangers > self._capacity(stranger=True) * part:
            return Full(f"unknown peers hold {by_strangers} of {self.total} bytes of KV cache; the rest is reserved", by_share)
        return None

    def _capacity(self, stranger: bool) -> float:
        return self.total * (UNKNOWN_PEERS_SHARE if stranger else 1.0)
