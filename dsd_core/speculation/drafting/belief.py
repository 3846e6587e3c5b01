"""Estimates the probability that a draft is accepted: from its scores for a draft model, and from hit rates for a lookup.

`schedules/reliability.py` then calibrates these estimates against the target's choices.

Model the target's logits as the drafter's plus independent Gumbel errors of scale b. With s = log p_T + G the drafter's
scores under the shared noise (coupling.py),

    P[the target chooses z] = softmax(T s / b)(z)            softmax(log p / b) at temperature 0

because T times the target's score is T s + b E, with E standard Gumbel, which is Gumbel-max again. One number thus describes
a drafter at every temperature; b = 1 means that it is calibrated. It is learned from committed tokens by natural gradient
ascent on the likelihood. With the embedded toy models it settles near 0.65 at temperatures from 0 to 1.4.
"""

import math
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np

from dsd_core.speculation.drafting.contexts import MAX_CANDIDATES, Candidates
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.coupling import Scores
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE

MIN_TAIL_PROBABILITY = 1e-6
"""The total probability of the non-candidate tokens below which it is treated as rounding error."""
MIN_RELATIVE_SCORE = -30.0
"""The floor for scores relative to the best, in nats. It keeps every candidate's probability positive but negligible."""
MIN_CANDIDATE_PROBABILITY = 1e-3
"""The minimum probability of a candidate other than the first. A less likely one is not worth a row."""
SHARPNESS_WINDOW = 512.0
"""The effective number of recent positions from which a drafter's sharpness is learned."""
MAX_SHARPNESS_STEP = 0.25
"""The maximum change of log sharpness per position, which limits the effect of one outlier."""
MAX_LOG_SHARPNESS = 2.0
"""The maximum absolute log sharpness, which allows for a drafter that is over- or underconfident by a factor of seven."""
MAX_PENDING_GUESSES = 1024
"""The maximum number of lookup drafts that are tracked until their position is committed."""


@dataclass(frozen=True, slots=True)
class Belief:
    """A draft model's candidates for one position, with the gradients needed to learn from the target's choice."""

    tokens: list[TokenId]
    """The candidate tokens, best first."""
    confidences: list[float]
    gradients: list[float]
    """The derivative of each candidate's log-probability with respect to log sharpness."""
    other_gradient: float
    """The derivative of the log-probability of all other tokens together with respect to log sharpness."""
    information: float
    """The Fisher information of this position about log sharpness."""
    shortlist: Shortlist | None = field(default=None, compare=False)
    """The tokens that the candidates were chosen from, unless that was a whole vocabulary."""

    def candidates(self, count: int) -> Candidates:
        """Return up to `count` candidates: the best one, and any others that are likely enough to be worth a row."""
        worth = sum(share >= MIN_CANDIDATE_PROBABILITY for share in self.confidences[1:count])
        return tuple(map(DraftedToken, self.tokens[: 1 + worth], self.confidences))


