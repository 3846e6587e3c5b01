"""A filter for timings. Interference only ever adds time, so a slowdown counts only once it has lasted for a whole window."""

from collections import deque


class RecentMinimum:
    """The smallest of the samples in a sliding window. `window` and `now` share any unit."""

    def __init__(self, window: float) -> None:
        self._window = window
        self._samples: deque[tuple[float, float]] = deque()
        """The (time, value) pairs that may yet be the minimum, with increasing values."""

    def add(self, value: float, now: float) -> float:
        """Add a sample, and return the minimum."""
        while self._samples and self._samples[-1][1] >= value:
            self._samples.pop()
        self._samples.append((now, value))
        while self._samples[0][0] < now - self._window:
            self._samples.popleft()
        return self._samples[0][1]
