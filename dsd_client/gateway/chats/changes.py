"""Wakes the requests that wait for a change. They read the new state themselves, so a slow one builds up no queue."""

import asyncio
from contextlib import suppress


class Changes:
    """Counts the changes of something."""

    def __init__(self) -> None:
        self.count = 0
        self._next = asyncio.Event()

    def notify(self) -> None:
        self.count += 1
        self._next.set()
        self._next = asyncio.Event()

    async def wait(self, seen: int, seconds: float) -> bool:
        """Wait for up to `seconds` until `count` differs from `seen`, and return whether it does."""
        if self.count == seen:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._next.wait()
        return self.count != seen
