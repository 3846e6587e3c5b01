"""How many steps a draft head should draft: as many as pay by its hit rates and costs, and none if it is useless."""

from collections import deque
from collections.abc import Sequence
from statistics import median

from dsd_core.decoding.drafting.belief import HitRate
from dsd_core.decoding.frames import MAX_HEAD_DEPTH, HeadDrafts
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lookahead.plan import Measurements

FIRST_DEPTH = 3
"""The depth while no costs are known, and for good if an older stage drops the depth of each frame."""
MIN_SPEEDUP = 1.05
"""The predicted speedup over plain decoding that a head needs. Some of its costs are not measured."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, PROBE_TOKENS = 16, 1024, 4
"""The shortest and the longest pause of a useless head, which doubles each time, and the length of the probe after it."""


class HeadDepth:
    """Compares a head's drafts with the committed tokens, whether or not they were sent, and plans `best` from that."""

    def __init__(self) -> None:
        self.best = FIRST_DEPTH
        """The depth with the most tokens per second; 0 if the head does not pay."""
        self._first, self._later = (HitRate(0.7, weight=2.0, memory=64) for _ in range(2))
        """The hit rates of the first step's best candidate, and of a later step's after a hit."""
        self._others = HitRate(0.2, weight=2.0, memory=64)
        """The share of those candidates' misses in which another candidate is right."""
        self._step_seconds: deque[float] = deque(maxlen=15)
        self._pause, self._tokens = MIN_PAUSE_TOKENS, 0

    @property
    def asked(self) -> int:
        """The depth to ask for: the best one, or 1 during a probe."""
        return self.best or int(self._tokens >= self._pause)

    def on_timed(self, drafts: HeadDrafts) -> None:
        """Record the time of drafts that followed a decode pass."""
        self._step_seconds.append(drafts.seconds / len(drafts.steps))

    def on_judged(self, step: int, candidates: Sequence[TokenId], choice: TokenId) -> None:
        """Record the token that was committed where the head's `step`, counted from 0, had these candidates."""
        is_right = choice in candidates[:1]
        (self._later if step else self._first).judge(is_right)
        if not is_right:
            self._others.judge(choice in candidates)

    def on_committed(self) -> None:
        self._tokens += 1
        if self._tokens >= self._pause + PROBE_TOKENS:
            pause = self._pause // 2 if self.best else self._pause * 2
            self._pause, self._tokens = min(max(pause, MIN_PAUSE_TOKENS), MAX_PAUSE_TOKENS), 0

    def replan(self, measured: Measurements, tap_seconds: float, candidates: int) -> None:
        """Choose `best` for rounds of one frame, which holds one or all `candidates` of each step. A round
        without the head is `tap_seconds` shorter than `measured`."""
        step_seconds = median(self._step_seconds) if len(self._step_seconds) > 1 else 0.0  # The first includes warm-up.
        trip, most = max(measured.round_trip_seconds, 1e-9), len(measured.sizes)
        self.best, best_rate = 0, MIN_SPEEDUP / max(trip - tap_seconds, trip / 4)
        tokens = reach = 1.0
        for depth in range(1, MAX_HEAD_DEPTH + 1):
            reach *= self._first.value if depth == 1 else min(self._first.value + 0.1, self._later.value)
            tokens += reach
            for rows, rescued in ((1 + depth, 0.0), (1 + depth * candidates, (1 - reach) * self._others.value)):
                extra = measured.extra(min(rows, most)) * max(1.0, rows / most)
                if (rate := (tokens + rescued * (candidates > 1)) / (trip + extra + depth * step_seconds)) > best_rate:
                    self.best, best_rate = depth, rate
