"""The state machine that admits, preempts, suspends and drains a stage's sessions. Time is an argument, and it does no I/O.

    waiting --> admitted --> opening --> running --> closing
       ^                                                | suspended or preempted
       +------------------------------------------------+

A draining stage admits only answers that have begun, and waits for them. `Quotas` does the accounting, and `KvQueue` keeps the
order. Call `schedule` after every event, and `to_end` regularly.
"""

import math
from collections import OrderedDict
from enum import Enum, auto
from typing import Protocol

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, Refused
from dsd_core.membership.ids import PeerId
from dsd_node.limits.kv_budget import KvAllocation
from dsd_node.limits.kv_queue import KvQueue, QueuePlace, Rank
from dsd_node.limits.quotas import MAX_SESSIONS, Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS

QUIET_SECONDS = 10.0
"""Seconds without a frame until a session is idle. A draining node does not wait for it, and a full node may preempt it."""
LEASE_SECONDS = 10.0
"""How long a place outlasts its caller's last call. A caller that freezes or loses power delays the others by this much."""
RETURN_SECONDS = 5.0
"""How long a stage waits for a caller that is expected back: one that retries, or whose session was suspended."""
RESUME_SECONDS = 60.0
"""How long after a session's end its answer may be resumed from the front of the queue."""
HELD = b"held "
"""Precedes a suspended session's id in that of its place, which makes it too long to be a session's."""


class AdmissionPhase(Enum):
    SERVING = auto()
    DRAINING = auto()
    CLOSED = auto()


class Activity(Protocol):
    """The part of a `ServedSession` that the scheduler reads."""

    frames_here: int
    last_frame_at: float
    progress_at: float
    computed_at: float


