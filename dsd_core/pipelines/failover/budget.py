"""A request's one budget for waiting. All its stalls add up, so a machine that flaps or hangs costs no more than a lost one."""

import math

from dsd_core.errors import DsdError, NoPeers
from dsd_core.pipelines.absence import patience_seconds

MAX_CRASHES = 2
"""After so many lanes have ended without progress, the prompt is the likely cause, and a hang only a backend's reload."""


class WaitBudget:
    """A request without a lane fails after `timeout` seconds, unless it waits for a known cause, such as an absent machine.

    All such waits together take at most `limit` seconds: the user's own timeout, or infinite without one.
    """

    def __init__(self, timeout: float, limit: float) -> None:
        self.timeout, self.limit = timeout, limit
        self._earlier_seconds = 0.0
        self._stalled_at: float | None = None
        self.timeout_from: float | None = None
        """When the request lost its last lane, or last had a cause to wait. It is None while a lane shows signs of life."""
        self.is_spent = False
        """Whether the stalls add up to the longest wait, and there is no cause to go on."""
        self.queued_at: float | None = None
        """While it is in a queue, which has its own deadline: when that last moved."""
        self._entered_at = 0.0
        self.last_failure: DsdError | None = None
        self.crashed, self.suspended = set[int](), set[int]()
        """The lanes that have broken, and those that have run out of KV cache, since the request last advanced."""

    def stall(self, now: float, since: float = math.inf) -> None:
        """Note that no lane serves, and that the request has made no progress `since` then."""
        self._stalled_at = min(since, now) if self._stalled_at is None else self._stalled_at
        self.timeout_from = now if self.timeout_from is None else self.timeout_from

    def resume(self, now: float, *, is_new_request: bool = False) -> None:
        self._earlier_seconds = 0.0 if is_new_request else self.spent(now)
        self._stalled_at, self.timeout_from, self.is_spent = None, None, False
        self.crashed.clear()
        self.suspended.clear()

    def restart_timeout(self, now: float) -> None:
        if self.timeout_from is not None:
            self.timeout_from = now

    def enter_queue(self, now: float) -> None:
        self.queued_at = self._entered_at = now

    def leave_queue(self, now: float) -> None:
        """Begin a new timeout. If lanes keep failing, the old one goes on, or queues between them would renew it for ever."""
        if self.timeout_from is not None:
            is_futile = len(self.crashed | self.suspended) > MAX_CRASHES
            self.timeout_from = min(now, self.timeout_from + now - self._entered_at) if is_futile else now
        self.queued_at = None

    def advance_in_queue(self, moved_at: float) -> None:
        """Leave out the time until the queue has last moved, which no fault has caused."""
        if self.queued_at is not None and moved_at > self.queued_at:
            self._stalled_at = None if self._stalled_at is None else min(self._stalled_at + moved_at - self.queued_at, moved_at)
            self.queued_at = moved_at

    def spent(self, now: float) -> float:
        return self._earlier_seconds + (0.0 if self._stalled_at is None else now - self._stalled_at)

    def seconds_left(self, now: float, away_since: float = math.inf, price_seconds: float = math.inf) -> float:
        """Return how much longer to wait for what has been `away_since` then, if doing without it costs `price_seconds`."""
        limit = self.limit if price_seconds == math.inf else self.limit / 2  # A replacement must have time to open.
        return min(patience_seconds(price_seconds) - max(self.spent(now), now - away_since), limit - self.spent(now))

    @property
    def longest(self) -> float:
        """The most seconds that all stalls may add up to. Only the user's own timeout can exceed the wait for an absence."""
        return patience_seconds() if self.limit == math.inf else max(patience_seconds(), self.timeout)

    @property
    def deadline(self) -> float:
        """When the request fails, unless it advances or has a cause to wait."""
        if self.timeout_from is None or self.queued_at is not None:
            return math.inf
        return self.timeout_from + (0.0 if self.is_spent else self.timeout)

    def error(self) -> NoPeers:
        why = f": {self.last_failure}" if self.last_failure else "; a stage may be frozen"
        seconds = self.longest if self.is_spent else self.timeout
        return NoPeers(f"no replacement stages were found within {seconds:g} s{why}")
