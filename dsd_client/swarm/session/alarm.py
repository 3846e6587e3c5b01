"""A timer for a deadline that is postponed frequently."""

import asyncio
import time
from collections.abc import Callable

SOON_SECONDS = 0.5
"""A loop timer that would fire within this time is replaced when the deadline moves, since waking in vain costs more."""


class Alarm:
    """A timer that calls `ring` when `time.perf_counter()` reaches the deadline. A distant one is postponed at no cost."""

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        """The event loop's timer. If it fires before the current deadline, it is rescheduled."""
        self._fires_at = 0.0

    def set(self, due: float) -> None:
        self._due = due
        wakes_in_vain = self._fires_at < due and self._fires_at < time.perf_counter() + SOON_SECONDS
        if self._timer is None or due < self._fires_at or wakes_in_vain:
            self._schedule()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        self.stop()
        self._fires_at = self._due
        self._timer = asyncio.get_running_loop().call_later(self._due - time.perf_counter(), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if time.perf_counter() < self._due:
            self._schedule()
        else:
            self._ring()
