"""The queue for KV cache: requests that do not fit are admitted in order of arrival.

Unfinished answers and the requests of the node's owner go first, but leave every fourth admission to the others. A request that
does not fit holds up all behind it, so small ones cannot starve it, unless it waits only for its own peer's quota.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum

from dsd_core.membership.ids import PeerId
from dsd_node.limits.kv_budget import Blocked
from dsd_node.limits.quotas import Quotas, QuotaShare

MAX_PREFERRED_RUN = 3
"""The most preferred requests that are admitted in a row while another waits."""


class Rank(IntEnum):
    RESUMED = 0
    OWNER = 1
    OTHER = 2


@dataclass(eq=False, slots=True)
class QueuePlace:
    """A request for `nbytes` of KV cache that has no open session yet."""

    session_id: bytes
    peer: PeerId
    nbytes: int
    rank: Rank
    lapses_at: float
    has_begun: bool = False
    """Whether it continues an unfinished answer, from this stage or from another."""
    quota: QuotaShare | None = None
    """The request's share of the queue's length, while it waits."""
    admitted_at: float | None = None


class KvQueue:
    """The places of a `SessionAdmission`, in order of arrival."""

    def __init__(self, quotas: Quotas) -> None:
        self._quotas = quotas
        self.waiting: dict[bytes, QueuePlace] = {}
        self.admitted: dict[bytes, QueuePlace] = {}
        """The requests that hold KV cache here while they queue at later stages."""
        self._preferred_run = 0

    def get(self, session_id: bytes, peer: PeerId) -> QueuePlace | None:
        place = self.waiting.get(session_id) or self.admitted.get(session_id)
        return place if place is not None and place.peer == peer else None

    def position(self, place: QueuePlace) -> int:
        """Return 1 for the next request to be admitted, and 0 for one that is."""
        return 0 if place.admitted_at is not None else self._in_order().index(place) + 1

    def heads(self) -> Iterator[tuple[QueuePlace, Blocked | None]]:
        """Yield the requests that no earlier one holds up, each with who lacks its KV cache, or None if it fits."""
        peers, are_strangers_blocked = set[PeerId](), False
        for place in self._in_order():
            if place.peer in peers or (are_strangers_blocked and self._quotas.is_stranger(place.peer)):
                continue
            blocked = self._quotas.blocked(place.session_id, place.peer, place.nbytes)
            yield place, blocked
            if blocked in (None, Blocked.EVERYONE):
                return
            peers.add(place.peer)
            are_strangers_blocked |= blocked is Blocked.STRANGERS

    def advance(self, now: float) -> None:
        """Admit the requests whose turn it is."""
        while place := next((place for place, blocked in self.heads() if not blocked), None):
            overtakes = place.rank is not Rank.OTHER and any(other.rank is Rank.OTHER for other in self.waiting.values())
            self._preferred_run = self._preferred_run + 1 if overtakes else 0
            self.remove(place.session_id, place.peer)
            self._admit(place, now)

    def _admit(self, place: QueuePlace, at: float) -> None:
        """Reserve KV cache for a place that is not in the queue. Raises OutOfCapacity."""
        most = self._quotas.max_reservation(place.peer)
        self._quotas.admit(place.session_id, self._quotas.ask(place.peer, place.nbytes, most))
        self.admitted[place.session_id], place.admitted_at = place, at

    def remove(self, session_id: bytes, peer: PeerId) -> None:
        """Remove a place and free what it holds, if `peer` has one with this id."""
        if self.get(session_id, peer) is None:
            return
        if self.admitted.pop(session_id, None):
            self._quotas.close_session(session_id)
        elif quota := self.waiting.pop(session_id).quota:
            quota.pool.release(quota)

    def _in_order(self) -> list[QueuePlace]:
        waiting = self.waiting.values()
        order = sorted((place for place in waiting if place.rank is not Rank.OTHER), key=lambda place: place.rank)
        first = max(0, MAX_PREFERRED_RUN - self._preferred_run)
        for index, place in enumerate(place for place in waiting if place.rank is Rank.OTHER):
            order.insert(first + index * (MAX_PREFERRED_RUN + 1), place)
        return order
