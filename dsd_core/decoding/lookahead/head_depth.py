"""How many steps a draft head should draft: as many as pay by its hit rate and costs, and none if it is useless."""

from dsd_core.decoding.drafting.belief import HitRate
from dsd_core.decoding.frames import MAX_HEAD_DEPTH
from dsd_core.decoding.lookahead.estimates import LowQuantile
from dsd_core.decoding.lookahead.plan import Measurements
from dsd_core.decoding.lookahead.reliability import PRIOR_ACCEPTANCE, PRIOR_WEIGHT, STALE_WEIGHT
from dsd_core.decoding.lookahead.retry import Retry

FIRST_DEPTH = 3
"""The depth while no costs are known, and for good if an older stage drops the depth of each frame."""
MIN_SPEEDUP = 1.05
"""The predicted speedup over plain decoding that a head needs. Some of its costs are not measured."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, PROBE_TOKENS = 16, 1024, 4
"""The shortest and the longest pause of a useless head, which doubles each time, and the length of the probe after it."""


class HeadDepth:
    """Plans the depth from how often a head's first candidates are right, whether or not they were sent."""

    def __init__(self) -> None:
        self.best = FIRST_DEPTH
        """The depth with the most tokens per second; 0 if the head does not pay."""
        self.hits = HitRate(PRIOR_ACCEPTANCE, PRIOR_WEIGHT, memory=64)
        self.step = LowQuantile()
        """The seconds of one pass of the head."""
        self._pause, self._tokens = MIN_PAUSE_TOKENS, 0
        self._retry = Retry()

    def begin_request(self) -> None:
        """Let the next few drafts decide the depth, unless the head has lately been tried in vain."""
        if self._retry.begin_request():
            self.hits.forget(STALE_WEIGHT if self.hits.value > self.hits.prior else 0.0)
            self.best, self.step = self.best or FIRST_DEPTH, LowQuantile()

    @property
    def asked(self) -> int:
        """The depth to ask for: the best one, or 1 during a probe."""
        return self.best or int(self._tokens >= self._pause)

    def on_committed(self) -> None:
        self._retry.on_committed(was_useful=self.best > 0)
        self._tokens += 1
        if self._tokens >= self._pause + PROBE_TOKENS:
            pause = self._pause // 2 if self.best else self._pause * 2
            self._pause, self._tokens = min(max(pause, MIN_PAUSE_TOKENS), MAX_PAUSE_TOKENS), 0

    def replan(self, measured: Measurements, tap_seconds: float, *, drafts_blocks: bool = False) -> None:
        """Choose `best` for rounds of one frame. A round without the head is `tap_seconds` shorter than `measured`.

        A head that `drafts_blocks` is asked for all steps if any pays. The policy sends the later ones in further frames, while
        the first are verified, as far as the stages have time for them.
        """
        self.best, best_seconds, tokens = 0, (measured.plain_seconds - tap_seconds) / MIN_SPEEDUP, 1.0
        for depth in range(1, min(MAX_HEAD_DEPTH + 1, len(measured.curve))):
            tokens += self.hits.value**depth
            drafting = self.step.seconds * (1 if drafts_blocks else depth)
            seconds = (measured.round_trip_seconds + measured.extra(1 + depth) + drafting) / tokens
            if seconds < best_seconds:
                self.best, best_seconds = MAX_HEAD_DEPTH if drafts_blocks else depth, seconds
