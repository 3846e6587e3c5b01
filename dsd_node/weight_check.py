"""Checks the loaded span's files against their hashes after a client has reported a failed audit.

A report is only a claim, so nothing follows from it unless the node itself finds damage.
"""

import asyncio
import logging
import math
import threading
from collections.abc import Callable

from dsd_engine.loader.damage import Damage, OnRead
from dsd_engine.model.load_attempt import LoadAbandoned

log = logging.getLogger(__name__)

MIN_PAUSE_SECONDS = 300.0
PAUSE_FACTOR = 20
"""The pause after a check as a multiple of its time. Any caller can report, and must not be able to keep the disk busy."""


class WeightCheck:
    """Connects the reports, which come at any time, with the span that is being served."""

    def __init__(self) -> None:
        self._is_wanted = asyncio.Event()
        self._has_ended: asyncio.Event | None = None
        """The event that is set at the end of the next check. It is None while none may begin."""
        self._was_damaged = False
        self._due_at = -math.inf

    async def is_damaged(self) -> bool:
        """Return the result of a check, which concurrent callers share. While none may begin, return the last result."""
        if (has_ended := self._has_ended) is not None:
            self._is_wanted.set()
            await has_ended.wait()
        return self._was_damaged

    async def until_damaged(self, find_damage: Callable[[OnRead], Damage | None]) -> Damage:
        """Run `find_damage` in a thread whenever a check is wanted and due, until it finds some. Call it for each span."""
        clock = asyncio.get_running_loop().time
        self._was_damaged = False
        while True:
            await asyncio.sleep(max(0.0, self._due_at - clock()))
            has_ended = self._has_ended = asyncio.Event()
            try:
                await self._is_wanted.wait()
                began = clock()
                damage = await _in_thread(find_damage)
                self._due_at = clock() + max(MIN_PAUSE_SECONDS, PAUSE_FACTOR * (clock() - began))
                self._was_damaged = damage is not None
            finally:
                self._has_ended = None
                self._is_wanted.clear()
                has_ended.set()
            if damage:
                return damage
            log.info("no weight file of this node differs from a known hash")


async def _in_thread(find_damage: Callable[[OnRead], Damage | None]) -> Damage | None:
    is_cancelled = threading.Event()

    def on_read(nbytes: int) -> None:
        if is_cancelled.is_set():
            raise LoadAbandoned

    try:
        return await asyncio.to_thread(find_damage, on_read)
    finally:
        is_cancelled.set()