class SessionAdmission:
    def __init__(self, quotas: Quotas) -> None:
        self._quotas = quotas
        self._budget = quotas.budget
        self.phase = AdmissionPhase.SERVING
        self.queue = KvQueue(quotas)
        self.opening: dict[bytes, int] = {}
        """The sessions whose KV cache is being allocated, each with the reserved bytes that it does not use yet."""
        self._running: dict[bytes, Activity] = {}
        self._closing = set[bytes]()
        self._resumable: OrderedDict[bytes, tuple[PeerId, float]] = OrderedDict()
        """The peer of each open or lately closed session, and until when it may be resumed from the front."""
        self._refused_by_backend = set[bytes]()
        """The sessions that fitted the budget but not the backend. Nothing is admitted until another one ends."""
        self._may_resume = False
        """Whether a session has ended beside another. A stage is not told if one of its neighbours has suspended it."""
        self._busy_at = -math.inf
        self._swept = -math.inf, -1
        """The time until which no place lapses, and the version of the quotas within which all were found to be."""

    # -- events --------------------------------------------------------------------------------------------------------

    def join(
        self, session_id: bytes, peer: PeerId, nbytes: int, now: float, *, is_owner: bool = False, resumes: bytes = b""
    ) -> QueuePlace:
        """Queue a request. Raises OutOfCapacity if the queue is full or the request could never fit."""
        self._require_unused(session_id)
        self._quotas.ask(peer, nbytes, nbytes)
        place = QueuePlace(session_id, peer, nbytes, Rank.RESUMED, now + LEASE_SECONDS, has_begun=bool(resumes))
        resumed_by, until = self._resumable.get(resumes, (None, 0.0))
        if resumed_by == peer and now < until:
            del self._resumable[resumes]
            self.queue.remove(HELD + resumes, peer)
        else:
            place.rank, place.quota = Rank.OWNER if is_owner else Rank.OTHER, self._quotas.take_place(peer)
        self.queue.waiting[session_id] = place
        return place

    def open(self, session_id: bytes, asked: KvAllocation) -> None:
        """Reserve the KV cache of a session's place, or else any that nobody waits for, until `close`. Raises OutOfCapacity."""
        place = self.queue.get(session_id, asked.owner)
        if place is None or place.admitted_at is None:
            if place is None:
                self._require_unused(session_id)
            if self.queue.waiting:
                cause = f"{len(self.queue.waiting)} requests are waiting for KV cache here"
                raise OutOfCapacity(cause, "join the queue", retry_after=RETRY_SECONDS)
            self._may_resume &= self._quotas.sessions > 0
            self._quotas.admit(session_id, asked)
        elif asked.wanted <= place.nbytes:
            del self.queue.admitted[session_id]
        else:
            self.queue.remove(session_id, asked.owner)
            self._quotas.admit(session_id, asked)
        self.opening[session_id] = asked.wanted
        self._resumable[session_id] = asked.owner, math.inf
        while len(self._resumable) > 2 * MAX_SESSIONS:
            self._resumable.popitem(last=False)

    def on_backend_full(self, session_id: bytes, now: float) -> None:
        """Note that the backend has refused an opening session, for lack of memory that others hold."""
        self._refused_by_backend.add(session_id)
        self._hold_place(session_id, now)

    def start(self, session_id: bytes, activity: Activity) -> None:
        del self.opening[session_id]
        self._running[session_id] = activity

    def grow(self, session_id: bytes, nbytes: int) -> KvAllocation:
        """Ask for `nbytes` in total. The session waits until the returned allocation holds them, or it is stopped."""
        if session_id not in self._running:
            raise PeerLost("the session was closed")
        self._budget.grow(session_id, nbytes)
        return self._budget.sessions[session_id]

    def stop(self, session_id: bytes, reason: DsdError) -> None:
        """Note that a running session has ended. It keeps its KV cache until `close`."""
        del self._running[session_id]
        self._closing.add(session_id)
        self._budget.stop_waiting(session_id)
        self._may_resume |= self._quotas.sessions > 1 or isinstance(reason, OutOfCapacity)

    def close(self, session_id: bytes, now: float) -> None:
        """Free the KV cache of a session that has stopped, or has failed to open."""
        peer = self._budget.sessions[session_id].owner
        self.opening.pop(session_id, None)
        self._closing.discard(session_id)
        self._quotas.close_session(session_id)
        if session_id not in self._refused_by_backend or not self._running:
            self._refused_by_backend.clear()
        if self._resumable.pop(session_id, None):
            self._resumable[session_id] = peer, now + RESUME_SECONDS

    # -- decisions -----------------------------------------------------------------------------------------------------

    def admits(self, *, has_begun: bool) -> bool:
        return self.phase is AdmissionPhase.SERVING or (self.phase is AdmissionPhase.DRAINING and has_begun)

    def schedule(self, now: float) -> None:
        """Remove the places that have lapsed or can no longer be served, and admit those whose turn it is."""
        until, version = self._swept
        if now >= until or version != self._quotas.version or self.phase is not AdmissionPhase.SERVING:
            until = now + RETURN_SECONDS  # No place is given or renewed for a shorter time.
            for place in [*self.queue.waiting.values(), *self.queue.admitted.values()]:
                has_quota = place.nbytes <= self._quotas.max_reservation(place.peer)
                if now >= place.lapses_at or not has_quota or not self.admits(has_begun=place.has_begun):
                    self.queue.remove(place.session_id, place.peer)
                else:
                    until = min(until, place.lapses_at)
            self._swept = until, self._quotas.version
        if not self._refused_by_backend:
            self.queue.advance(now)

    def to_end(self, now: float, *, has_long_job: bool) -> dict[bytes, DsdError]:
        """Return the running sessions that block others, each with the error to stop it with."""
        self.schedule(now)
        idle = self.idle_sessions(now)
        if preempted := self._quotas.to_preempt(idle):
            return {session_id: preemption() for session_id in preempted}

        growing = self._budget.waiting
        has_stalled = not (has_long_job or self._is_computing(now) or self.opening or self._closing)
        if growing and (has_stalled or len(growing) == self._quotas.sessions):
            latest = growing[-1]
            self._hold_place(latest, now)
            return {latest: OutOfCapacity("the session was suspended to free KV cache", "resume it", retry_after=0.0)}

        for place, _ in self.queue.heads():
            asked = self._quotas.ask(place.peer, place.nbytes, place.nbytes)
            preempted = idle[:1] if self._refused_by_backend else self._quotas.in_the_way(idle, place.session_id, asked)
            if preempted:
                break
        return {session_id: preemption() for session_id in preempted}

    def drain(self, now: float) -> bool:
        """Admit no new answer from now on, and return whether those that have begun have ended."""
        if self.phase is AdmissionPhase.SERVING:
            self.phase = AdmissionPhase.DRAINING
        self.schedule(now)
        if self.has_arrivals or not self.is_idle(now):
            self._busy_at = now
            return False
        return not self._may_resume or now - self._busy_at >= RETURN_SECONDS

    # -- state ---------------------------------------------------------------------------------------------------------

    @property
    def has_arrivals(self) -> bool:
        """Whether a request is in the queue, or its session is opening."""
        return bool(self.opening or self.queue.waiting or self.queue.admitted)

    @property
    def spare_bytes(self) -> int:
        """The KV cache that cached prefixes may occupy. That includes unused reservations, which are about to need one."""
        return self._budget.free + sum(self.opening.values()) + sum(place.nbytes for place in self.queue.admitted.values())

    def is_idle(self, now: float) -> bool:
        return not any(each.frames_here or now - each.last_frame_at < QUIET_SECONDS for each in self._running.values())

    def is_advancing(self, now: float) -> bool:
        """Return whether waiting is worthwhile. A slower stage may prefill a session for minutes after this one has."""
        has_progress = any(now - each.progress_at < QUIET_SECONDS for each in self._running.values())
        return bool(self.queue.admitted or self.opening) or has_progress or self._is_computing(now)

    def idle_sessions(self, now: float) -> list[bytes]:
        """Return the preemptible sessions, longest idle first. One that makes no progress is idle, whatever it sends."""
        quiet = sorted((each.progress_at, session_id) for session_id, each in self._running.items() if not each.frames_here)
        return [session_id for progress_at, session_id in quiet if now - progress_at >= QUIET_SECONDS]

    def check_integrity(self) -> None:
        """Raise AssertionError unless each reservation belongs to exactly one request, and all fit the budget."""
        holders = [*self.queue.admitted, *self.opening, *self._running, *self._closing]
        assert sorted(holders) == sorted(self._budget.sessions), "a reservation has leaked, or has two holders"
        assert self._running.keys() >= set(self._budget.waiting), "a session that is not running waits to grow"
        assert 0 <= self._budget.free <= self.spare_bytes <= self._budget.total, "the KV cache is overcommitted"

    def _is_computing(self, now: float) -> bool:
        return any(now - each.computed_at < QUIET_SECONDS for each in self._running.values())

    def _require_unused(self, session_id: bytes) -> None:
        if session_id in self.queue.waiting or session_id in self._quotas:
            raise Refused("this session id is already in use", "generate another")

    def _hold_place(self, session_id: bytes, now: float) -> None:
        """Keep the front of the queue for a session that has to end for lack of KV cache, until its client resumes it."""
        asked, held_id = self._budget.sessions[session_id], HELD + session_id
        self._resumable[session_id] = asked.owner, now + RESUME_SECONDS
        if held_id not in self._quotas:
            place = QueuePlace(held_id, asked.owner, asked.wanted, Rank.RESUMED, now + RETURN_SECONDS, has_begun=True)
            self.queue.waiting[held_id] = place


def preemption() -> PeerLost:
    return PeerLost("the idle session was preempted to free KV cache", "open it again")
