"""The progress of a download as text, with its speed and the time left."""

import time
from collections import deque

from dsd_core.sizes import format_bytes

WINDOW_SECONDS = 10.0
"""The speed is that of this last stretch. A resumed download first counts what it has, far faster than it goes on."""
MIN_SECONDS = 2.0


class Transfer:
    """Follows one download at a time. Another total, or fewer bytes than before, begin the next."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()
        self._total = 0

    def describe(self, loaded: int, total: int, now: float | None = None) -> str:
        """Return a text such as "40% of 5.0 GiB, 48 MiB/s, 1 min left". `now` is in seconds."""
        now, samples = time.monotonic() if now is None else now, self._samples
        if total != self._total or (samples and loaded < samples[-1][1]):
            self._total = total
            samples.clear()
        samples.append((now, loaded))
        while len(samples) > 2 and samples[1][0] <= now - WINDOW_SECONDS:
            samples.popleft()
        text = f"{percent(loaded, total)}% of {format_bytes(total)}"
        seconds, nbytes = now - samples[0][0], loaded - samples[0][1]
        if seconds < MIN_SECONDS or nbytes <= 0 or loaded >= total:
            return text
        rate = nbytes / seconds
        return f"{text}, {rate / (1 << 20):.{1 if rate < 10 << 20 else 0}f} MiB/s, {_duration((total - loaded) / rate)} left"


def percent(loaded: int, total: int) -> int:
    return 100 * loaded // max(total, 1)


def _duration(seconds: float) -> str:
    if seconds < 60:
        return f"{max(1, round(seconds))} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"
