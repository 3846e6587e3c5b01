"""Greedy and top-k sampling that reads a row of logits once, and then works on a list of its few best tokens.

After a forward pass the processor's caches are cold, so both scans and numpy calls are expensive. The choices are exactly those
of `target.verdict` and `drafting/shortlist.py`. A function here returns nothing if only they can tell: under penalties or
biases, for values that are not finite, and wherever rounding could decide.
"""

import math
from array import array
from bisect import bisect_left
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.coupling import listed_noise
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE, SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.sampling.token_mask import TokenMask

COLUMN_TOKENS = 128
"""The logits in a column. The scan finds each column's maximum, and only the best columns are read again."""
SPARE_COLUMNS = 6
"""The columns that are read beyond those needed, in case of ties, or a grammar that bans some of the best tokens."""
MAX_TOP_K = 64
"""The largest top-k among the models' defaults. Beyond it, numpy's arithmetic is faster than Python's."""
MAX_LOGIT_MAGNITUDE = 1e30
"""Larger logits come from hidden states that have overflowed."""
MIN_SCORE_GAP = 1e-5
"""A lead in nats that rounding cannot reverse. Noise is rounded to float32, from logarithms that depend on the library."""
MAX_WEIGHT_ERROR = 1e-12
"""A bound on the relative error of a sum of probabilities in float64."""

Ranked = list[tuple[float, TokenId]]
"""Negated logits or scores with their tokens, ascending. So the best comes first, and ties go to the lowest id."""


def covers(params: SamplingParams) -> bool:
    """Return whether the choice depends only on a few of the best logits, as the model has computed them."""
    is_narrow = params.temperature == 0 or 0 < params.top_k <= MAX_TOP_K
    return is_narrow and not params.logit_bias and not params.counts_tokens


def scanned_verdict(
    row: TreeTokenId, logits: NDArray[np.float32], rule: ChoiceRule, position: int, mask: TokenMask | None
) -> Verdict | None:
    """Return the verdict for the logits [vocab] within a grammar's `mask`, or None if only `target.verdict` can tell."""
    params = rule.params
    if rule.scored_tokens or not covers(params):
        return None
    if params.temperature == 0:
        if rule.top_count or not (best := best_logits(logits, 2, mask)):  # Log-probabilities need the whole softmax.
            return None
        return Verdict(row, best[0][1], best[1][0] - best[0][0])

    best = best_logits(logits, params.top_k, mask)
    if not best or not (heights := filtered_heights(best, params)):
        return None
    scores = perturbed(heights, rule, position)
    gaps = [worse[0] - better[0] for better, worse in pairwise(scores[: max(1, rule.top_count) + 1])]
    if gaps and min(gaps) < MIN_SCORE_GAP:
        return None
    choice, margin = scores[0][1], gaps[0] if gaps else math.inf
    if not rule.top_count:
        return Verdict(row, choice, margin)
    log_total = math.log(sum(map(math.exp, heights.values())))
    top = [Candidate(token, heights[token] - log_total, -score - log_total) for score, token in scores[: rule.top_count]]
    entropy = -math.fsum([math.exp(height - log_total) * (height - log_total) for height in heights.values()])
    return Verdict(row, choice, margin, tuple(top), max(0.0, entropy))


def best_logits(logits: NDArray[np.float32], count: int, mask: TokenMask | None = None) -> Ranked:
    """Return the `count` best of the logits [vocab] that `mask` allows, and those that tie with the last.

    The result is empty if the best columns hold fewer, or if any logit is NaN or the best is out of range.
    """
    stride, read = logits.size // COLUMN_TOKENS, count + SPARE_COLUMNS
    if stride < read:
        return []
    stop = stride * COLUMN_TOKENS
    table = logits[:stop].reshape(COLUMN_TOKENS, stride)
    maxima = np.maximum.reduce(table)
    columns = maxima.argpartition(-read)[-read:]  # NaN counts as the largest.
    highest, rest = maxima[columns].tolist(), logits[stop:].tolist()
    if math.isnan(sum(highest) + sum(rest)):
        return []

    floor = highest[0]  # No other column has a larger logit.
    gathered = table.take(columns, 1).ravel()
    places, starts = (gathered > floor).nonzero()[0], columns.tolist()
    found = zip(gathered[places].tolist(), places.tolist(), strict=True)
    ranked: list[tuple[float, Any]] = [(-logit, place // read * stride + starts[place % read]) for logit, place in found]
    if rest:
        ranked += [(-logit, token) for token, logit in enumerate(rest, stop) if logit > floor]
    ranked.sort()
    if not ranked or abs(ranked[0][0]) >= MAX_LOGIT_MAGNITUDE:
        return []
    if mask is not None:
        bits = mask.data
        ranked = [each for each in ranked if bits[each[1] >> 3] >> (each[1] & 7) & 1]
    if len(ranked) < count:
        return []
    return ranked[: bisect_left(ranked, (ranked[count - 1][0], logits.size))]


def filtered_heights(best: Ranked, params: SamplingParams) -> dict[TokenId, float]:
    """Apply top-p and min-p to the tokens that top-k has left. Return each one's log-probability relative to the best.

    The result is empty if the border of top-p depends on rounding.
    """
    temperature, lowest = max(params.temperature, MIN_TEMPERATURE), best[0][0]
    if params.top_p < 1.0:
        cumulative = list(accumulate([math.exp((lowest - value) / temperature) for value, _ in best]))
        needed = params.top_p * cumulative[-1]
        last = bisect_left(cumulative, needed * (1 - MAX_WEIGHT_ERROR))
        if cumulative[last] < needed * (1 + MAX_WEIGHT_ERROR):
            return {}
        best = best[: last + 1]
    border = lowest - temperature * math.log(params.min_p) if params.min_p else math.inf
    return {token: lowest / temperature - value / temperature for value, token in best if value <= border}


def perturbed(heights: dict[TokenId, float], rule: ChoiceRule, position: int) -> Ranked:
    """Add the noise of `position` to the result of `filtered_heights`."""
    assert rule.params.seed is not None, "whoever opens a session draws its seed"
    noises = array("f", listed_noise(rule.params.seed, rule.choice_index, position, heights))  # rounded as in `gumbel_noise`
    return sorted([(-height - added, token) for (token, height), added in zip(heights.items(), noises, strict=True)])
