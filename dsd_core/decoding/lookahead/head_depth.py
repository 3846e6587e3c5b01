"""How many steps a draft head should draft: as many as pay by its hit rate and costs, and none if it is useless."""

from dataclasses import replace

from dsd_core.decoding.drafting.belief import HitRate
from dsd_core.decoding.frames import MAX_HEAD_DEPTH
from dsd_core.decoding.lookahead.estimates import LowQuantile
from dsd_core.decoding.lookahead.plan import Measurements, best_blocking, plan
from dsd_core.decoding.lookahead.reliability import MAX_CONFIDENCE, PRIOR_ACCEPTANCE, PRIOR_WEIGHT, STALE_WEIGHT
from dsd_core.decoding.lookahead.retry import Retry

FIRST_DEPTH = 3
"""The depth while no costs are known, and for good if an older stage drops the depth of each frame."""
MIN_SPEEDUP = 1.05
"""The predicted speedup over plain decoding that a head needs. Some of its costs are not measured."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, PROBE_TOKENS = 16, 1024, 4
"""The shortest and the longest pause of a useless head, which doubles each time, and the length of the probe after it."""
MIN_LEAD = 1.25
"""The predicted speedup over the draft model from which a head replaces it. The prediction undervalues a full pipeline."""
HITS_MARGIN = 0.05
"""Beside a faster draft model, a head drafts one step unless its hit rate is lower than the model's by more than this."""


class HeadDepth:
    """Plans the depth from how often a head's first candidates are right, whether or not they were sent."""

    def __init__(self) -> None:
        self.best = FIRST_DEPTH
        """The depth with the most tokens per second; 0 if the head does not pay."""
        self.hits = HitRate(PRIOR_ACCEPTANCE, PRIOR_WEIGHT, memory=64)
        self.model_hits = HitRate(PRIOR_ACCEPTANCE, PRIOR_WEIGHT, memory=64)
        """The same rate of the session's draft model."""
        self.replaces_model = False
        """Whether the head alone is faster than with the draft model."""
        self.step = LowQuantile()
        """The seconds of one pass of the head."""
        self._pause, self._tokens = MIN_PAUSE_TOKENS, 0
        self._retry = Retry()

    def begin_request(self) -> None:
        """Let the next few drafts decide the depth, unless the head has lately been tried in vain."""
        self.replaces_model = False
        if self._retry.begin_request():
            for rate in (self.hits, self.model_hits):
                rate.forget(STALE_WEIGHT if rate.value > rate.prior else 0.0)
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

    def replan(
        self, measured: Measurements, tap_seconds: float, *, drafts_blocks: bool = False, has_model: bool = False
    ) -> None:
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
        if has_model:
            self._choose_source(measured, best_seconds)

    def _choose_source(self, measured: Measurements, head_seconds: float) -> None:
        """Let the faster source draft. Otherwise its drafts would wait behind the other's, which also cost time to make."""
        with_model = replace(measured, acceptance=min(self.model_hits.value, MAX_CONFIDENCE))
        model_seconds = min(plan(with_model).token_seconds, best_blocking(with_model).token_seconds)
        self.replaces_model = self.best > 0 and MIN_LEAD * head_seconds < model_seconds
        if not self.replaces_model:
            self.best = min(self.best, int(self.hits.value >= self.model_hits.value - HITS_MARGIN))
