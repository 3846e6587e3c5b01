"""Delay-based pacing of a download, in the manner of LEDBAT (RFC 6817). It has no clock: the caller reports what it timed.

Whatever a request takes beyond the bare round trip, it has spent on the link, where a frame would wait behind it. Requests are
sized to keep that delay near a target. On a LAN most of the delay comes from two machines that are busy computing, so there
only the best of the recent replies counts, as with LEDBAT's noise filter.
"""

import math
from collections import deque
from dataclasses import dataclass, field

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES

MIN_REQUEST_BYTES, FIRST_REQUEST_BYTES = 8 << 10, 32 << 10
IDLE_DELAY_SECONDS = 0.05
"""The target while neither end serves a request. It keeps the link full, and a request that starts waits no longer."""
BUSY_DELAY_SECONDS = 0.01
"""The target while one does. A lower one would drown in the jitter of a computing machine."""
BUSY_SHARE = 0.2
"""The fraction of the time for which a download then occupies the link."""
MAX_PAUSE_SECONDS = 1.0
MAX_GROWTH, MAX_CUT = 2.0, 8.0
LAN_FILTER_REPLIES = 16
"""Enough to contain a reply that neither machine has held up."""


@dataclass(slots=True)
class Pace:
    """A receiver's measurements of its link to one source."""

    request_bytes: int = FIRST_REQUEST_BYTES
    round_trip: float = math.inf
    """The shortest time of any call, in seconds."""
    rate: float | None = None
    """The bytes per second of one of the concurrent requests, pauses included; None until measured."""
    recent: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=LAN_FILTER_REPLIES))
    """The bytes and the delay of the last replies on a LAN."""

    def note_round_trip(self, seconds: float) -> None:
        self.round_trip = min(self.round_trip, seconds)

    def note_reply(self, nbytes: int, seconds: float, *, is_busy: bool) -> float:
        """Resize the next request after a reply of `nbytes`, and return the seconds to pause before it."""
        self.note_round_trip(seconds)
        delay = max(seconds - self.round_trip, 1e-6)
        target = BUSY_DELAY_SECONDS if is_busy else IDLE_DELAY_SECONDS
        fitting = _fitting_bytes(nbytes, delay, target)
        is_tail = delay < target and fitting < self.request_bytes  # The short end of a tensor says nothing about the link.
        if self.round_trip < LAN_ROUND_TRIP and not is_tail:
            self.recent.append((nbytes, delay))
            fitting = max(_fitting_bytes(*reply, target) for reply in self.recent)
            delay = nbytes * min(each / size for size, each in self.recent)
        pause = min(MAX_PAUSE_SECONDS, max(0.0, delay / BUSY_SHARE - seconds)) if is_busy else 0.0
        if is_tail:
            return pause
        self.request_bytes = int(min(CHUNK_BYTES, max(MIN_REQUEST_BYTES, fitting)))
        rate = nbytes / max(seconds + pause, 1e-6)
        self.rate = rate if self.rate is None else (self.rate + rate) / 2
        return pause


def _fitting_bytes(nbytes: int, delay: float, target: float) -> float:
    """Return the size of a request whose delay would be `target`, within one step from `nbytes`."""
    return nbytes * min(MAX_GROWTH, max(1 / MAX_CUT, target / delay))
