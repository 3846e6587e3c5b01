"""The time limit of one request of the SDK."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dsd_core.errors import TimedOut

Result = TypeVar("Result")


class Deadline:
    """Limits a request's waits. Between them no timer runs, so the work of a stream's reader is never cancelled."""

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._end = None if seconds is None else asyncio.get_running_loop().time() + seconds

    @property
    def seconds_left(self) -> float:
        return math.inf if self._end is None else self._end - asyncio.get_running_loop().time()

    async def wait(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of `work`. At the deadline, cancel it and raise TimedOut."""
        if self._end is None:
            return await work()
        if asyncio.get_running_loop().time() < self._end:
            try:
                async with asyncio.timeout_at(self._end) as timer:
                    return await work()
            except TimeoutError:
                if not timer.expired():
                    raise
        raise TimedOut(f"the request did not finish within {self._seconds:g} seconds", "raise its timeout, or ask for less")
