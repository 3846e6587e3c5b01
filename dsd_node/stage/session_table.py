"""The open and closing sessions of a stage. The `SessionAdmission` decides which must end, and this table ends them."""

import asyncio
import logging
import math

from dsd_core.errors import Code, DsdError, OutOfCapacity, Refused
from dsd_core.membership.record import State
from dsd_core.network.status import LOADING
from dsd_core.speculation.ids import ROOT
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import tokens_within
from dsd_node.limits.admission import AdmissionPhase, preemption
from dsd_node.limits.quotas import Quotas
from dsd_node.stage.disk.cache import DiskPrefixCache
from dsd_node.stage.kv_allocator import KvAllocator, KvRequest
from dsd_node.stage.prefill_queue import MAX_ANNOUNCED_ROWS
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import ServedSession, session_ended

log = logging.getLogger(__name__)

DRAIN_POLL_SECONDS = 0.05
"""The interval in seconds at which a draining node checks for active sessions."""


class SessionTable:
    def __init__(self, scheduler: Scheduler, quotas: Quotas, keep_seconds: float, disk: DiskPrefixCache | None) -> None:
        self._now = asyncio.get_running_loop().time
        self._scheduler, self._quotas = scheduler, quotas
        self.running: dict[bytes, ServedSession] = {}
        self.closing: dict[bytes, tuple[ServedSession, asyncio.Task[int]]] = {}
        """Each with a task that returns the number of tokens cached."""
        self.allocator = KvAllocator(scheduler, quotas, keep_seconds, disk, self.running.values())
        self.admission, self._waits = self.allocator.admission, self.allocator.waits
        self.admitted = 0
        """The number of sessions that have been admitted so far."""
        self.reloads = False
        """Whether the stage drains for another load, for which clients should wait."""
        self.needs_trim = False
        """Whether a session has closed since free heap memory was last returned to the operating system."""
        self._owner_left_at = -math.inf
        scheduler.on_long_wait = self._keep_alive

    @property
    def state(self) -> State:
        return State.SERVING if self.admission.phase is AdmissionPhase.SERVING else State.DRAINING

    @property
    def has_arrivals(self) -> bool:
        return self.admission.has_arrivals

    @property
    def owner_active_at(self) -> float:
        """The time of the latest frame from the node's own machine or LAN."""
        return max([self._owner_left_at, *(each.last_frame_at for each in self.running.values() if each.options.is_owners)])

    def is_idle(self) -> bool:
        """Return whether no session has had a frame lately."""
        return self.admission.is_idle(self._now())

    def load(self) -> stage_pb2.Load:
        idle = [self.running[session_id] for session_id in self.admission.idle_sessions(self._now())]
        free_bytes = self._quotas.free_bytes + sum(session.kv_cache.nbytes for session in idle)
        return stage_pb2.Load(
            sessions=self._quotas.sessions - len(idle),
            waiting=len(self.admission.queue.waiting),
            prefill_rows=min(MAX_ANNOUNCED_ROWS, sum(session.prefill_rows for session in self.running.values())),
            free_tokens=tokens_within(self._scheduler.span, free_bytes),
        )

    def require_serving(self, *, has_begun: bool = False) -> None:
        """Raise Refused unless the stage takes a new answer, or one that `has_begun`."""
        if self.admission.admits(has_begun=has_begun):
            return
        if self.reloads:
            raise Refused(LOADING, "try again in a moment", code=Code.LOADING)
        raise Refused("the node is being shut down and takes no more sessions", "open this one at another")

    async def preempt_for(self, session_id: bytes, wanted: KvRequest) -> None:
        """End the idle sessions whose KV cache a new one needs. Raises Refused if the stage does not take it."""
        if self.state is State.SERVING:
            for idle in self.allocator.to_preempt_for(session_id, wanted, self.admission.idle_sessions(self._now())):
                await self._end(idle, preemption())
        place = self.admission.queue.get(session_id, wanted.owner)
        self.require_serving(has_begun=place is not None and place.has_begun)

    def add(self, session_id: bytes, session: ServedSession) -> None:
        self.running[session_id], kv_cache = session, session.kv_cache
        self.admission.start(session_id, session)
        log.info("session %s opened: %d positions, %d bytes", session_id.hex()[-8:], kv_cache.capacity, kv_cache.nbytes)

    async def close_idle(self, *, every: float = 1.0) -> None:
        """Periodically close timed-out sessions, expire cached prefixes, and preempt or suspend sessions that block others."""
        while True:
            await asyncio.sleep(every)
            for session_id, session in list(self.running.items()):
                if reason := session.overdue(self._now()):
                    await self._end(session_id, reason)
            await self.allocator.drop_expired(self._now())
            with self._waits.event() as now:
                blocking = self.admission.to_end(now, has_long_job=self._scheduler.has_long_job)
            for session_id, reason in blocking.items():
                is_suspended = isinstance(reason, OutOfCapacity)  # Its client is about to report the last committed token.
                await (self.close if is_suspended else self._end)(session_id, reason)

    async def drain(self, *, reloads: bool = False) -> None:
        """Refuse new answers, ask clients to migrate the others, and wait for those. A suspended one needs the prefix cache."""
        self.reloads = reloads
        while True:
            with self._waits.event() as now:
                if self.admission.drain(now):
                    break
            for session in self.running.values():
                session.draining = True
            if self.allocator.disk is not None:  # The process may be killed before the answers end.
                self.allocator.disk.save_due(now, is_urgent=True)
            await asyncio.sleep(DRAIN_POLL_SECONDS)
        await self.allocator.drop_all()

    async def close_all(self) -> None:
        """End every session. Only the prefixes that go on to the disk are cached."""
        for session_id, session in list(self.running.items()):
            if session.caller is not None and not session.caller.allows_disk:
                session.caller = None
            await self._end(session_id, session_ended())
        await asyncio.gather(*(task for _, task in self.closing.values()))
        await self.allocator.close()

    def check_integrity(self) -> None:
        """Raise AssertionError unless the KV cache is accounted for. Any task may call this at any time."""
        self.admission.check_integrity()
        cached = {id(prefix.kv_cache) for prefix in self.allocator.kept}
        for session_id, session in self.running.items():
            nbytes = self._scheduler.span.kv_bytes(session.kv_cache.capacity)
            assert nbytes <= self._quotas.budget.sessions[session_id].held, "a session has more KV cache than it has reserved"
            assert id(session.kv_cache) not in cached, "a running session's KV cache could be evicted"

    def stop(self, session_id: bytes, reason: DsdError) -> None:
        """Begin to close a session, if it is running."""
        session = self.running.pop(session_id, None)
        if session is not None:
            if session.options.is_owners:
                self._owner_left_at = max(self._owner_left_at, session.last_frame_at)
            with self._waits.event():
                self.admission.stop(session_id, reason)
            # A separate task frees the resources even if this RPC is cancelled during the session's last forward pass.
            closing = asyncio.create_task(self._release(session_id, session, reason))
            self.closing[session_id] = session, closing
            closing.add_done_callback(lambda _: self.closing.pop(session_id))

    async def close(self, session_id: bytes, reason: DsdError) -> int:
        """Close a session and return the number of its tokens that entered the prefix cache."""
        self.stop(session_id, reason)
        if session_id not in self.closing:
            return 0
        return await asyncio.shield(self.closing[session_id][1])

    async def _end(self, session_id: bytes, reason: DsdError) -> None:
        """Close a session on the node's initiative, without waiting for its owner to report the last committed token."""
        if session := self.running.get(session_id):
            session.ends_at(ROOT)
        await self.close(session_id, reason)

    async def _release(self, session_id: bytes, session: ServedSession, reason: DsdError) -> int:
        await session.close(reason)
        kept = await self.allocator.end(session_id, session)
        session.forget()
        self.needs_trim = True
        if session.has_computed:
            self._quotas.mark_known(session.options.owner)
            self._quotas.mark_known(session.options.upstream)
        log.info("session %s closed: %s", session_id.hex()[-8:], reason)
        return kept

    def _keep_alive(self) -> None:
        for session in self.running.values():
            session.keep_alive()
