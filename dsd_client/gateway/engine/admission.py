"""Admission control: bounds the running and queued completions, and rejects the excess at once with a retry delay."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity, UsageError

MAX_RETRY_SECONDS = 60.0
"""Maximum retry delay suggested to a rejected client, in seconds."""
INITIAL_ESTIMATE_SECONDS = 2.0
"""Assumed duration of a completion before any has been measured, in seconds."""
EMA_WEIGHT = 0.2
"""Weight of the latest completion in the exponential moving average of their durations."""
MAX_REQUEST_CONCURRENCY = 16
"""Maximum number of one request's completions that run at a time. The rest of a batch follow as these finish."""


@dataclass(frozen=True, slots=True)
class AdmissionConfig:
    """The maximum numbers of running and of queued completions."""

    running: int = 32
    waiting: int = 64


class Admission:
    """Admits the concurrent completions of a request together, then queues each for a concurrency slot."""

    def __init__(self, config: AdmissionConfig) -> None:
        self._config = config
        self._slots = asyncio.Semaphore(config.running)
        self._admitted = 0
        self.running = 0
        self._seconds = INITIAL_ESTIMATE_SECONDS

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
            raise UsageError(f"{answers} completions in one request exceed this gateway's capacity; ask for fewer")
        if self._admitted + answers > self._config.running + self._config.waiting:
            raise OutOfCapacity(
                f"{self.running} completions are running and {self.waiting} are waiting, which is this gateway's limit; "
                "try again later",
                retry_after=self.retry_seconds,
            )
        self._admitted += answers
        try:
            yield
        finally:
            self._admitted -= answers

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for a concurrency slot, and hold it while an admitted completion runs."""
        now = asyncio.get_running_loop().time
        async with self._slots:
            self.running += 1
            started = now()
            try:
                yield
            finally:
                self.running -= 1
                self._seconds += EMA_WEIGHT * (now() - started - self._seconds)

    @property
    def retry_seconds(self) -> float:
        """Estimated time until the current queue has drained, in seconds."""
        return min(MAX_RETRY_SECONDS, self._seconds * (1 + self.waiting / self._config.running))
