"""Who may hold how much of this node: of its memory for sessions, of its sessions, of its streams, and of its other calls.

    one peer            at most `peer_share` of each
    a stranger          at most half of that; it has not been seen to finish a session
    all strangers       at most three quarters together, so that new identities, which cost nothing, cannot lock others out

Of memory a session that grows may have more, where nobody else needs it; see `memory_shares.py`.

A stream may last for hours, and is all that a stranger can hold for long. Gossip is in other calls, which end by themselves, so
no number of streams makes a node seem dead to its swarm.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity, Refused, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.old_names import old_keywords
from dsd_node.memory_shares import STRANGERS_SHARE, MemoryShares, share_of
from dsd_node.retry_hints import RETRY_SECONDS as RETRY_SECONDS
from dsd_node.retry_hints import Refusals

MAX_SESSIONS = 128
"""The most sessions of a node. It takes no more memory for them than so many texts of the model's full length need."""
MAX_CALLS = 1024
"""The most streams of a node, and the most of its other calls."""
PEER_SHARE = 0.25
"""The share of a node's memory, sessions and calls that one peer may hold, unless its owner says otherwise."""
KNOWN_PEERS = 4096
"""The most peers that are remembered to have finished a session, and so are no strangers. The one that was seen longest ago
makes room."""


@dataclass(frozen=True, slots=True)
class Limits:
    """What there is to share out."""

    kv_bytes: int = 0
    """Of memory for sessions; see `Quotas.grant`."""
    sessions: int = MAX_SESSIONS
    calls: int = MAX_CALLS
    """Of streams, and as many of other calls."""
    peer_share: float = PEER_SHARE

    def __post_init__(self) -> None:
        if not 0 < self.peer_share <= 1:
            raise UsageError(f"a peer's share is {self.peer_share}; it must be above 0 and at most 1")


@dataclass(frozen=True, slots=True)
class Claim:
    """What a peer holds of a pool. Hand it back once."""

    peer: PeerId
    amount: int
    stranger: bool
    pool: "Pool"


class Pool:
    """One thing of which there is only so much."""

    def __init__(self, unit: str, total: int, peer_share: float) -> None:
        self._unit = unit
        self.total = total
        self._peer_share = peer_share
        self._held: Counter[PeerId] = Counter()
        self._in_use = 0
        self._with_strangers = 0
        self._refusals = Refusals()

    @property
    def free(self) -> int:
        return self.total - self._in_use

    def claim(self, peer: PeerId, amount: int, *, stranger: bool) -> Claim:
        """Raises OutOfCapacity, with a hint when to try again unless `amount` alone is too much."""
        share = share_of(self.total, self._peer_share, stranger=stranger)
        if amount > share:
            raise OutOfCapacity(f"you may hold {share} {self._unit} here, not {amount}; ask for less, or another node")
        if self._held[peer] + amount > share:
            raise self._refusals.later(f"you hold {self._held[peer]} {self._unit} here, and may hold {share}", peer)
        if self._in_use + amount > self.total:
            raise self._refusals.later(f"the node has given out {self._in_use} of {self.total} {self._unit}")
        if stranger and self._with_strangers + amount > self.total * STRANGERS_SHARE:
            raise self._refusals.later(f"strangers hold {self._with_strangers} of {self.total} {self._unit}; the rest is kept")
        self._book(claim := Claim(peer, amount, stranger, self), +1)
        return claim

    def give_back(self, claim: Claim) -> None:
        self._book(claim, -1)
        self._refusals.freed(claim.peer, holds_more=self._held[claim.peer] > 0)
        if not self._held[claim.peer]:
            del self._held[claim.peer]

    def _book(self, claim: Claim, sign: int) -> None:
        self._held[claim.peer] += sign * claim.amount
        self._in_use += sign * claim.amount
        self._with_strangers += sign * claim.amount * claim.stranger


