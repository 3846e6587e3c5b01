"""The asyncio shell of the `SessionAdmission`: it supplies the time, and wakes those that wait for KV cache."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from dsd_node.limits.admission import LEASE_SECONDS, SessionAdmission
from dsd_node.limits.kv_queue import QueuePlace

QUEUE_POLL_SECONDS = 2.0
"""The longest time for which a QueueSession call waits for admission, before it reports the position."""
FAR_POSITION, FAR_POLL_SECONDS = 8, 5.0
"""The position beyond which a call waits this long, so that a long queue takes little time from the running sessions."""


class KvWaits:
    def __init__(self, admission: SessionAdmission) -> None:
        self._admission = admission
        self._waits: dict[asyncio.Event, Callable[[], bool]] = {}

    @contextmanager
    def event(self) -> Iterator[float]:
        """Yield the time to a block that changes the scheduler, and does not await. Then schedule, and end the waits."""
        now = asyncio.get_running_loop().time()
        try:
            yield now
        finally:
            self._admission.schedule(now)
            for ended, is_over in self._waits.items():
                if is_over():
                    ended.set()

    async def until(self, is_over: Callable[[], bool]) -> None:
        if is_over():
            return
        self._waits[ended := asyncio.Event()] = is_over
        try:
            await ended.wait()
        finally:
            del self._waits[ended]

    async def poll(self, place: QueuePlace) -> None:
        """Renew a place, and wait some seconds for its admission or removal. A caller that hangs up meanwhile loses it."""
        queue = self._admission.queue
        seconds = FAR_POLL_SECONDS if queue.position(place) > FAR_POSITION else QUEUE_POLL_SECONDS
        with self.event() as now:
            place.lapses_at = now + LEASE_SECONDS
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self.until(lambda: place.session_id not in queue.waiting)
        except asyncio.CancelledError:
            with self.event():
                queue.remove(place.session_id, place.peer)
            raise
