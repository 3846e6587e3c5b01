"""Whether a draft head or the draft model drafts. Together they are slower than the better one, since each delays the other.

    HEAD --the model is predicted to be faster--> BOTH --it is measured to be faster--> MODEL
         <----------------it is not--------------      <--------after a pause----------

In a trial the model drafts, and the head adds one step, which shows its hit rate on the same text. The model is judged by the
clock too, because its steps and frames cost host time that no stage reports.

Sessions in groups hold no trials: each would wait for the sources of all the others, so the clock says nothing about its own.

A short trial can pick the slower source, and a model that would be about a tenth faster may stay unused. Trials become rarer
while the winner stays the same.
"""

from collections.abc import Callable
from enum import Enum, auto
from math import log, sqrt

from dsd_core.speculation.drafting.belief import HitRate
from dsd_core.speculation.schedules.reliability import PRIOR_ACCEPTANCE
from dsd_core.speculation.schedules.retry import Retry

MIN_LEAD = 1.05
"""How many times as fast as the head the model must be. It also costs a prefill in every request."""
GROUP_LEAD = 1.12
"""The lead required in a group, all of which waits for each session's prefill."""
TRIAL_TOKENS, TOKEN_NOISE = 128, 1.2
"""The longest trial. It ends after n tokens if the logarithm of the lead is off by more than `TOKEN_NOISE / sqrt(n)`."""
FIRST_TOKEN_NOISE, FIRST_PAUSE_TOKENS = 0.5, 128
"""The first trial is hasty, since a client may make only one request. So it is checked after a short pause."""
TRIAL_SLOWDOWN = 1.05
"""How many times as long the model takes beside the head as alone, in simulation."""
COST_NOISE = 0.4
"""The noise of the predicted lead with which a trial begins. The first estimates of costs are rough."""
LEAD_TOKENS = 128
"""The recent tokens over which that lead is averaged. It peaks whenever the host is busy, or the head misses a few times."""
PRIOR_TOKENS = 8
"""The tokens that a trial's priors count as: the predicted speed, and a hit rate like the head's."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS = 1024, 8192
"""The tokens between two trials. The pause doubles as long as the winner stays the same."""
POOR_HITS = 0.5
"""A lower hit rate is blamed on the head alone."""
MAX_OPTIMISM = 0.15
"""How much more often than the head an idle model is hoped to be right, by the end of the longest pause."""


class DraftSource(Enum):
    HEAD = auto()
    BOTH = auto()
    MODEL = auto()


class SourceChoice:
    """The choice of one caller on one pipeline."""

    def __init__(self) -> None:
        self.source = DraftSource.HEAD
        self.model_hits = HitRate(PRIOR_ACCEPTANCE, PRIOR_TOKENS)
        """How often the model's first candidate was right since the latest trial began."""
        self._tried_hits = PRIOR_ACCEPTANCE
        """The acceptance rate when the trial ended. The head's is from then too, if it has rested since."""
        self._winner: DraftSource | None = None
        self._retry = Retry(MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS)
        """The back-off restarts whenever `source` changes, so it also counts the tokens of a trial."""
        self._timed_tokens, self._seconds = 0, 0.0
        self._mean_lead, self._averaged_tokens = 0.0, 0
        """The mean logarithm of the model's predicted lead, and the tokens of this pause that have gone into it."""

    def on_committed(self, tokens: int, seconds: float | None) -> None:
        """Record tokens and the time that they took, which is None if they had to do without the model's drafts."""
        self._retry.on_committed(tokens)
        if seconds is not None:
            self._timed_tokens += tokens
            self._seconds += seconds

    def try_once(self) -> None:
        """Begin the first trial, whatever is predicted."""
        if self._winner is None and self.source is DraftSource.HEAD:
            self._begin_trial()

    def review(self, head_seconds: float, head_hits: float, model_seconds: Callable[[float], float]) -> None:
        """Begin or end a trial. `model_seconds` predicts the model's time per token from its hit rate."""
        break_even, retry = head_seconds / MIN_LEAD, self._retry
        self.model_hits.prior = _assumed_hits(head_hits)
        match self.source:
            case DraftSource.BOTH:
                self._judge(break_even, model_seconds(self.model_hits.value))
            case DraftSource.HEAD if retry.tokens + LEAD_TOKENS >= retry.pause:
                hoped = self.model_hits.prior + MAX_OPTIMISM * min(retry.tokens / MAX_PAUSE_TOKENS, 1.0)
                self._average_lead(log(break_even / model_seconds(hoped)))
                if retry.is_over and self._mean_lead * sqrt(1 + retry.tokens) > COST_NOISE:
                    self._begin_trial()
            case DraftSource.MODEL:
                self._average_lead(log(head_seconds / model_seconds(self._tried_hits)))
                if retry.is_over or self._mean_lead < 0:
                    self._begin_trial()

    def review_in_group(self, head_seconds: float, head_hits: float, model_seconds: Callable[[float], float]) -> None:
        """Choose by the predictions alone, on which the sessions of a group mostly agree."""
        self.model_hits.prior = _assumed_hits(head_hits)
        self._tried_hits = min(self.model_hits.prior, self.model_hits.value + MAX_OPTIMISM)
        lead = head_seconds / model_seconds(self._tried_hits)
        self.source = (
            DraftSource.MODEL if lead > (1.0 if self.source is DraftSource.MODEL else GROUP_LEAD) else DraftSource.HEAD
        )

    def _average_lead(self, lead: float) -> None:
        tokens = self._retry.tokens
        weight = min((tokens - self._averaged_tokens) / min(tokens, LEAD_TOKENS), 1.0) if tokens else 1.0
        self._mean_lead += weight * (lead - self._mean_lead)
        self._averaged_tokens = tokens

    def _begin_trial(self) -> None:
        self.source, self._averaged_tokens = DraftSource.BOTH, 0
        self.model_hits.forget(0.0)
        self._retry.restart()
        self._timed_tokens, self._seconds = 0, 0.0

    def _judge(self, break_even: float, predicted_seconds: float) -> None:
        """End the trial once its result is clear. The model has to win by both the prediction and the clock."""
        measured_seconds = (self._seconds + PRIOR_TOKENS * predicted_seconds) / (self._timed_tokens + PRIOR_TOKENS)
        lead = log(break_even / max(predicted_seconds, measured_seconds / TRIAL_SLOWDOWN))
        noise = TOKEN_NOISE if self._winner else FIRST_TOKEN_NOISE
        if self._retry.tokens < TRIAL_TOKENS and abs(lead) * sqrt(self._retry.tokens) < noise:
            return
        self.source, self._tried_hits = DraftSource.MODEL if lead > 0 else DraftSource.HEAD, self.model_hits.value
        if self.source is self._winner:
            self._retry.back_off()
        else:
            self._retry.restart(MIN_PAUSE_TOKENS if self._winner else FIRST_PAUSE_TOKENS)
        self._winner = self.source


def _assumed_hits(head_hits: float) -> float:
    """Return an untried model's hit rate. If the head's is low, either the text is hard or the head is poor."""
    if head_hits < POOR_HITS:
        return PRIOR_ACCEPTANCE
    return max(head_hits, (head_hits + PRIOR_ACCEPTANCE) / 2)
