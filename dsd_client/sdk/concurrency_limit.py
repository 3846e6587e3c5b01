"""How many requests of a batch run at a time. It follows the nodes' queues, as congestion control follows a link's."""

import asyncio
from collections import deque
from collections.abc import Callable

from dsd_client.swarm.arguments import WHOLE, require
from dsd_core.errors import UsageError

INITIAL_CONCURRENCY = 16
"""The sessions that a public node grants to a peer that it does not know yet."""
MAX_CONCURRENCY = 128
"""The sessions of a whole node."""


class ConcurrencyLimit:
    """The most requests at a time, unless that is `fixed`.

    It falls to the admitted requests and one more when a request has to wait, and grows by one with each success while none
    does. So the swarm stays busy, and other users find the queue nearly empty.
    """

    def __init__(
        self, fixed: int | None = None, *, starts_alone: bool = False, on_queue: Callable[[int | None], None] | None = None
    ) -> None:
        """With `starts_alone`, the first request runs alone, so that all others find its prefix in the prefix cache."""
        require(WHOLE, concurrency=fixed)
        if fixed is not None and fixed < 1:
            raise UsageError(f"concurrency is {fixed}", "it must be at least 1")
        self._is_fixed = fixed is not None
        self._limit = fixed or INITIAL_CONCURRENCY
        self._is_first_alone = starts_alone
        self._on_queue = on_queue
        self.running = 0
        """The requests that have not ended, including those that wait."""
        self._queued: set[Slot] = set()
        self._refused: deque[asyncio.Event] = deque()
        """An event for each request that a full queue has refused. It is set when that may try again."""

    @property
    def limit(self) -> int:
        return 1 if self._is_first_alone else self._limit

    def start(self) -> "Slot":
        self.running += 1
        return Slot(self)

    def end(self, slot: "Slot", *, has_succeeded: bool) -> None:
        is_in_use = 2 * self.running >= self._limit  # Otherwise a success says nothing about the limit.
        if has_succeeded and is_in_use and not (self._queued or self._refused or self._is_fixed):
            self._limit = min(self._limit + 1, MAX_CONCURRENCY)
        self._is_first_alone = False
        self.running -= 1
        self._queued.discard(slot)
        if self._refused:
            self._refused.popleft().set()

    def report_position(self, slot: "Slot", position: int | None) -> None:
        if position is None:
            self._queued.discard(slot)
        elif slot not in self._queued:
            self._queued.add(slot)
            self._shrink()
        if self._on_queue:
            self._on_queue(position)

    async def wait_for_capacity(self) -> bool:
        """Wait until another request of the batch has ended. If no other holds any capacity, return False at once."""
        if self.running - len(self._refused) <= 1:
            return False
        self._refused.append(turn := asyncio.Event())
        self._shrink()
        try:
            await turn.wait()
        finally:
            if not turn.is_set():
                self._refused.remove(turn)
        return True

    def _shrink(self) -> None:
        if not self._is_fixed:
            admitted = max(0, self.running - len(self._queued) - len(self._refused))
            self._limit = min(self._limit, admitted + 1)


class Slot:
    """One request's place in its batch."""

    def __init__(self, limit: ConcurrencyLimit) -> None:
        self._limit = limit
        self.wait_for_capacity = limit.wait_for_capacity

    def on_queue(self, position: int | None) -> None:
        self._limit.report_position(self, position)
