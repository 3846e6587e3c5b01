"""A request's wait for KV cache on a pipeline.

It queues at one stage after another, and keeps what the earlier ones have reserved. All clients go in the order of the layers,
so no two can each hold what the other waits for.
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Self

from dsd_client.swarm.failover.sweep import is_full
from dsd_client.swarm.failover.timers import BLIP_SECONDS, CAPACITY_RETRY_SECONDS
from dsd_client.swarm.peers.stage import CALL_SECONDS, Stage, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.lane_link import LaneLink, close_session, new_session_id
from dsd_core.errors import DsdError, ErrorText, OutOfCapacity
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.planning.absence import MAX_PROGRESS_SECONDS
from dsd_core.system.tasks import TaskSet, cancel_all, run_shielded
from dsd_core.wire.v1 import stage_pb2

RENEW_SECONDS = 2.0
"""The interval at which an admission is renewed during the wait at a later stage. It lapses after ten seconds."""
MIN_POLL_SECONDS = 0.05
"""The shortest interval between two calls to a queue, in case a stage answers without waiting."""
MAX_FALSE_ADMISSIONS, BROKEN_PAUSE_SECONDS = 32, 0.25
"""How often a stage may refuse an admitted request, and the pause after that. A backend can lack memory that its budget has."""

OpenElsewhere = Callable[[float], Awaitable[LaneLink | None]]
"""Opens a lane on another pipeline, if one has capacity. It is told for how many seconds the queue has stood still."""


class NotAdmitted(OutOfCapacity):
    """A stage's queue is full or stands still, so retrying at once is pointless."""


def position_text(position: int) -> str:
    return f"position {position} in the queue"


class QueuedRequest:
    """A place in the queues of `stages`. Leaving its `async with` block gives it up, unless `is_taken` was set."""

    def __init__(
        self, stages: Sequence[Stage], tokens: int, patience: float, on_position: Callable[[int], None], resumes: bytes = b""
    ) -> None:
        """`patience` is how long the queue may stand still, in seconds. `resumes` names an unfinished answer's session."""
        self.session_id = new_session_id()
        self.is_taken = False
        """Whether a session has been opened with `session_id`."""
        self._request = stage_pb2.QueueSessionRequest(
            session_id=self.session_id, reserved_tokens=tokens, resumed_session_id=resumes
        )
        self._stages = stages
        self._patience = patience
        self._still_since = math.inf
        self._on_position = on_position
        self._renewals = TaskSet()

    async def __aenter__(self) -> Self:
        with ExitStack() as using:
            self._channels = [using.enter_context(stage.channel) for stage in self._stages]
            self._using = using.pop_all()
        self._waiting = asyncio.create_task(self._pass_all())
        return self

    async def __aexit__(self, *_: object) -> None:
        await run_shielded(self._leave())

    @property
    def still_seconds(self) -> float:
        """The time for which the queue has neither moved nor had anything computed."""
        return max(0.0, time.perf_counter() - self._still_since)

    async def is_admitted(self, within: float) -> bool:
        """Return whether every stage has reserved KV cache `within` seconds. Raises NotAdmitted, or a stage's failure."""
        if not (await asyncio.wait([self._waiting], timeout=within))[0]:
            return False
        self._waiting.result()
        await cancel_all(list(self._renewals))
        return True

    async def _leave(self) -> None:
        with self._using:
            await cancel_all([self._waiting, *self._renewals])
            if not self.is_taken:
                await close_session(self._channels, self.session_id)

    async def _pass_all(self) -> None:
        for index in range(len(self._stages)):
            await self._pass(index)
            self._renewals.start(self._renew(index))

    async def _pass(self, index: int) -> None:
        now = asyncio.get_running_loop().time
        best, moved_at, advanced_at = math.inf, now(), now()
        said, was_advancing = await self._join(index), True
        while said.position:
            self._on_position(said.position)
            if said.position < best:
                best, moved_at, advanced_at = said.position, now(), now()
            elif said.is_advancing:
                advanced_at = now()
            # One reply proves nothing: a healthy queue also stands still for the moment before an idle session is preempted.
            self._still_since = math.inf if said.is_advancing or was_advancing else time.perf_counter() - (now() - advanced_at)
            asked_at, was_advancing = now(), said.is_advancing
            until = min(moved_at + MAX_PROGRESS_SECONDS, math.inf if said.is_advancing else advanced_at + self._patience)
            try:
                async with asyncio.timeout_at(until):
                    if (said := await self._join(index)).position:
                        await asyncio.sleep(asked_at + MIN_POLL_SECONDS - now())
            except TimeoutError:
                message = ErrorText(f"the queue for KV cache at {self._stages[index].address} stands still", "try again later")
                raise NotAdmitted(message, retry_after=CAPACITY_RETRY_SECONDS) from None
        self._still_since = math.inf

    async def _join(self, index: int) -> stage_pb2.QueueSessionResponse:
        """Join a stage's queue, or keep the place. An unfinished answer waits even for a place."""
        until = time.monotonic() + (MAX_PROGRESS_SECONDS if self._request.resumed_session_id else 0.0)
        while True:
            try:
                return await self._call(index)
            except OutOfCapacity as full:
                if full.retry_after is None:
                    raise
                if time.monotonic() >= until:
                    message = ErrorText(f"the queue for KV cache at {self._stages[index].address} is full", "try again later")
                    raise NotAdmitted(message, retry_after=full.retry_after) from None
                await asyncio.sleep(max(RENEW_SECONDS, full.retry_after))

    async def _renew(self, index: int) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            with suppress(DsdError):  # Opening the session finds out.
                await self._call(index)

    async def _call(self, index: int) -> stage_pb2.QueueSessionResponse:
        with errors_of(f"the stage at {self._stages[index].address}"):
            return await stage_stub(self._channels[index]).QueueSession(self._request, timeout=CALL_SECONDS)