class Quotas:
    """The node's books. What is claimed here is given back here, whatever became of it."""

    def __init__(self, limits: Limits) -> None:
        self._memory = MemoryShares(limits.kv_bytes, limits.peer_share)
        self._memory_refusals = Refusals()
        self._growing: dict[bytes, asyncio.Future[None]] = {}
        """Sessions that wait until they may grow."""
        self._places = Pool("sessions", limits.sessions, limits.peer_share)
        self._streams = Pool("streams", limits.calls, limits.peer_share)
        self._calls = Pool("calls", limits.calls, limits.peer_share)
        self._sessions: dict[bytes, Claim] = {}
        self._known: OrderedDict[PeerId, None] = OrderedDict()

    def grant(self, kv_bytes: int) -> None:
        """So much memory is there for sessions from now on: how much is known only when the span has taken its own."""
        self._memory.total = kv_bytes

    def __contains__(self, session_id: bytes) -> bool:
        """Whether a session of this id is open or being opened."""
        return session_id in self._sessions

    @property
    def sessions(self) -> int:
        """That are open or being opened."""
        return len(self._sessions)

    @property
    def total_bytes(self) -> int:
        """Of memory for sessions."""
        return self._memory.total

    @property
    def free_bytes(self) -> int:
        return self._memory.free

    def largest_promise(self, peer: PeerId) -> int:
        """The most bytes that a session of this peer may grow to."""
        return self._memory.largest_promise(stranger=peer not in self._known)

    @old_keywords(nbytes="first")
    def open_session(self, session_id: bytes, owner: PeerId, first: int, most: int | None = None) -> None:
        """Claim a place for a session, and `first` bytes; with `most` it may grow to as many. Raises OutOfCapacity."""
        stranger = owner not in self._known
        place = self._places.claim(owner, 1, stranger=stranger)
        try:
            full = self._memory.open(session_id, self._memory.ask(owner, first, most, stranger=stranger))
            if full is not None:
                raise self._memory_refusals.later(full.why, owner if full.by_share else None)
        except OutOfCapacity:
            self._places.give_back(place)
            raise
        self._sessions[session_id] = place

    async def grow(self, session_id: bytes, nbytes: int) -> None:
        """Returns when the session holds so many bytes in all. That may take until others have ended, but it will come. Raises
        OutOfCapacity for more than the session's most, and Refused when it is closed. A session asks once at a time."""
        if self._memory.grow(session_id, nbytes):
            return
        grown = self._growing[session_id] = asyncio.get_running_loop().create_future()
        try:
            await grown
        except asyncio.CancelledError:
            if self._growing.pop(session_id, None) is not None:
                self._memory.stop_waiting(session_id)
            raise

    def close_session(self, session_id: bytes) -> None:
        place = self._sessions.pop(session_id)
        self._places.give_back(place)
        if (waiting := self._growing.pop(session_id, None)) is not None and not waiting.done():
            waiting.set_exception(Refused("the session was closed while it waited for memory; open a new one"))
        for grown_id in self._memory.close(session_id):
            grown = self._growing.pop(grown_id)
            if not grown.done():
                grown.set_result(None)
        self._memory_refusals.freed(place.peer, holds_more=self._memory.holds(place.peer) > 0)

    def to_close(self, quiet: Sequence[bytes]) -> list[bytes]:
        """Which of the quiet sessions have to be closed for the eldest that waits to grow and can be helped so, the first ones
        rather than the last."""
        return next(filter(None, (self._memory.to_close(quiet, waiting) for waiting in self._memory.waiting)), [])

    def to_close_for(
        self, quiet: Sequence[bytes], session_id: bytes, owner: PeerId, first: int, most: int | None = None
    ) -> list[bytes]:
        """The same for a session that is about to be opened. Raises OutOfCapacity if there will never be room for it."""
        asked = self._memory.ask(owner, first, most, stranger=owner not in self._known)
        return self._memory.to_close(quiet, session_id, asked)

    def begin_call(self, peer: PeerId, *, streams: bool) -> Claim:
        """Raises OutOfCapacity. Hand the claim to `end_call`."""
        return (self._streams if streams else self._calls).claim(peer, 1, stranger=peer not in self._known)

    def end_call(self, claim: Claim) -> None:
        claim.pool.give_back(claim)

    def remember(self, peer: PeerId) -> None:
        """It was seen to finish a session, so it is no stranger any more."""
        self._known[peer] = None
        self._known.move_to_end(peer)
        if len(self._known) > KNOWN_PEERS:
            self._known.popitem(last=False)
