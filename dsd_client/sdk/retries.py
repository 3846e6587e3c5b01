"""Repeats a request after a temporary error, with exponential backoff."""

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import TypeVar

from dsd_client.sdk.concurrency_limit import Slot
from dsd_client.swarm.deadline import Deadline
from dsd_core.errors import DsdError, OutOfCapacity

Item = TypeVar("Item")

FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.5, 8.0
"""The pause before the first retry, and the most that it doubles to. OpenAI's client has the same."""
JITTER = 0.25
"""The share by which a pause is lengthened at random, so that the requests of a batch do not all return at once."""


class Retries:
    """The `count` retries of one request. None begins after its `deadline`."""

    def __init__(self, count: int, deadline: Deadline, slot: Slot | None = None) -> None:
        """A request with a `slot` in a batch needs no retry if that batch has filled the swarm itself: it waits its turn."""
        self._slot = slot
        self._left = count
        self._deadline = deadline
        self._pause = FIRST_PAUSE_SECONDS

    async def call(self, attempt: Callable[[], Awaitable[Item]]) -> Item:
        while True:
            try:
                return await attempt()
            except DsdError as error:
                await self._pause_or_raise(error)

    async def stream(
        self, attempt: Callable[[], AsyncGenerator[Item, None]], *, is_streamed: bool
    ) -> AsyncGenerator[Item, None]:
        """Yield the items of each attempt. If they go to the caller (`is_streamed`), the first one ends all retries."""
        while True:
            try:
                async with aclosing(attempt()) as items:
                    async for item in items:
                        if is_streamed:
                            self._left = 0
                        yield item
                return
            except DsdError as error:
                await self._pause_or_raise(error)

    async def _pause_or_raise(self, error: DsdError) -> None:
        is_full = isinstance(error, OutOfCapacity) and error.is_temporary
        if is_full and self._slot and await self._deadline.wait(self._slot.wait_for_capacity):
            return
        advised = error.retry_after if isinstance(error, OutOfCapacity) else None
        pause = max(self._pause, advised or 0.0) * random.uniform(1, 1 + JITTER)
        if not (self._left and error.is_temporary and pause < self._deadline.seconds_left):
            raise error
        self._left -= 1
        self._pause = min(2 * self._pause, MAX_PAUSE_SECONDS)
        await asyncio.sleep(pause)
