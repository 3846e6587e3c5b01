"""A request's one budget for waiting. All its stalls add up, so a machine that flaps or hangs costs no more than a lost one."""

import math
from typing import Final

from dsd_client.swarm.failover.timers import RESELECT_SECONDS
from dsd_core.errors import DsdError, NoPeers
from dsd_core.planning.absence import patience_seconds

MAX_CRASHES = 2
"""The lanes that may end without progress. After that the prompt is the likely cause, and a hang only a backend's reload."""


class WaitBudget:
    """A request without a lane fails after `timeout` seconds, unless it waits for a known cause, such as an absent machine.

    All such waits together take at most `limit` seconds: the user's own timeout, or infinite without one.
    """

    def __init__(self, timeout: float, limit: float) -> None:
        self.timeout: Final = timeout
        self.limit: Final = limit
        self._earlier_seconds = 0.0
        self._stalled_at: float | None = None
        self._timeout_from: float | None = None
        """When the request lost its last lane, or last had a cause to wait. It is None while a lane shows signs of life."""
        self._is_spent = False
        """Whether the stalls add up to the longest wait, and there is no cause to go on."""
        self._queued_at: float | None = None
        """When the request's queue last moved, or None outside a queue. A queue has its own deadline."""
        self._entered_at = 0.0
        self._last_failure: DsdError | None = None
        self._crashed: set[int] = set()
        """The lanes that have broken since the request last advanced."""
        self._suspended: set[int] = set()
        """The lanes that have run out of KV cache since then."""

    # -- stalls --------------------------------------------------------------------------------------------------------

    def stall(self, now: float, since: float = math.inf) -> None:
        """Note that no lane serves, and that the request has made no progress `since` then."""
        if self._stalled_at is None:
            self._stalled_at = min(since, now)
        if self._timeout_from is None:
            self._timeout_from = now

    def resume(self, now: float, *, is_new_request: bool = False) -> None:
        self._earlier_seconds = 0.0 if is_new_request else self.spent(now)
        self._stalled_at = self._timeout_from = None
        self._is_spent = False
        self._crashed.clear()
        self._suspended.clear()

    def restart_timeout(self, now: float) -> None:
        if self._timeout_from is not None:
            self._timeout_from = now

    def stop_timeout(self) -> None:
        """Note that an overdue lane is alive after all. The stall goes on until the request advances."""
        self._timeout_from = None

    def note_no_cause(self, now: float) -> None:
        """Note that there is nothing to wait for. If the stalls have used up the longest wait, no timeout follows them."""
        self._is_spent = self.spent(now) + RESELECT_SECONDS >= self._longest

    # -- failures ------------------------------------------------------------------------------------------------------

    def note_failure(self, error: DsdError) -> None:
        self._last_failure = error

    def note_crash(self, lane: int) -> None:
        self._crashed.add(lane)

    def note_suspension(self, lane: int) -> None:
        self._suspended.add(lane)

    @property
    def last_failure(self) -> DsdError | None:
        return self._last_failure

    @property
    def keeps_crashing(self) -> bool:
        return len(self._crashed) >= MAX_CRASHES

    @property
    def keeps_being_suspended(self) -> bool:
        return len(self._suspended) > MAX_CRASHES

    # -- queues --------------------------------------------------------------------------------------------------------

    def enter_queue(self, now: float) -> None:
        self._queued_at = self._entered_at = now

    def leave_queue(self, now: float) -> None:
        """Begin a new timeout. If lanes keep failing, the old one goes on, or queues between them would renew it for ever."""
        self._queued_at = None
        is_futile = len(self._crashed | self._suspended) > MAX_CRASHES
        if is_futile and self._timeout_from is not None:
            self._timeout_from = min(now, self._timeout_from + now - self._entered_at)
        else:
            self.restart_timeout(now)

    def advance_in_queue(self, moved_at: float) -> None:
        """Leave out the time until the queue has last moved, which no fault has caused."""
        if self._queued_at is None or moved_at <= self._queued_at:
            return
        if self._stalled_at is not None:
            self._stalled_at = min(self._stalled_at + moved_at - self._queued_at, moved_at)
        self._queued_at = moved_at

    # -- what is left --------------------------------------------------------------------------------------------------

    def spent(self, now: float) -> float:
        return self._earlier_seconds + (0.0 if self._stalled_at is None else now - self._stalled_at)

    def seconds_left(self, now: float, away_since: float = math.inf, price_seconds: float = math.inf) -> float:
        """Return how much longer to wait for what has been `away_since` then, if doing without it costs `price_seconds`."""
        limit = self.limit if price_seconds == math.inf else self.limit / 2  # A replacement must have time to open.
        return min(patience_seconds(price_seconds) - max(self.spent(now), now - away_since), limit - self.spent(now))

    @property
    def deadline(self) -> float:
        """When the request fails, unless it advances or has a cause to wait."""
        if self._timeout_from is None or self._queued_at is not None:
            return math.inf
        return self._timeout_from + (0.0 if self._is_spent else self.timeout)

    def error(self) -> NoPeers:
        why = f": {self._last_failure}" if self._last_failure else "; a stage may be frozen"
        seconds = self._longest if self._is_spent else self.timeout
        return NoPeers(f"no replacement stages were found within {seconds:g} s{why}")

    @property
    def _longest(self) -> float:
        """The most seconds that all stalls may add up to. Only the user's own timeout can exceed the wait for an absence."""
        return patience_seconds() if self.limit == math.inf else max(patience_seconds(), self.timeout)
