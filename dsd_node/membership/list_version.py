"""The version of a node's peer list, for which clients wait instead of fetching the list again and again."""

import asyncio
import secrets
from contextlib import suppress


class ListVersion:
    def __init__(self) -> None:
        self.number = self._first = 1 + secrets.randbits(62)
        """The version starts at random, so that a restarted node does not repeat a version."""
        self._changed = asyncio.Event()
        self._is_closed = False

    def update(self, changes: int) -> None:
        """Note how often the list has changed since the start."""
        if self._first + changes != self.number:
            self.number = self._first + changes
            self._changed.set()
            self._changed.clear()

    async def wait_for_other(self, number: int, seconds: float) -> int:
        """Return the version once it differs from `number`, or after `seconds`. It is 0 if the node is stopping."""
        if number == self.number and not self._is_closed:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._changed.wait()
        return 0 if self._is_closed else self.number

    def close(self) -> None:
        """Release all callers, which would delay the server's shutdown."""
        self._is_closed = True
        self._changed.set()
