"""A node's estimate of its cost per forward pass: probes give the shape of the curve, and real passes keep it current."""

import math
from collections import deque
from collections.abc import Sequence

from dsd_core.speculation.costs import MAX_PASS_SECONDS, CostCurve

COARSE_ROW_COUNTS = (1, 2, 3, 4, 6, 8, 16, 32)
"""The points that give the curve its range. They are dense where CPU kernels change."""
STEP_ROW_COUNTS = (9, 5, 12)
"""The points that show a step, the likeliest first: llama.cpp's GPU kernels change beyond 8 rows, and for experts beyond 4."""
ROW_COUNTS = tuple(sorted(COARSE_ROW_COUNTS + STEP_ROW_COUNTS))
MAX_REPEAT_RATIO = 1.1
"""Two probes of one size confirm each other if they differ by no more than this factor."""
RECENT_PASSES = 48
MIN_SAMPLES = 4
"""The number of real passes needed to correct a probe."""
MIN_PASS_SECONDS = 1e-6
MAX_BATCH_PENALTY = 1.25
"""The most that a pass can plausibly cost, relative to computing its rows one by one."""


class PassCosts:
    """The cost of decode passes by row count. Interference only ever adds time, so low samples are trusted over high ones."""

    def __init__(self, *, has_expert_cache: bool = False) -> None:
        self.has_expert_cache = has_expert_cache
        """Whether real passes use an expert cache. Probes never do, so they then give only the shape of the curve."""
        self._probed: dict[int, float] = {}
        self._confirmed: set[int] = set()
        """The sizes whose fastest probe was repeated. Such a pass may really cost more than a larger one."""
        self._recent: deque[tuple[int, float]] = deque(maxlen=RECENT_PASSES)
        self._curve: CostCurve | None = None
        """The estimate, until the next sample. An idle node asks for it twice a second."""
        self._typical_seconds: float | None = None
        self.request_passes = 0
        """The decode passes that sessions have run, without health checks."""

    def add_probe(self, rows: int, seconds: float) -> None:
        """Record a synthetic pass. The fastest one of each size counts."""
        seconds, earlier = _bounded(seconds), self._probed.get(rows, math.inf)
        if max(seconds, earlier) <= MAX_REPEAT_RATIO * min(seconds, earlier):
            self._confirmed.add(rows)
        elif seconds < earlier:
            self._confirmed.discard(rows)
        self._probed[rows], self._curve = min(seconds, earlier), None

    def add_pass(self, rows: int, seconds: float) -> None:
        """Record a real decode pass. One of several rows also corrects a disturbed probe for good: clients avoid sizes that
        look expensive, so the evidence might not come again."""
        self._recent.append((rows, seconds))
        self._curve = None
        self._typical_seconds = _lower_quartile([seconds for _, seconds in self._recent])
        # With an expert cache, the fastest pass ever is one without a miss.
        if rows > 1 and rows in self._probed and not self.has_expert_cache:
            self.add_probe(rows, seconds)

    @property
    def one_row_seconds(self) -> float:
        """The fastest probe of one row, or 0 before any."""
        return self._probed.get(1, 0.0)

    @property
    def typical_seconds(self) -> float:
        """The duration of recent decode passes of any size, or else of a probe of one row; 0 before either."""
        return self._typical_seconds or self.one_row_seconds

    def curve(self) -> CostCurve | None:
        """Return the current estimate, or None before the first probe.

        A size that real passes use follows those passes. All other sizes scale with the overall slowdown.
        """
        if self._curve or 1 not in self._probed:
            return self._curve
        # A single probe that cost more than a larger one, or much more than its rows one by one, was disturbed.
        best = {rows: min(time for size, time in self._probed.items() if size >= rows) for rows in sorted(self._probed)}
        best |= {rows: self._probed[rows] for rows in self._confirmed}
        probed = CostCurve(tuple((rows, min(time, MAX_BATCH_PENALTY * rows * best[1])) for rows, time in best.items()))

        slowdowns = [(rows, seconds / probed.seconds(rows)) for rows, seconds in self._recent]
        overall = _lower_quartile([ratio for _, ratio in slowdowns]) or 1.0
        points = []
        for rows in ROW_COUNTS:
            own = _lower_quartile([ratio for size, ratio in slowdowns if size == rows])
            if own or rows in best:
                points.append((rows, _bounded(probed.seconds(rows) * (own or overall))))
        self._curve = CostCurve(tuple(points))
        return self._curve


def _lower_quartile(samples: Sequence[float]) -> float | None:
    return sorted(samples)[len(samples) // 4] if len(samples) >= MIN_SAMPLES else None


def _bounded(seconds: float) -> float:
    return min(max(seconds, MIN_PASS_SECONDS), MAX_PASS_SECONDS)
