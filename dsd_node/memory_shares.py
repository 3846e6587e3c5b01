"""Who may take how much of a node's memory for sessions, so that all that were let in can end.

A session holds some bytes, and was promised a most up to which it grows. Sessions have an order that is the same at all nodes:
that of their ids, which begin with a time. The state of a node is safe if it has room for each session's most beside all that
younger sessions hold:

    most[i] + held[i + 1] + held[i + 2] + ... <= total        for every session i, the eldest first

Then each can grow to its most with what is free and what those before it give back (the banker's algorithm with a fixed order).
A session is let in, and grows, only into a safe state; else it is refused, or waits. When a session grows, only the sums of
older ones become larger. So the eldest of all sessions waits at no stage of its chain; it ends, and the next one is the eldest.

However many promises there are, together they cost others no more than the largest. Shares are further limits on the same sums.
They don't hold the eldest up either, so they may delay a session, but never keep it from ending:

    a peer's share    counts what is held. Whoever has reached his may go on, and open more, in a node that is smaller by
                      `RESERVE`. A session that does not grow has to fit into the share: most of what it reserves is never used.
    strangers         are safe among themselves in three quarters of the node, so that those who are known find the rest.
    a promise         leaves `RESERVE`. Else one session that holds a byte could keep everybody out.

A session is best opened with a few hundred positions, and grows for a long prompt too: whoever is in has a place in the order,
while smaller sessions may always take the room for a large beginning. With less than a short answer needs, too many are let in,
and wait. The time in its id is best that at which its chain is opened: a session that is older than others when it comes has to
find room for its most beside all that they hold.

Who lies about the time, or has a clock that is behind, comes first until he ends. Whose clock is ahead waits for all that come
in the meantime. What is kept of ended sessions is free room here. A session that makes no progress, whatever it sends, should
count as quiet: `to_close` says which quiet ones have to go for one that waits.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId

STRANGERS_SHARE = 0.75
"""The share of a node that all strangers may hold together. New identities cost nothing, so the rest is kept for known
peers."""
RESERVE = 1 / 8
"""The share of a node that stays for others when a peer takes more than its own, or is promised much. Without it one session
that holds a byte could keep everybody out."""


def share_of(total: int, peer_share: float, *, stranger: bool) -> int:
    """What one peer may hold of anything that a node has so much of."""
    return int(total * peer_share * (0.5 if stranger else 1.0))


@dataclass(slots=True)
class Holding:
    """What a session has of the memory, in bytes."""

    owner: PeerId
    stranger: bool
    """Whether its owner was one when it was opened."""
    most: int
    grows: bool
    wanted: int
    """To hold in all. More than `held` while it waits."""
    held: int = 0


@dataclass(frozen=True, slots=True)
class Full:
    """Why there is no room now."""

    why: str
    by_share: bool
    """Because the caller has reached his share. There may be room for others."""


class MemoryShares:
    """The node's memory for sessions, and what each of them holds and was promised of it."""

    def __init__(self, total: int, peer_share: float) -> None:
        self.total = total
        self._peer_share = peer_share
        self._sessions: dict[bytes, Holding] = {}

    @property
    def free(self) -> int:
        return self.total - sum(holding.held for holding in self._sessions.values())

    @property
    def waiting(self) -> list[bytes]:
        """Sessions that wait to grow, the eldest first."""
        return sorted(session_id for session_id, holding in self._sessions.items() if holding.wanted > holding.held)

    def holds(self, peer: PeerId) -> int:
        return sum(holding.held for holding in self._sessions.values() if holding.owner == peer)

    def largest_promise(self, *, stranger: bool) -> int:
        """The most bytes that one session may grow to."""
        return max(share_of(self.total, self._peer_share, stranger=stranger), int(self._room(stranger) * (1 - RESERVE)))

    def ask(self, owner: PeerId, first: int, most: int | None = None, *, stranger: bool) -> Holding:
        """What a session would have that begins with `first` bytes and grows to `most`; without `most` it does not grow. Raises
        OutOfCapacity for what there will never be room for."""
        share = share_of(self.total, self._peer_share, stranger=stranger)
        limit = share if most is None else self.largest_promise(stranger=stranger)
        holding = Holding(owner, stranger, max(first, most or 0), grows=most is not None, wanted=first)
        if holding.most > limit:
            asked = f"{holding.most}; ask for less, or another node"
            raise OutOfCapacity(f"you may hold {limit} bytes for sessions here, not {asked}")
        return holding

    def open(self, session_id: bytes, asked: Holding) -> Full | None:
        """Let a session in, or say why not."""
        full = self._obstacle(session_id, asked)
        if full is None:
            asked.held = asked.wanted
            self._sessions[session_id] = asked
        return full

    def grow(self, session_id: bytes, nbytes: int) -> bool:
        """Whether the session holds so many bytes in all from now on. Else it waits, and `close` says when it has grown.
        Raises OutOfCapacity for more than it was promised."""
        holding = self._sessions[session_id]
        if nbytes > holding.most:
            raise OutOfCapacity(f"the session was promised {holding.most} bytes, not {nbytes}; open a larger one")
        holding.wanted = max(nbytes, holding.held)
        return self._try_to_grow(session_id)

    def stop_waiting(self, session_id: bytes) -> None:
        holding = self._sessions[session_id]
        holding.wanted = holding.held

    def close(self, session_id: bytes) -> list[bytes]:
        """The session gives back what it holds. Returns those that had to wait and have grown, the eldest first."""
        del self._sessions[session_id]
        return [waiting for waiting in self.waiting if self._try_to_grow(waiting)]

    def to_close(self, quiet: Sequence[bytes], session_id: bytes, asked: Holding | None = None) -> list[bytes]:
        """Which quiet sessions have to be closed, the first ones rather than the last, so that a session can grow as it waits
        to, or can be opened with what it has `asked` for. None if it need not wait, or would have to wait nevertheless."""
        holding = asked or self._sessions[session_id]
        closed = [other_id for other_id in quiet if other_id != session_id]
        if self._obstacle(session_id, holding) is None or self._obstacle(session_id, holding, without=closed) is not None:
            return []
        for spared in closed[::-1]:
            fewer = [other_id for other_id in closed if other_id != spared]
            if self._obstacle(session_id, holding, without=fewer) is None:
                closed = fewer
        return closed

    def _try_to_grow(self, session_id: bytes) -> bool:
        holding = self._sessions[session_id]
        if self._obstacle(session_id, holding) is not None:
            return False
        holding.held = holding.wanted
        return True

    def _obstacle(self, session_id: bytes, asking: Holding, *, without: Collection[bytes] = ()) -> Full | None:
        """What keeps a session, which may be a new one, from holding what it wants. Some others are taken to be gone."""
        more = asking.wanted - asking.held
        others = {other_id: holding for other_id, holding in self._sessions.items() if other_id not in without}
        own = sum(holding.held for holding in others.values() if holding.owner == asking.owner)
        share = share_of(self.total, self._peer_share, stranger=asking.stranger)
        by_share = own + more > share
        if by_share and not asking.grows:
            return Full(f"you hold {own} bytes for sessions here, and may hold {share}", by_share)

        part = 1 - RESERVE if by_share else 1.0
        if self._needed(others, session_id, asking) > self.total * part:
            given = self.total - self.free
            return Full(f"the node has given out {given} of {self.total} bytes for sessions, and promised the rest", by_share)
        strangers = {other_id: holding for other_id, holding in others.items() if holding.stranger}
        if asking.stranger and self._needed(strangers, session_id, asking) > self._room(stranger=True) * part:
            held = sum(holding.held for holding in strangers.values())
            return Full(f"strangers hold {held} of {self.total} bytes for sessions; the rest is kept or promised", by_share)
        return None

    def _needed(self, others: dict[bytes, Holding], session_id: bytes, asking: Holding) -> int:
        """The largest of the sums that become larger when a session holds what it wants: those of older ones, and its own if it
        is new. 0 for the eldest, which need not ask."""
        needed, younger = 0, 0
        if session_id not in self._sessions:
            needed = asking.most + sum(holding.held for other_id, holding in others.items() if other_id > session_id)
        for other_id in sorted(others, reverse=True):
            if other_id < session_id:
                needed = max(needed, others[other_id].most + younger + asking.wanted - asking.held)
            younger += others[other_id].held
        return needed

    def _room(self, stranger: bool) -> float:
        return self.total * (STRANGERS_SHARE if stranger else 1.0)