class QueueWait:
    """Takes a conversation through queues, and reports its position to `on_position`."""

    def __init__(self, swarm: Swarm, patience: float, on_position: Callable[[int | None], None] | None) -> None:
        self._swarm = swarm
        self._patience = patience
        self._on_position = on_position
        self._position: int | None = None
        self.false_admissions = 0
        self.resumes = b""
        """The id of the session in which the present answer was interrupted."""

    async def open(
        self, stages: tuple[Stage, ...], tokens: int, begin: Callable[[bytes], LaneLink], open_elsewhere: OpenElsewhere,
        others: Collection[LaneLink] = (), absence_seconds: float | None = None,
    ) -> LaneLink:  # fmt: skip
        """Queue on `stages` and `begin` a lane there with the admitted session id, unless one opens elsewhere first.

        `others` are the conversation's own lanes. A wait for just the KV cache that they hold is not reported as a queue.
        After a lane has gone silent, a queue that stands still may hang, and gets the `absence_seconds` of an absent stage.
        Otherwise an unfinished answer outwaits even idle sessions that cannot be preempted.
        """
        patience = MAX_PROGRESS_SECONDS if self.resumes else self._patience
        patience = patience if absence_seconds is None else max(self._patience, absence_seconds)
        sharing = [lane for lane in others if not set(names_of(stages)).isdisjoint(names_of(lane.stages))]

        def report(position: int) -> None:
            if position > 1 or self._position or all(lane.is_closed for lane in sharing):
                self._report(position)

        async with AsyncExitStack() as undo:  # The caller may hang up while the place is being given up.
            with ExitStack() as waiting:
                waiting.callback(self._report, None)
                waiting.callback(self._swarm.load.add(stages))
                async with QueuedRequest(stages, tokens, patience, report, self.resumes) as request:
                    if (link := await _lane_before_admission(request, open_elsewhere)) is None:
                        link, request.is_taken = begin(request.session_id), True
                        self.resumes = request.session_id  # A backend that refuses after all keeps the place.
                    undo.push_async_callback(link.close)
            undo.pop_all()
        try:
            return await link.opened()
        except OutOfCapacity as full:
            if is_full(full):
                self.false_admissions += 1
                if self.false_admissions > MAX_FALSE_ADMISSIONS:
                    raise NotAdmitted(ErrorText.of(full), retry_after=full.retry_after) from None
                await asyncio.sleep(BROKEN_PAUSE_SECONDS)
            raise

    def _report(self, position: int | None) -> None:
        if position != self._position:
            self._position = position
            if self._on_position:
                self._on_position(position)


async def _lane_before_admission(request: QueuedRequest, open_elsewhere: OpenElsewhere) -> LaneLink | None:
    # The interval varies, so that a client's requests use each other's probes instead of all making their own at once.
    while not await request.is_admitted(within=BLIP_SECONDS * random.uniform(1, 2)):
        if link := await open_elsewhere(request.still_seconds):
            return link
    return None
