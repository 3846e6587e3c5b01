"""Retry-after hints for callers that an overloaded node refuses."""

import math
import time
from collections import defaultdict
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId

RETRY_SECONDS = 2.0
"""The minimum retry delay for a refused caller, in seconds."""
RETRIES_PER_SLOT = 2.0
"""The number of retries scheduled per freed slot. It exceeds 1 because some callers go to another node."""
INITIAL_INTERVAL_SECONDS, SMOOTHING = 0.5, 1 / 8
"""The initial estimate of the seconds between freed slots, and the weight of each new sample in its moving average."""
MIN_SPACING_SECONDS, MAX_SPACING_SECONDS = 0.02, 0.5
"""The minimum and maximum seconds between scheduled retries. Closer ones would form a burst; sparser ones would leave slots
idle."""
MAX_HINT_SECONDS = 15.0
"""The maximum retry delay in seconds. Callers that cannot be spaced out within it all get this delay."""


@dataclass(slots=True)
class RetryHints:
    """Spaces out the retries of refused callers, at about the rate at which slots become free.

    Otherwise a burst of callers would return as a burst, and refusing them would take ever more time from admitted sessions.
    """

    _latest: float = -math.inf
    _freed_at: float | None = None
    _between: float = INITIAL_INTERVAL_SECONDS
    """The moving average of the seconds between freed slots."""

    def freed(self, now: float) -> None:
        """Record that a slot became free at time `now`."""
        if self._freed_at is not None:
            self._between += SMOOTHING * (now - self._freed_at - self._between)
        self._freed_at = now

    def make(self, now: float, soonest: float) -> float:
        """Schedule the next retry and return its delay in seconds, which is at least `soonest`."""
        spacing = min(max(MIN_SPACING_SECONDS, self._between / RETRIES_PER_SLOT), MAX_SPACING_SECONDS)
        seconds = min(max(soonest, self._latest + spacing - now), max(soonest, MAX_HINT_SECONDS))
        self._latest = now + seconds
        return seconds


class Refusals:
    """Builds the OutOfCapacity errors of one resource, with staggered retry hints."""

    def __init__(self) -> None:
        self._hints = RetryHints()
        self._own_hints: defaultdict[PeerId, RetryHints] = defaultdict(RetryHints)
        """Separate schedules for peers that are at their quota, so that their retries do not delay other peers."""

    def later(self, why: str, holds_share: PeerId | None = None) -> OutOfCapacity:
        hints = self._hints if holds_share is None else self._own_hints[holds_share]
        retry_after = hints.make(time.monotonic(), RETRY_SECONDS)
        return OutOfCapacity(why, "try again later, or another node", retry_after=retry_after)

    def freed(self, peer: PeerId, *, holds_more: bool) -> None:
        """Record that `peer` released some of the resource, and drop its retry schedule if it holds no more."""
        self._hints.freed(time.monotonic())
        if peer in self._own_hints:
            self._own_hints[peer].freed(time.monotonic())
        if not holds_more:
            self._own_hints.pop(peer, None)
