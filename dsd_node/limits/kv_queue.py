"""The queue for KV cache: requests that do not fit are admitted in order of arrival, as the node's own clock sees it.

    waiting --> admitted --> opened
        \\-----------\\--> left, or lapsed

Unfinished answers and the requests of the node's owner go first, but leave every fourth admission to the others. A request that
does not fit holds up all behind it, so small ones cannot starve it, unless it waits only for its own peer's quota.

Clients of 0.4.0 and earlier know no queue, and retry. While others wait, such a client gets one place, which its retries keep.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum

from dsd_core.errors import OutOfCapacity, Refused
from dsd_core.membership.ids import PeerId
from dsd_node.limits.kv_budget import Blocked
from dsd_node.limits.quotas import MAX_SESSIONS, Claim, Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS

LEASE_SECONDS = 10.0
"""How long a place outlasts its caller's last call. A caller that freezes or loses power delays the others by this much."""
RETURN_SECONDS = 5.0
"""How long a place is kept for a caller that is expected back: one that retries, or whose session was suspended."""
RETRY_TURN_SECONDS = 20.0
"""How long a retrying client keeps its admission while other stages refuse it. It asks all at once, which can deadlock."""
MAX_PREFERRED_RUN = 3
"""The most preferred requests that are admitted in a row while another waits."""
RESUME_SECONDS = 60.0
"""How long after a session's end its answer may be resumed from the front of the queue."""


class Rank(IntEnum):
    RESUMED = 0
    OWNER = 1
    OTHER = 2