@dataclass(slots=True)
class Sharpness:
    """A drafter's learned inverse calibration temperature. `_weight` is the accumulated Fisher information, prior included."""

    _log: float = 0.0
    _weight: float = 5.0

    @property
    def value(self) -> float:
        return math.exp(self._log)

    def believe(self, perturbed: Shortlist | Scores, temperature: float) -> Belief:
        """Return the best candidates for a position, with calibrated confidences. There must be at least one score."""
        best = perturbed.best(MAX_CANDIDATES)
        heights = (perturbed.scores - perturbed.scores[best[0]]).astype(np.float32, copy=False)
        heights *= self.value * (max(temperature, MIN_TEMPERATURE) if temperature else 1.0)
        np.maximum(heights, MIN_RELATIVE_SCORE, out=heights)
        weights = np.exp(heights)
        total = float(weights.sum())
        mean = float(weights @ heights) / total
        known, known_heights = (weights[best] / total).tolist(), heights[best].tolist()
        weights *= heights
        mean_square = float(weights @ heights) / total
        others = 1.0 - sum(known)
        known_mean = sum(share * height for share, height in zip(known, known_heights, strict=True))
        other_height = (mean - known_mean) / others if others > MIN_TAIL_PROBABILITY else MIN_RELATIVE_SCORE
        return Belief(
            tokens=perturbed.tokens[best].tolist(),
            confidences=[min(share, 1.0) for share in known],
            gradients=[height - mean for height in known_heights],
            other_gradient=other_height - mean,
            information=mean_square - mean * mean,
            shortlist=perturbed if isinstance(perturbed, Shortlist) else None,
        )

    def learn(self, belief: Belief, choice: TokenId) -> None:
        """Update the sharpness by one natural gradient step, given the token committed at the belief's position."""
        known = choice in belief.tokens
        gradient = belief.gradients[belief.tokens.index(choice)] if known else belief.other_gradient
        self._weight += belief.information - self._weight / SHARPNESS_WINDOW
        step = max(-MAX_SHARPNESS_STEP, min(MAX_SHARPNESS_STEP, gradient / self._weight))
        self._log = max(-MAX_LOG_SHARPNESS, min(MAX_LOG_SHARPNESS, self._log + step))


@dataclass(slots=True)
class HitRate:
    """The ratio of accepted drafts to the expected number. Observations decay exponentially; the prior does not."""

    prior: float
    """The ratio that is assumed before any observation."""
    weight: float = 4.0
    """The weight of the prior, as a number of expected hits."""
    memory: int = 128
    """The effective number of recent observations in the average."""
    _right: float = 0.0
    _expected: float = 0.0

    @property
    def value(self) -> float:
        return (self._right + self.weight * self.prior) / (self._expected + self.weight)

    def judge(self, right: float, expected: float = 1.0) -> None:
        """Record `right` accepted drafts where `expected` were predicted."""
        self._right += right - self._right / self.memory
        self._expected += expected - self._expected / self.memory

    def forget(self, weight: float) -> None:
        """Let all observations so far count as at most `weight` expected hits."""
        if self._expected > weight:
            self._right, self._expected = self._right * weight / self._expected, weight


@dataclass(frozen=True, slots=True)
class _PendingDraft:
    """A pending lookup draft: `token` is predicted after the first `start` committed tokens and the drafts in `tail`."""

    kind: Hashable
    start: int
    tail: tuple[TokenId, ...]
    token: TokenId


@dataclass(slots=True)
class HitRates:
    """The hit rates of lookup drafts, grouped by an arbitrary key such as the match length.

    A draft is scored once its position is committed. Drafts on branches that were not taken are never scored.
    """

    prior: float
    _rates: dict[Hashable, HitRate] = field(default_factory=dict)
    _text: Sequence[TokenId] = ()
    _pending: deque[_PendingDraft] = field(default_factory=lambda: deque(maxlen=MAX_PENDING_GUESSES))

    def of(self, kind: Hashable) -> float:
        rate = self._rates.get(kind)
        return self.prior if rate is None else rate.value

    def guessed(self, kind: Hashable, tail: tuple[TokenId, ...], token: TokenId) -> None:
        """Record the prediction that `token` follows the committed tokens and `tail`."""
        self._pending.append(_PendingDraft(kind, len(self._text), tail, token))

    def follow(self, text: Sequence[TokenId]) -> None:
        """Score pending drafts against the committed tokens `text`. A rewind discards all pending drafts."""
        before, self._text = self._text, text
        if common_prefix(before, text) < len(before):
            self._pending.clear()
        if len(text) == len(before):
            return
        for _ in range(len(self._pending)):
            guess = self._pending.popleft()
            end = guess.start + len(guess.tail)
            known = tuple(text[guess.start : end])
            if known != guess.tail[: len(known)]:
                continue
            if end < len(text):
                self._rates.setdefault(guess.kind, HitRate(self.prior)).judge(text[end] == guess.token)
            else:
                self._pending.append(guess)
