"""Top-k, top-p and min-p over a row of logits, without sorting the vocabulary.

A row is sampled right after a forward pass, with cold processor caches. Each numpy call then costs about as much as a scan of
50,000 logits. So this module makes few calls, and prefers an array's methods to the functions that wrap them in Python.
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

Logits = NDArray[np.floating[Any]]

COLUMNS = 1024
"""The number of columns into which logits are reshaped for top-k. The column maxima give a lower bound on the k-th largest
logit for any k up to this number, which covers the usual values."""
MAX_SORTED_TOKENS = 2048
"""Up to this many logits, sorting all is faster than finding a shortlist."""
NEGLIGIBLE_NATS = 19.0
"""A gap to the best logit. All of 152,000 tokens beyond it weigh under 0.1 %, which rarely moves the border of top-p."""
SHORTLIST_DIVISORS = (2**10, 2**14, 2**17, math.inf)
"""The successive shortlists of top-p hold the tokens whose probability is at least (1 - top_p) / divisor."""
MAX_SUM_ERROR = 2e-6
"""A bound on the relative error of a softmax denominator that is computed in float32."""
SOFTMAX_BLOCK_TOKENS = 1 << 15
"""The logits that a softmax handles at a time. Temporaries of a whole vocabulary's size cost page faults for every row."""
MAX_FLOAT32 = float(np.finfo(np.float32).max)


@lru_cache(maxsize=4)
def all_tokens(vocab_size: int) -> NDArray[np.int64]:
    """Return all token ids [vocab] as a shared, read-only array."""
    tokens = np.arange(vocab_size, dtype=np.int64)
    tokens.setflags(write=False)
    return tokens


def kept_tokens(log_probs: Logits, top_k: int, top_p: float, min_p: float = 0.0, temperature: float = 1.0) -> NDArray[np.int64]:
    """Return the ascending ids that top-k, then top-p and min-p, leave. Ties at the border of top-k all stay.

    `log_probs` [vocab] need not be normalised, so logits will do; they are divided by `temperature`.
    """
    tokens = top_k_tokens(log_probs, top_k) if 0 < top_k < log_probs.size else None
    if top_p < 1.0:
        inside = _nucleus(log_probs if tokens is None else log_probs[tokens], top_p, min(temperature, MAX_FLOAT32))
        tokens = inside if tokens is None else tokens[inside]
    if min_p > 0.0:
        floor = log_probs.item(log_probs.argmax()) + temperature * math.log(min_p)
        if tokens is None:  # Rounding the floor to float32 can only add tokens.
            tokens = at_least(log_probs, floor)
        tokens = tokens[log_probs[tokens].astype(np.float64) >= floor]
    return all_tokens(log_probs.size) if tokens is None else tokens


def top_k_tokens(values: Logits, count: int) -> NDArray[np.int64]:
    """Return the ascending indices of the `count` largest of at least as many values, and of those that tie with the last."""
    if values.size <= MAX_SORTED_TOKENS:
        return (values >= _nth_best(values, count)).nonzero()[0]
    shortlist = (values >= nth_best_lower_bound(values, count)).nonzero()[0]
    if shortlist.size <= count:
        return shortlist
    values = values[shortlist]
    return shortlist[values >= _nth_best(values, count)]


def nth_best_lower_bound(values: Logits, count: int) -> float:
    """Return a cheap lower bound on the `count`-th largest value: the `count`-th largest column maximum, or -inf."""
    rows = values.size // COLUMNS
    if not rows or count > COLUMNS:
        return -math.inf
    return _nth_best(np.maximum.reduce(values[: rows * COLUMNS].reshape(rows, COLUMNS)), count)


def at_least(logits: Logits, floor: float) -> NDArray[np.int64]:
    """Return the ascending indices of the finite logits that reach `floor`."""
    return (logits >= max(floor, -MAX_FLOAT32)).nonzero()[0]


def _nth_best(values: Logits, count: int) -> float:
    values = values.copy()
    values.partition(-count)
    return values.item(-count)


def _nucleus(logits: Logits, top_p: float, temperature: float) -> NDArray[np.int64]:
    """Return the ascending indices of the fewest best logits whose probability reaches `top_p`; ties go to the lowest index.

    Bounds on the softmax denominator are tightened until both give one result, so a seed's text does not depend on rounding.
    """
    best = logits.item(logits.argmax())
    if not math.isfinite(best):  # the logits of a broken model: there is no distribution to cut
        return np.array([logits.argmax()])
    if logits.size <= MAX_SORTED_TOKENS:
        ranking = _Ranking(logits, temperature)
        return ranking.best(ranking.count_for(top_p * ranking.weight))

    matters = logits >= max(best - temperature * NEGLIGIBLE_NATS, -MAX_FLOAT32)
    if np.count_nonzero(matters) <= MAX_SORTED_TOKENS:  # A confident row needs no softmax over the vocabulary.
        shortlist = matters.nonzero()[0]
        ranking = _Ranking(logits[shortlist], temperature)
        count = ranking.count_for(top_p * ranking.weight)
        if count == ranking.count_for(top_p * (ranking.weight + logits.size * math.exp(-NEGLIGIBLE_NATS))):
            return shortlist[ranking.best(count)]

    total = _total_weight(logits, best, temperature)
    low, high = top_p * total * (1 - MAX_SUM_ERROR), top_p * total * (1 + MAX_SUM_ERROR)
    for divisor in SHORTLIST_DIVISORS:
        shortlist = at_least(logits, best + temperature * min(0.0, math.log((1 - top_p) * total) - math.log(divisor)))
        ranking = _Ranking(logits[shortlist], temperature)
        if ranking.weight >= high:
            break
    count = ranking.count_for(low)
    if count != ranking.count_for(high):
        count = ranking.count_for(top_p * _total_weight(logits.astype(np.float64), best, temperature))
    return shortlist[ranking.best(count)]


class _Ranking:
    """Sorted logits with their cumulative weights. A weight is a probability relative to the best token's."""

    def __init__(self, logits: Logits, temperature: float) -> None:
        self._logits, self._ascending = logits, logits.copy()
        self._ascending.sort()
        heights = self._ascending[::-1].astype(np.float64)
        heights -= heights.item(0)
        if temperature != 1.0:
            heights /= temperature
        self._cumulative = np.add.accumulate(np.exp(heights))
        self.weight: float = self._cumulative.item(-1)

    def count_for(self, weight: float) -> int:
        """Return how many of the best logits reach `weight` together, or one more than there are."""
        return 1 if weight <= 1.0 else int(self._cumulative.searchsorted(weight)) + 1

    def best(self, count: int) -> NDArray[np.int64]:
        """Return the ascending indices of the `count` best logits; ties go to the lowest index."""
        border = self._ascending.item(-min(count, self._logits.size))
        inside = (self._logits >= border).nonzero()[0]
        if inside.size <= count:
            return inside
        return np.delete(inside, (self._logits[inside] == border).nonzero()[0][count - inside.size :])


def _total_weight(logits: Logits, best: float, temperature: float) -> float:
    total = 0.0
    with np.errstate(over="ignore"):
        for start in range(0, logits.size, SOFTMAX_BLOCK_TOKENS):
            heights = logits[start : start + SOFTMAX_BLOCK_TOKENS] - best
            if temperature != 1.0:
                heights /= temperature
            total += float(np.add.reduce(np.exp(heights, out=heights)))
    return total
