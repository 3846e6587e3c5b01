"""Admission for sessions with a client or a stage of 0.4.0 or earlier, which can neither queue nor be suspended.

Such a session has `held` bytes allocated, and a reservation that lets it grow to `most`. Its id starts with a timestamp, so all
nodes order these sessions alike. A node's state is safe if each reservation fits alongside all younger allocations:

    most[i] + held[i + 1] + held[i + 2] + ... <= total        for every session i, oldest first

A new session is refused, and a growing one waits, unless the resulting state is safe (the banker's algorithm with a fixed
order). The oldest therefore waits for no other of its kind at any stage, which rules out deadlock. A false early timestamp
gives priority in growing until the session ends, but none in admission.

A refused client retries. While others wait, it gets one place in the queue, which its retries keep.
"""

from collections.abc import Iterable, Mapping

from dsd_core.membership.ids import PeerId

RETRY_TURN_SECONDS = 20.0
"""How long a retrying client keeps its admission while other stages refuse it. It asks all at once, which can deadlock."""


class OldPeers:
    """The reservations and the retry turns of these sessions."""

    def __init__(self) -> None:
        self.reservations: dict[bytes, int] = {}
        """The bytes that each open session may grow to."""
        self._turns: dict[bytes, tuple[int, float]] = {}

    def __contains__(self, session_id: bytes) -> bool:
        return session_id in self.reservations

    def oldest_first(self, sessions: Iterable[bytes]) -> list[bytes]:
        """Return the order in which sessions grow. Elastic ones follow, as they were given."""
        return sorted(sessions, key=lambda each: (False, each) if each in self.reservations else (True, b""))

    def safe_budget(self, held: Mapping[bytes, int], session_id: bytes, more: int, most: int) -> int:
        """Return the budget in bytes that keeps the sessions of `held` safe if one, which reserves `most`, gets `more` bytes.

        This is the largest affected sum: those of older sessions, and its own if it is new. It is 0 for the oldest open one.
        """
        youngest_first = sorted(held.keys() & self.reservations.keys(), reverse=True)
        needed, younger = 0, 0
        if session_id not in self.reservations:
            needed = most + sum(held[other] for other in youngest_first if other > session_id)
        for other in youngest_first:
            if other < session_id:
                needed = max(needed, self.reservations[other] + younger + more)
            younger += held[other]
        return needed

    def place_id(self, peer: PeerId) -> bytes:
        """Return the id of a retrying client's place, which is too long to be a session's."""
        return b"retry " + peer.encode()

    def begin_turn(self, session_id: bytes, nbytes: int, admitted_at: float) -> None:
        self._turns[session_id] = nbytes, admitted_at

    def end_turn(self, session_id: bytes, now: float, *, has_computed: bool) -> tuple[int, float] | None:
        """Return the bytes and the time of an admission that the session's client keeps, since it has had no use of it."""
        turn = self._turns.pop(session_id, None)
        return turn if turn and not has_computed and now - turn[1] < RETRY_TURN_SECONDS else None
