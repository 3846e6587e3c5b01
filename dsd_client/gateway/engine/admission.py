"""Admission control: bounds the running and queued completions, and rejects the excess at once with a retry delay."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity, UsageError

MAX_RETRY_SECONDS = 60.0
"""Maximum retry delay suggested to a rejected client, in seconds."""
INITIAL_ESTIMATE_SECONDS = 2.0
"""Assumed duration of a completion before any has been measured, in seconds."""
EMA_WEIGHT = 0.2
"""Weight of the latest completion in the exponential moving average of their durations."""
POSITION_SECONDS = 1.0
"""The interval at which a queued completion learns its position."""
MAX_REQUEST_CONCURRENCY = 16
"""Maximum number of one request's completions that run at a time. The rest of a batch follow as these finish."""


@dataclass(frozen=True, slots=True)
class AdmissionConfig:
    """The maximum numbers of running and of queued completions."""

    running: int = 32
    waiting: int = 1024


MAX_ADMITTED = AdmissionConfig().running + AdmissionConfig().waiting
"""The most requests that a gateway with the default limits admits. The queues before admission take as many."""


@dataclass(frozen=True, slots=True)
class Turn:
    """The callbacks of a completion that has got a concurrency slot."""

    on_queue: Callable[[int | None], None]
    on_wait: Callable[[str | None], None]
    """While it waits for an absent machine, it counts as queued, and others may have its slot."""


class Admission:
    """Admits the concurrent completions of a request together, then queues each for a concurrency slot."""

    def __init__(self, config: AdmissionConfig) -> None:
        self._config = config
        self._admitted = 0
        self._with_slot: set[object] = set()
        self._queue: dict[object, asyncio.Event] = {}
        """The completions that wait for a slot, in order."""
        self._at_nodes: dict[object, int] = {}
        """The position of each completion that has a slot, and waits in a node's queue."""
        self._seconds = INITIAL_ESTIMATE_SECONDS

    @property
    def running(self) -> int:
        return len(self._with_slot - self._at_nodes.keys())

    @property
    def waiting(self) -> int:
        return self._admitted - self.running

    def concurrency_for(self, completions: int) -> int:
        """Return how many of a new request's completions to admit. A batch needs only one free place in the queue."""
        free = self._config.running + self._config.waiting - self._admitted
        return max(1, min(completions, free, self._config.running, MAX_REQUEST_CONCURRENCY))

    @contextmanager
    def admitted(self, answers: int) -> Iterator[None]:
        """Reserve queue capacity for `answers` completions for the duration of the context.

        Raises OutOfCapacity if they do not fit now, and UsageError if they exceed the total capacity.
        """
        if answers > self._config.running + self._config.waiting:
            raise UsageError(f"{answers} completions in one request exceed this gateway's capacity", "ask for fewer")
        if self._admitted + answers > self._config.running + self._config.waiting:
            raise OutOfCapacity(
                f"{self.running} completions are running and {self.waiting} are waiting, which is this gateway's limit",
                "try again later",
                retry_after=self.retry_seconds,
            )
        self._admitted += answers
        try:
            yield
        finally:
            self._admitted -= answers

    @asynccontextmanager
    async def turn(self, on_position: Callable[[int | None], None] = lambda position: None) -> AsyncIterator[Turn]:
        """Wait for a concurrency slot, and hold it while an admitted completion runs.

        `on_position` gets the position in this queue and then in the nodes', which is reported to the yielded turn.
        """
        now, ticket = asyncio.get_running_loop().time, object()

        def on_queue(position: int | None) -> None:
            if position is None:
                self._at_nodes.pop(ticket, None)
            else:
                self._at_nodes[ticket] = position
            on_position(position)

        def on_wait(reason: str | None) -> None:
            if reason is None:
                self._with_slot.add(ticket)  # This may exceed the limit, and then the next completions wait for longer.
            else:
                self._with_slot.discard(ticket)
                self._fill_slots()

        try:
            await self._acquire(ticket, on_position)
            started = now()
            try:
                on_position(None)
                yield Turn(on_queue, on_wait)
            finally:
                self._seconds += EMA_WEIGHT * (now() - started - self._seconds)
        finally:
            self._with_slot.discard(ticket)
            self._at_nodes.pop(ticket, None)
            self._fill_slots()

    def _fill_slots(self) -> None:
        while self._queue and len(self._with_slot) < self._config.running:
            ticket = next(iter(self._queue))
            self._with_slot.add(ticket)
            self._queue.pop(ticket).set()

    async def _acquire(self, ticket: object, on_position: Callable[[int | None], None]) -> None:
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def report() -> None:
            nonlocal timer
            timer = loop.call_later(POSITION_SECONDS, report)
            if ticket in self._queue:
                on_position(max(self._at_nodes.values(), default=0) + list(self._queue).index(ticket) + 1)

        self._queue[ticket] = has_slot = asyncio.Event()
        self._fill_slots()
        timer = loop.call_later(POSITION_SECONDS, report)
        try:
            await has_slot.wait()
        finally:
            timer.cancel()
            self._queue.pop(ticket, None)

    @property
    def retry_seconds(self) -> float:
        """Estimated time until the current queue has drained, in seconds."""
        return min(MAX_RETRY_SECONDS, self._seconds * (1 + self.waiting / self._config.running))
