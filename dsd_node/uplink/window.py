"""A delay-based congestion window: the bytes that may be in flight on one link, over all of its connections.

By Little's law, a piece that leaves with B bytes in flight and is acknowledged after R seconds shows a rate of B / R. The
window is that rate times the base round trip plus a target queue, as in FAST TCP. Each round uses its best piece, so that a
connection which is recovering from a loss does not look like a queue. This module has no clock and does no I/O.
"""

import math
from dataclasses import dataclass

from dsd_core.planning.partition.recent_minimum import RecentMinimum

MIN_WINDOW_BYTES, FIRST_WINDOW_BYTES, MAX_WINDOW_BYTES = 16 << 10, 112 << 10, 4 << 20
"""The limits of the window. It starts at what eight TCP connections send without waiting for an acknowledgement."""
SLOW_BYTES_PER_SECOND = 0.5e6
"""The speed below which the first window would overflow a router's queue. TCP's recovery from that takes seconds."""
TARGET_SECONDS, TARGET_SHARE = 0.025, 0.25
"""The queue that the window aims at: this long, or this share of the base round trip. It must exceed the usual jitter."""
MAX_GROWTH, MAX_DECREASE = 2.0, 0.6
"""The factors by which one round may change the window."""
MIN_ROUND_SAMPLES = 4
"""The fewest acknowledgements of a round. With fewer, one lost packet would look like a standing queue."""
EPOCH_SECONDS = 3.0
"""The base round trip is the least of the last two epochs, so it follows a new route, or a queue that other traffic keeps."""
MAX_DRAIN_SECONDS = 0.25
"""The longest pause of prompts in an epoch. Without a limit, a round trip of seconds would leave them no time at all."""
MAX_BASE_SECONDS = 2.0
"""No path is longer, even by satellite. On a very slow uplink the pause cannot empty the queue, which would grow for ever."""
SMOOTHING = 1 / 8
"""The weight of the latest sample in the smoothed round trip, as in TCP (RFC 6298)."""
RATE_SECONDS = 0.5
"""The rate is the best of the rounds in this time, as in BBR, since a busy processor makes single rounds look slow."""


@dataclass(slots=True)
class _Round:
    began_at: float
    samples: int = 0
    least_seconds: float = math.inf
    best_window: float = 0.0
    bytes_sum: int = 0
    seconds_sum: float = 0.0
    was_full: bool = False


class CongestionWindow:
    """Learns from acknowledgements. `round_trip` in seconds and `is_slow` are a first measurement."""

    def __init__(self, round_trip: float, *, is_slow: bool = False) -> None:
        self.nbytes = MIN_WINDOW_BYTES if is_slow else FIRST_WINDOW_BYTES
        self._seemed_slow = is_slow
        self._smoothed_seconds = self._latest_seconds = round_trip
        self.rate: float | None = None
        """The bytes per second when the link was last full, or None if it never was."""
        self._byte_seconds = RecentMinimum(RATE_SECONDS)
        self._epoch = -1
        self._least_seconds = [round_trip, round_trip]
        """The least round trip of the previous epoch that had samples, and of the present one."""
        self._round = _Round(-math.inf)

    @property
    def base_seconds(self) -> float:
        """The round trip without a queue."""
        return min(*self._least_seconds, MAX_BASE_SECONDS)

    @property
    def is_slow(self) -> bool:
        return self.rate < SLOW_BYTES_PER_SECOND if self.rate else self._seemed_slow

    @property
    def target_seconds(self) -> float:
        return max(TARGET_SECONDS, TARGET_SHARE * self.base_seconds)

    @property
    def expected_seconds(self) -> float:
        """A cautious estimate of the present round trip, which keeps up with a queue that is growing."""
        return max(self._smoothed_seconds, self._latest_seconds, self.base_seconds + self.target_seconds)

    def is_draining(self, now: float) -> bool:
        """Return whether prompts pause, so that the queue empties and the base round trip is seen. All links pause together."""
        return now % EPOCH_SECONDS < min(2 * self.target_seconds, MAX_DRAIN_SECONDS)

    def on_acknowledged(self, seconds: float, in_flight: int, now: float) -> None:
        """Record the round trip of a piece that brought the bytes in flight to `in_flight`."""
        if (epoch := int(now // EPOCH_SECONDS)) != self._epoch:
            self._epoch, self._least_seconds = epoch, [self._least_seconds[1], seconds]
        self._least_seconds[1] = min(self._least_seconds[1], seconds)
        self._smoothed_seconds += SMOOTHING * (seconds - self._smoothed_seconds)
        self._latest_seconds = seconds
        base, target, current = self.base_seconds, self.target_seconds, self._round
        growth = MAX_GROWTH if seconds - base < target / 4 else (base + target) / seconds
        if not current.samples:
            current.began_at = now
        current.samples += 1
        current.least_seconds = min(current.least_seconds, seconds)
        current.best_window = max(current.best_window, growth * in_flight)
        current.bytes_sum += in_flight
        current.seconds_sum += seconds
        current.was_full |= in_flight >= self.nbytes
        if current.samples >= MIN_ROUND_SAMPLES and now - current.began_at >= base:
            self._end_round(current)
            self._round = _Round(now)

    def _end_round(self, ended: _Round) -> None:
        queue, wanted = ended.least_seconds - self.base_seconds, float(self.nbytes)
        if queue > self.target_seconds:
            wanted = min(wanted, max(ended.best_window, MAX_DECREASE * wanted))
        elif ended.was_full:
            wanted = max(wanted, min(ended.best_window, MAX_GROWTH * wanted))
        self.nbytes = int(min(max(wanted, MIN_WINDOW_BYTES), MAX_WINDOW_BYTES))
        if not ended.was_full:
            return
        byte_seconds = ended.seconds_sum / ended.bytes_sum
        # Without a queue the link had capacity to spare, so such a round can only raise the rate.
        if queue > self.target_seconds / 2 or (self.rate and byte_seconds < 1 / self.rate):
            self.rate = 1 / self._byte_seconds.add(byte_seconds, ended.began_at)