@dataclass(eq=False, slots=True)
class Place:
    """A request for `nbytes` of KV cache that has no open session yet."""

    session_id: bytes
    peer: PeerId
    nbytes: int
    rank: Rank
    quota: Claim | None = None
    """Its share of the queue's length, while it waits."""
    admitted_at: float | None = None
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once it is admitted or removed."""
    lapse: asyncio.TimerHandle | None = None


class KvQueue:
    """Admits the sessions of a stage to its `Quotas`."""

    def __init__(self, quotas: Quotas) -> None:
        self._quotas = quotas
        quotas.on_freed = self._on_freed
        self._places: dict[bytes, Place] = {}
        """The waiting and admitted places, in order of arrival."""
        self._unused: dict[bytes, int] = {}
        """The bytes of each admitted session that has not begun to allocate them."""
        self._resumable: OrderedDict[bytes, tuple[PeerId, float]] = OrderedDict()
        """The peer of each open or lately closed session, and until when it may be resumed."""
        self._retry_turns: dict[bytes, Place] = {}
        """The places of retrying clients, by the id of the session that has taken each and has computed nothing yet."""
        self._preferred_run = 0
        self._is_backend_full = False
        self._is_paused = False

    @property
    def waiting(self) -> int:
        return sum(place.admitted_at is None for place in self._places.values())

    @property
    def admitted(self) -> int:
        """The number of requests that hold KV cache while they queue at later stages."""
        return len(self._places) - self.waiting

    @property
    def unused_bytes(self) -> int:
        """The KV cache that is reserved but still free. Cached prefixes may stay there, since one is about to be needed."""
        return sum(self._unused.values())

    def get(self, session_id: bytes, peer: PeerId) -> Place | None:
        place = self._places.get(session_id)
        return place if place is not None and place.peer == peer else None

    def join(self, session_id: bytes, peer: PeerId, nbytes: int, *, is_owner: bool = False, resumes: bytes = b"") -> Place:
        """Add a request. Raises OutOfCapacity if the queue is full or the request could never fit."""
        if session_id in self._places or session_id in self._quotas:
            raise Refused("this session id is already in use; generate another")
        self._quotas.ask(peer, nbytes, nbytes)
        resumed_by, until = self._resumable.get(resumes, (None, 0.0))
        if resumed_by == peer and _now() < until:
            del self._resumable[resumes]
            place = self._add(Place(session_id, peer, nbytes, Rank.RESUMED), LEASE_SECONDS)
            self.leave(self.get(_held_id(resumes), peer))
            return place
        place = Place(session_id, peer, nbytes, Rank.OWNER if is_owner else Rank.OTHER, self._quotas.take_place(peer))
        return self._add(place, LEASE_SECONDS)

    def renew(self, place: Place, seconds: float | None = None) -> None:
        if place.lapse is not None:
            place.lapse.cancel()
        place.lapse = asyncio.get_running_loop().call_later(seconds or LEASE_SECONDS, self.leave, place)

    async def wait(self, place: Place, seconds: float) -> None:
        """Wait at most `seconds` until a place is admitted or removed. A caller that hangs up meanwhile leaves the queue."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await place.settled.wait()
        except asyncio.CancelledError:
            self.leave(place)
            raise

    def position(self, place: Place) -> int:
        """Return 1 for the next request to be admitted, and 0 for one that is."""
        return 0 if place.admitted_at is not None else self._in_order().index(place) + 1

    def leave(self, place: Place | None) -> None:
        self._remove(place)
        self.advance()

    def open(
        self, session_id: bytes, peer: PeerId, first: int, most: int | None, *, is_elastic: bool, is_owner: bool = False
    ) -> None:
        """Reserve KV cache for an opening session: that of its place, or else any that nobody waits for.

        Raises OutOfCapacity otherwise. After this, `Quotas.close_session` must be called.
        """
        self._quotas.ask(peer, first, most)
        if session_id in self._places and not (is_elastic and self.get(session_id, peer)):
            raise Refused("this session id is already in use; generate another")
        place = self.get(session_id if is_elastic else _retry_id(peer), peer)
        if place is None or place.admitted_at is None:
            if self.waiting:
                raise self._refusal(peer, first, is_elastic=is_elastic, is_owner=is_owner)
            self._quotas.open_session(session_id, peer, first, most, is_elastic=is_elastic)
        elif is_elastic and first <= place.nbytes:
            self._forget(place)
        else:
            self._exchange(place, session_id, first, most, is_elastic=is_elastic)
        self._unused[session_id] = first
        self._resumable[session_id] = peer, math.inf
        while len(self._resumable) > 2 * MAX_SESSIONS:
            self._resumable.popitem(last=False)

    def note_allocating(self, session_id: bytes, shared_bytes: int = 0) -> None:
        """Note that a session uses its reservation, except for `shared_bytes` that a cached prefix still counts."""
        self._unused.pop(session_id, None)
        if shared_bytes:
            self._unused[session_id] = shared_bytes

    def note_served(self, session_id: bytes) -> None:
        """Note that a session has been computed, so that its client has had its turn."""
        self._retry_turns.pop(session_id, None)

    def hold(self, session_id: bytes, peer: PeerId, nbytes: int, *, is_backend_full: bool = False) -> None:
        """Keep the front of the queue for a session that has to end for lack of KV cache, until its client resumes it.

        If the backend has refused what the budget allowed, nothing is admitted until another session ends.
        """
        self._is_backend_full |= is_backend_full
        self._resumable[session_id] = peer, _now() + RESUME_SECONDS
        self._remove(self._places.get(_held_id(session_id)))
        self._add(Place(_held_id(session_id), peer, nbytes, Rank.RESUMED), RETURN_SECONDS)

    def withdraw_admission(self) -> None:
        """Free the KV cache of the latest admitted request for a session that can neither grow nor be suspended.

        That request may be waiting for the same session at a later stage. Its client joins again when it renews the place.
        """
        self.leave(next((place for place in reversed(self._places.values()) if place.admitted_at is not None), None))

    def to_preempt(self, quiet: Sequence[bytes]) -> list[bytes]:
        """Return the idle sessions in `quiet` whose KV cache would admit the first request."""
        if not quiet or not (order := self._in_order()):
            return []
        if self._is_backend_full:
            return [quiet[0]]
        first = order[0]
        return self._quotas.to_preempt_for(quiet, first.session_id, first.peer, first.nbytes, first.nbytes, is_elastic=True)

    def advance(self) -> None:
        """Admit the requests whose turn it is."""
        while not (self._is_paused or self._is_backend_full) and (place := self._next()):
            most = self._quotas.max_reservation(place.peer)
            self._quotas.open_session(place.session_id, place.peer, place.nbytes, most, is_elastic=True)
            overtakes = any(other.rank is Rank.OTHER for other in self._in_order()) and place.rank is not Rank.OTHER
            self._preferred_run = self._preferred_run + 1 if overtakes else 0
            self._unused[place.session_id], place.admitted_at = place.nbytes, _now()
            self._settle(place)

    def close(self) -> None:
        """Remove all places, and admit none from now on."""
        self._is_paused = True
        for place in list(self._places.values()):
            self._remove(place)

    def _in_order(self) -> list[Place]:
        waiting = [place for place in self._places.values() if place.admitted_at is None]
        order = sorted((place for place in waiting if place.rank is not Rank.OTHER), key=lambda place: place.rank)
        first = max(0, MAX_PREFERRED_RUN - self._preferred_run)
        for index, place in enumerate(place for place in waiting if place.rank is Rank.OTHER):
            order.insert(first + index * (MAX_PREFERRED_RUN + 1), place)
        return order

    def _next(self) -> Place | None:
        peers, are_strangers_blocked = set[PeerId](), False
        for place in self._in_order():
            if place.peer in peers or (are_strangers_blocked and self._quotas.is_stranger(place.peer)):
                continue
            try:
                blocked = self._quotas.blocked(place.session_id, place.peer, place.nbytes)
            except OutOfCapacity:  # Its quota has shrunk. It learns that when it joins again.
                self._remove(place)
                continue
            if blocked in (None, Blocked.EVERYONE):
                return None if blocked else place
            peers.add(place.peer)
            are_strangers_blocked |= blocked is Blocked.STRANGERS
        return None

    def _refusal(self, peer: PeerId, nbytes: int, *, is_elastic: bool, is_owner: bool) -> OutOfCapacity:
        """Return the refusal of a session that would overtake the queue. A client that cannot queue gets or keeps its place."""
        why = f"{self.waiting} requests are waiting for KV cache here"
        if not is_elastic:
            with suppress(OutOfCapacity):
                place = self._places.get(_retry_id(peer)) or self.join(_retry_id(peer), peer, nbytes, is_owner=is_owner)
                self.renew(place, RETURN_SECONDS)
                return OutOfCapacity(f"{why}; try again later, or another node", retry_after=RETRY_SECONDS)
        return OutOfCapacity(f"{why}; join the queue", retry_after=RETRY_SECONDS) if is_elastic else self._quotas.refusal(why)

    def _exchange(self, place: Place, session_id: bytes, first: int, most: int | None, *, is_elastic: bool) -> None:
        """Open a session in place of an admitted request of another size or kind, before any other is admitted."""
        self._is_paused = True
        try:
            self._remove(place)
            self._quotas.open_session(session_id, place.peer, first, most, is_elastic=is_elastic)
            if not is_elastic:
                self._retry_turns[session_id] = place
        except OutOfCapacity:
            if not is_elastic:
                self._give_back(place)
            raise
        finally:
            self._is_paused = False
            self.advance()

    def _give_back(self, turn: Place) -> None:
        """Let a retrying client keep its admission, since it has had no use of it."""
        assert turn.admitted_at is not None, "only an admitted place is exchanged"
        if _now() - turn.admitted_at >= RETRY_TURN_SECONDS or turn.session_id in self._places:
            return
        with suppress(OutOfCapacity):
            self._quotas.open_session(turn.session_id, turn.peer, turn.nbytes, turn.nbytes, is_elastic=True)
            self._places[turn.session_id], self._unused[turn.session_id] = turn, turn.nbytes
            self.renew(turn, RETURN_SECONDS)

    def _on_freed(self, session_id: bytes) -> None:
        self._unused.pop(session_id, None)
        if _held_id(session_id) not in self._places or not self._quotas.sessions:  # A refused session itself frees nothing.
            self._is_backend_full = False
        if entry := self._resumable.pop(session_id, None):
            self._resumable[session_id] = entry[0], _now() + RESUME_SECONDS
        if (turn := self._retry_turns.pop(session_id, None)) and not self._is_paused:
            self._give_back(turn)
        self.advance()

    def _add(self, place: Place, seconds: float) -> Place:
        self._places[place.session_id] = place
        self.renew(place, seconds)
        self.advance()
        return place

    def _settle(self, place: Place) -> None:
        place.settled.set()
        if place.quota is not None:
            place.quota.pool.release(place.quota)
            place.quota = None

    def _forget(self, place: Place) -> None:
        del self._places[place.session_id]
        self._settle(place)
        if place.lapse is not None:
            place.lapse.cancel()

    def _remove(self, place: Place | None) -> None:
        if place is None or self._places.get(place.session_id) is not place:
            return
        self._forget(place)
        if place.admitted_at is not None:
            self._quotas.close_session(place.session_id)


def _retry_id(peer: PeerId) -> bytes:
    """Return the id of a retrying client's place. Like `_held_id`, it is too long to be a session's."""
    return b"retry " + peer.encode()


def _held_id(session_id: bytes) -> bytes:
    return b"held " + session_id


def _now() -> float:
    return asyncio.get_running_loop().time()
