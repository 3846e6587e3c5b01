"""Deterministic sampling: Gumbel-max with noise that the drafter and the target can both compute.

    s(z) = log p_T(z) + G(z)        the choice is argmax s, ties to the lowest id

G is keyed by (seed, choice index, position, token id), so the target's choice depends on nothing else, and a drafter that
uses the same noise on its own scores tends to agree with it: P[match] >= (1 - TV) / (1 + TV) (Daliri et al., arXiv 2408.07978).
Only ids cross the wire, no residual is ever sampled, and repeating a request gives the same completion.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.choice.sampling import (
    MIN_TEMPERATURE,
    SamplingParams,
    adjusted,
    all_tokens,
    kept_tokens,
    log_probs,
    nth_best,
    nth_best_lower_bound,
)
from dsd_core.decoding.ids import TokenId

_MASK = 2**64 - 1
_GOLDEN = 0x9E3779B97F4A7C15
"""SplitMix64's step: 2^64 over the golden ratio. Every seed's text depends on it."""
MIN_PRUNED_TOKENS = 4096
"""Below this many tokens, computing all noise is faster than finding the tokens that need none."""
RARE_NOISE = 4.0
"""The Gumbel noise, in nats, that 2 % of tokens exceed."""
_RARE_BITS = np.uint64(math.exp(-math.exp(0.001 - RARE_NOISE)) * 2**52)
"""Random bits below this value give less than RARE_NOISE, with a margin for rounding."""


@dataclass(frozen=True, slots=True)
class Scores:
    """Perturbed scores of the tokens left after top-k and top-p: `tokens` ascending, the rest in the same order."""

    tokens: NDArray[np.int64]
    log_probs: NDArray[np.floating[Any]]
    scores: NDArray[np.floating[Any]]

    def best(self, count: int) -> NDArray[np.int64]:
        """Return the indices of the `count` highest scores, best first; ties go to the lowest token id."""
        return indices_of_best(self.scores, count)

    @property
    def entropy(self) -> float:
        """The entropy of the sampling distribution, in nats."""
        possible = self.log_probs[self.log_probs > -np.inf]
        return max(0.0, float(-(np.exp(possible) * possible).sum()))  # a lone log-probability may round above 0


def indices_of_best(values: NDArray[np.floating[Any]], count: int) -> NDArray[np.int64]:
    """Return the indices of the `count` largest values, largest first; ties go to the lowest index."""
    if count == 1:
        return np.array([int(np.argmax(values))])
    shortlist = np.flatnonzero(values >= nth_best_lower_bound(values, count))
    return shortlist[np.argsort(-values[shortlist], kind="stable")][:count]


def scores(
    logits: NDArray[np.float32],
    history: NDArray[np.int64],
    params: SamplingParams,
    *,
    position: int,
    choice_index: int = 0,
    answer_at: int = 0,
    allowed: NDArray[np.int64] | None = None,
    normalised: bool = True,
    count: int | None = None,
) -> Scores:
    """Return the perturbed scores for the token at `position`, given its logits [vocab].

    `history` holds all preceding token ids; the completion starts at `answer_at`. `allowed` (ascending ids) restricts the
    result to those tokens. With `count`, a token that cannot be among the `count` best may get the score -inf.

    `params.seed` must be set unless the temperature is 0. There the scores are log-probabilities, or, if not `normalised`,
    logits, which saves a sum over the vocabulary.
    """
    shaped = adjusted(logits, history, params, answer_at)
    tokens = all_tokens(shaped.size) if allowed is None else allowed
    if allowed is not None:
        shaped = shaped[allowed]
    if params.temperature == 0:
        heights = log_probs(shaped, 0.0) if normalised else shaped
        return Scores(tokens, heights, heights)
    kept = kept_tokens(shaped, params.top_k, params.top_p, params.min_p, max(params.temperature, MIN_TEMPERATURE))
    if kept.size < tokens.size:
        tokens, shaped = tokens[kept], shaped[kept]
    left = log_probs(shaped, params.temperature)
    assert params.seed is not None, "whoever opens a session draws its seed"
    bits = _random_bits(params.seed, choice_index, position, tokens)
    if count is None or tokens.size < max(count, MIN_PRUNED_TOKENS) or math.isnan(left[0]):
        return Scores(tokens, left, left + _gumbel(bits))
    # The likeliest tokens set a score to beat. Another token beats it only if it is nearly as likely or its noise is rare.
    likeliest = np.flatnonzero(left >= nth_best_lower_bound(left, count))
    to_beat = nth_best(left[likeliest] + _gumbel(bits[likeliest]), count)
    contenders = np.flatnonzero((left >= to_beat - RARE_NOISE) | (bits >= _RARE_BITS))
    perturbed = np.full_like(left, -np.inf)
    perturbed[contenders] = left[contenders] + _gumbel(bits[contenders])
    return Scores(tokens, left, perturbed)


def greedy(logits: NDArray[np.float32]) -> tuple[TokenId, float]:
    """Return the most likely token and its logit's lead over the runner-up, in nats."""
    choice = int(np.argmax(logits))
    if logits.size == 1:
        return TokenId(choice), float("inf")
    second = max(float(logits[:choice].max(initial=-np.inf)), float(logits[choice + 1 :].max(initial=-np.inf)))
    return TokenId(choice), float(logits[choice]) - second


def gumbel_noise(seed: int, choice_index: int, position: int, tokens: NDArray[np.int64]) -> NDArray[np.float32]:
    """Standard Gumbel noise, a function of its arguments alone (golden vectors: tests/core/decoding/choice/test_coupling.py).

    Logarithms are taken in float64 and rounded: float32 logarithms differ between libraries in a third of all values.
    """
    return _gumbel(_random_bits(seed, choice_index, position, tokens))


def _random_bits(seed: int, choice_index: int, position: int, tokens: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Return 52 pseudo-random bits for each token."""
    key = _mix(_mix(_mix(seed) + choice_index) + position)
    hashed = tokens.astype(np.uint64)
    hashed *= np.uint64(_GOLDEN)
    hashed += np.uint64(key)
    _mix_in_place(hashed)
    hashed >>= np.uint64(12)
    return hashed


def _gumbel(bits: NDArray[np.uint64]) -> NDArray[np.float32]:
    """Map 52 random bits to standard Gumbel noise, monotonically."""
    uniform = bits.astype(np.float64)
    uniform += 0.5
    uniform *= 2.0**-52  # odd multiples of 2^-53: never 0 or 1
    for _ in range(2):
        np.log(uniform, out=uniform)
        np.negative(uniform, out=uniform)
    return uniform.astype(np.float32)


def noise(seed: int, choice_index: int, position: int) -> Callable[[TokenId], float]:
    """Return a function that gives one token's Gumbel noise as float64, for drafters that score only a few tokens."""
    key = _mix(_mix(_mix(seed) + choice_index) + position)

    def of(token: TokenId) -> float:
        hashed = _mix(token * _GOLDEN + key) >> 12
        return -math.log(-math.log((hashed + 0.5) * 2.0**-52))

    return of


def _mix(value: int) -> int:
    """Apply one step of SplitMix64 (Steele, Lea and Flood, 2014), in which each input bit flips half of the output bits."""
    value = (value + _GOLDEN) & _MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)


def _mix_in_place(values: NDArray[np.uint64]) -> None:
    """Apply one step of SplitMix64 to each of `values`, in place."""
    values += np.uint64(_GOLDEN)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        values ^= values >> np.uint64(shift)
        values *= np.uint64(factor)
    values ^= values >> np.uint64(31)
