"""Ranks the candidates of the draft cache and of prompt lookup, with one multinomial logistic regression.

Each candidate has a few features: which tables predict it and how strongly, how long its n-gram match is, whether the text
contains it. `OTHER` stands for all remaining tokens. A candidate's probability is the softmax of its weighted features, and the
weights follow the committed tokens by stochastic gradient ascent, so they adapt to a caller's model and kind of text.
"""

from collections.abc import Mapping
from math import exp

from dsd_core.speculation.ids import TokenId

OTHER = TokenId(-1)
"""The candidate that stands for every token without evidence."""
LEARNING_RATE = 0.05
"""The step size per committed token. Half or twice as much drafts almost as well."""
PULL = 0.002
"""The share by which a weight returns to its initial value per update. It bounds the weights, whatever the text."""
INITIAL_WEIGHTS: Mapping[str, float] = {
    "other": 3.46,
    "temperature": 1.20,
    "noise": 0.49,
    "in_text": 1.74,
    "in_prompt_match": 1.18,
    "earlier_match": -0.43,
    "pair": 0.93,
    "pair_strength": 1.17,
    "pair_lacks": 0.20,
    "last": 0.29,
    "last_strength": 1.49,
    "last_lacks": 0.49,
    "base_pair": 0.13,
    "base_pair_strength": 2.30,
    "base_pair_lacks": 0.39,
    "base_last": -0.36,
    "base_last_strength": 0.88,
    "base_last_lacks": -0.22,
    "match_1": -0.45,
    "match_2": 0.81,
    "match_3": 1.43,
    "match_5": 2.35,
    "match_9": 2.47,
    "match_16": 3.89,
}
"""The weights in nats of the features that `draft_cache.py` defines. `python -m benchmarks fit_ranking` fitted them to
SmolLM2-135M's completions of 32 MT-Bench prompts at temperature 0, and of 11 at temperature 1."""

Evidence = dict[TokenId, dict[str, float]]
"""The feature values of each candidate for one position, including `OTHER`. A missing feature is 0."""


class Ranker:
    """One caller's weights."""

    def __init__(self) -> None:
        self._weights = dict(INITIAL_WEIGHTS)

    def probabilities(self, evidence: Evidence) -> dict[TokenId, float]:
        """Return the probability that the target chooses each candidate. They add up to 1."""
        weights, scores = self._weights, []
        for features in evidence.values():
            score = 0.0
            for name, value in features.items():
                score += weights[name] * value
            scores.append(score)
        highest = max(scores)
        odds = [exp(score - highest) for score in scores]
        total = sum(odds)
        return {token: each / total for token, each in zip(evidence, odds, strict=True)}

    def learn(self, evidence: Evidence, choice: TokenId) -> None:
        """Raise the likelihood of the target's `choice` at the position that `evidence` describes."""
        gradient = dict(evidence.get(choice, evidence[OTHER]))
        for token, probability in self.probabilities(evidence).items():
            for name, value in evidence[token].items():
                gradient[name] = gradient.get(name, 0.0) - probability * value
        for name, slope in gradient.items():
            self._weights[name] += LEARNING_RATE * slope + PULL * (INITIAL_WEIGHTS[name] - self._weights[name])
