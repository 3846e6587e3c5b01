"""Reduces a draft model's logits to its best few tokens, under the target's own sampling parameters and noise.

This runs where the logits are produced, so that no row of them is copied. A draft may be wrong, so unlike a verdict it needs
neither a softmax nor noise over the whole vocabulary.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.coupling import gumbel_noise, indices_of_best
from dsd_core.speculation.sampling.filters import at_least, kept_tokens
from dsd_core.speculation.sampling.history import HistoryLike
from dsd_core.speculation.sampling.one_scan import Ranked, best_logits, covers, filtered_heights, perturbed
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE, SamplingParams, adjusted
from dsd_core.speculation.sampling.target import ChoiceRule

SHORTLIST_TOKENS = 64
"""The usual length of a shortlist. Its first few tokens are drafted, and the others calibrate their confidences."""
MAX_GAP_NATS = 12.0
"""How far below the best logit a token still gets noise. Beyond that it is sampled less than once in 160,000 times."""


@dataclass(frozen=True, slots=True)
class Shortlist:
    """The best tokens for one position and their finite, unnormalised perturbed scores, best first. Both have shape [n]."""

    tokens: NDArray[np.int64]
    scores: NDArray[np.float32]

    def best(self, count: int) -> NDArray[np.int64]:
        """Return the indices of the `count` highest scores, as `Scores.best` does."""
        return np.arange(min(count, self.tokens.size))


def shortlist(
    logits: NDArray[np.float32],
    params: SamplingParams,
    *,
    position: int,
    history: HistoryLike,
    choice_index: int = 0,
    answer_at: int = 0,
    ids: NDArray[np.int64] | None = None,
    count: int = SHORTLIST_TOKENS,
) -> Shortlist:
    """Return the shortlist for the token at `position`, given its logits [vocab]. Other arguments are as in `filtered`.

    With `ids` [n], the logits [n] are those of these tokens only. The result is empty if a logit is NaN or +inf, or if all are
    -inf.
    """
    if ids is None:
        shaped = adjusted(logits, history, params, answer_at)
    elif params.counts_tokens or params.logit_bias:
        spread = np.zeros(ids.max() + 1, np.float32)
        spread[ids] = logits
        shaped = adjusted(spread, history, params, answer_at)[ids]
    else:
        shaped = logits
    highest = shaped.item(shaped.argmax())
    if not math.isfinite(highest):
        return Shortlist(np.empty(0, np.int64), np.empty(0, np.float32))
    if params.temperature == 0:
        places = indices_of_best(shaped, count)
        places = places[shaped[places] > -np.inf]
        return Shortlist(places if ids is None else ids[places], shaped[places])

    # The gap does not shrink with the temperature: the target's logits differ from the drafter's, however cold it samples.
    temperature = max(params.temperature, MIN_TEMPERATURE)
    places = at_least(shaped, highest - MAX_GAP_NATS * max(temperature, 1.0))
    if places.size > 1 and not params.samples_all_tokens:
        places = places[kept_tokens(shaped[places], params.top_k, params.top_p, params.min_p, temperature)]
    tokens = places if ids is None else ids[places]
    if tokens.size == 1:
        return Shortlist(tokens, np.zeros(1, np.float32))
    assert params.seed is not None, "whoever opens a session draws its seed"
    scores = (shaped[places].astype(np.float64) - highest) / temperature
    scores += gumbel_noise(params.seed, choice_index, position, tokens)
    best = indices_of_best(scores, count)
    return Shortlist(tokens[best], scores[best].astype(np.float32))


def scanned_shortlist(
    logits: NDArray[np.float32], rule: ChoiceRule, position: int, count: int, ids: NDArray[np.int64] | None = None
) -> Ranked:
    """Return the tokens and negated scores of `shortlist` after one scan of the logits, or none if only that can tell."""
    params = rule.params
    if not covers(params) or not (best := best_logits(logits, params.top_k if params.temperature else count)):
        return []
    if ids is not None:
        best = [(value, TokenId(ids.item(place))) for value, place in best]
    if params.temperature == 0:
        return best[:count]
    border = best[0][0] + MAX_GAP_NATS * max(params.temperature, 1.0)
    heights = filtered_heights([each for each in best if each[0] <= border], params)
    return perturbed(heights, rule, position)[:count]
