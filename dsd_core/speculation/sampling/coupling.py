"""Deterministic sampling: Gumbel-max with noise that the drafter and the target can both compute.

    s(z) = log p_T(z) + G(z)        the choice is argmax s, ties to the lowest id

G is keyed by (seed, choice index, position, token id), so the target's choice depends on nothing else, and a drafter that
uses the same noise on its own scores tends to agree with it: P[match] >= (1 - TV) / (1 + TV) (Daliri et al., arXiv 2408.07978).
Only ids cross the wire, no residual is ever sampled, and repeating a request gives the same completion.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.filters import MAX_FLOAT32, all_tokens, kept_tokens, top_k_tokens
from dsd_core.speculation.sampling.history import HistoryLike
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE, SamplingParams, adjusted, log_probs

_MASK = 2**64 - 1
_GOLDEN = 0x9E3779B97F4A7C15
"""SplitMix64's step: 2^64 over the golden ratio. Every seed's text depends on it."""
_MIX_ROUNDS = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB))
"""SplitMix64's shifts and factors. A last shift by 31 follows."""

RARE_NOISE = 4.85
"""An upper bound in nats on the noise of all tokens but the rare ones: one in 128, whose seven highest random bits are set."""
_RARE_HASH = np.uint64(127 << 57)
HASH_BLOCK_TOKENS = 1 << 14
"""The tokens that are hashed at a time, so that all steps stay in the processor's cache."""
CACHED_POSITIONS = 256
"""The positions whose rare noise is kept, at 14 KB for 152,000 tokens: enough for the drafts in flight of 32 sessions."""
MAX_LISTED_TOKENS = 24
"""Up to this many tokens, Python's own arithmetic is faster than a dozen numpy calls with cold caches."""
MAX_ARGSORTED_TOKENS = 256
"""Up to this many values, a stable sort of all is faster than selecting the best first."""
MIN_SAFE_MARGIN = 1e-9
"""A lead in nats that rounding in float64 cannot reverse."""


@dataclass(frozen=True, slots=True)
class Scores:
    """Perturbed scores of the tokens left after top-k and top-p: three arrays of one length, in one order."""

    tokens: NDArray[np.int64]
    log_probs: NDArray[np.floating[Any]]
    scores: NDArray[np.floating[Any]]

    def best(self, count: int) -> NDArray[np.int64]:
        """Return the indices of the `count` highest scores, best first; ties go to the lowest token id."""
        return indices_of_best(self.scores, count)

    @property
    def entropy(self) -> float:
        """The entropy of the sampling distribution, in nats."""
        if self.tokens.size <= MAX_LISTED_TOKENS:
            return max(0.0, -math.fsum([math.exp(each) * each for each in self.log_probs.tolist() if each > -math.inf]))
        possible = self.log_probs[self.log_probs > -np.inf]
        return max(0.0, float(-(np.exp(possible) * possible).sum()))  # a lone log-probability may round above 0


def indices_of_best(values: NDArray[np.floating[Any]], count: int) -> NDArray[np.int64]:
    """Return the indices of the `count` largest values, largest first; ties go to the lowest index."""
    if count == 1:
        return np.array([values.argmax()])
    if values.size <= max(count, MAX_ARGSORTED_TOKENS):
        return (-values).argsort(kind="stable")[:count]
    shortlist = top_k_tokens(values, count)
    return shortlist[(-values[shortlist]).argsort(kind="stable")[:count]]


def filtered(
    logits: NDArray[np.float32],
    history: HistoryLike,
    params: SamplingParams,
    answer_at: int,
    allowed: NDArray[np.int64] | None,
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the ascending ids that the grammar and the filters leave, and their logits after biases and penalties.

    `history` holds all preceding token ids, and the completion starts at `answer_at`. `allowed` has ascending ids.
    """
    shaped = adjusted(logits, history, params, answer_at)
    tokens = all_tokens(shaped.size) if allowed is None else allowed
    if allowed is not None:
        shaped = shaped[allowed]
    if params.temperature == 0:
        return tokens, shaped
    kept = kept_tokens(shaped, params.top_k, params.top_p, params.min_p, max(params.temperature, MIN_TEMPERATURE))
    if kept.size == tokens.size:
        return tokens, shaped
    return kept if allowed is None else allowed[kept], shaped[kept]


def perturb(
    tokens: NDArray[np.int64], logits: NDArray[np.float32], params: SamplingParams, choice_index: int, position: int
) -> Scores:
    """Return the perturbed scores of all `tokens`, given their `logits`, at a temperature above 0."""
    assert params.seed is not None, "whoever opens a session draws its seed"
    left = log_probs(logits, params.temperature)
    return Scores(tokens, left, left + gumbel_noise(params.seed, choice_index, position, tokens))


def best_perturbed(
    tokens: NDArray[np.int64],
    logits: NDArray[np.float32],
    params: SamplingParams,
    *,
    choice_index: int,
    position: int,
    vocab_size: int,
    count: int,
) -> Scores | None:
    """Return the `count` best of `perturb`, best first, with log-probabilities and scores relative to the likeliest token's.

    The tokens with rare noise set a score to beat, which another token reaches only with a high logit. So one comparison of
    the logits replaces the softmax and the noise of all others. Returns None if only `perturb` can tell the best token.
    """
    assert params.seed is not None, "whoever opens a session draws its seed"
    temperature, highest = max(params.temperature, MIN_TEMPERATURE), logits.item(logits.argmax())
    rare, rare_values = rare_noise(params.seed, choice_index, position, vocab_size)
    if tokens.size < vocab_size:
        places = tokens.searchsorted(rare).clip(max=tokens.size - 1)
        is_left = tokens[places] == rare
        rare, rare_values = places[is_left], rare_values[is_left]
    if rare.size < count or not math.isfinite(highest):
        return None

    def heights_of(places: NDArray[np.int64]) -> NDArray[np.float64]:
        return logits[places].astype(np.float64) / temperature - highest / temperature

    rare_scores = heights_of(rare) + rare_values
    best_rare = rare_scores.argpartition(-count)[-count:]
    floor = highest + temperature * (rare_scores.item(best_rare[0]) - RARE_NOISE)
    contends = logits >= min(max(floor, -MAX_FLOAT32), MAX_FLOAT32)
    contends[rare[best_rare]] = True
    places = contends.nonzero()[0]
    heights = heights_of(places)
    found = Scores(tokens[places], heights, heights + gumbel_noise(params.seed, choice_index, position, tokens[places]))
    best = found.best(count)
    if not found.scores.item(best[0]) - found.scores.item(best[1]) > MIN_SAFE_MARGIN:
        return None
    return Scores(found.tokens[best], heights[best], found.scores[best])


@lru_cache(maxsize=CACHED_POSITIONS)
def rare_noise(seed: int, choice_index: int, position: int, vocab_size: int) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the ascending ids whose noise may exceed RARE_NOISE, and that noise. The arrays are shared: do not change them.

    This is the only pass over the whole vocabulary that noise needs. It does not depend on the logits, so siblings in a token
    tree share it, and it can be computed ahead.
    """
    key = _key(seed, choice_index, position)
    steps = np.arange(HASH_BLOCK_TOKENS, dtype=np.uint64) * np.uint64(_GOLDEN)
    hashed, shifted = np.empty_like(steps), np.empty_like(steps)
    blocks = []
    for start in range(0, vocab_size, HASH_BLOCK_TOKENS):
        np.add(steps, np.uint64((key + (start + 1) * _GOLDEN) & _MASK), out=hashed)
        for shift, factor in _MIX_ROUNDS:  # SplitMix64's last shift leaves the highest bits alone.
            hashed ^= np.right_shift(hashed, shift, out=shifted)
            hashed *= factor
        blocks.append((hashed[: vocab_size - start] >= _RARE_HASH).nonzero()[0] + start)
    tokens = np.concatenate(blocks)
    return tokens, gumbel_noise(seed, choice_index, position, tokens)


def greedy(logits: NDArray[np.float32]) -> tuple[TokenId, float]:
    """Return the most likely token and its logit's lead over the runner-up, in nats."""
    choice = int(logits.argmax())
    others = [part.item(part.argmax()) for part in (logits[:choice], logits[choice + 1 :]) if part.size]
    return TokenId(choice), logits.item(choice) - max(others) if others else math.inf


def gumbel_noise(seed: int, choice_index: int, position: int, tokens: NDArray[np.int64]) -> NDArray[np.float32]:
    """Standard Gumbel noise, a function of its arguments alone (`test_coupling.py` has golden vectors).

    Logarithms are taken in float64 and rounded: float32 logarithms differ between libraries in a third of all values.
    """
    if tokens.size <= MAX_LISTED_TOKENS:
        return np.array(listed_noise(seed, choice_index, position, tokens.tolist()), np.float32)
    return _gumbel(_random_bits(seed, choice_index, position, tokens))


def listed_noise(seed: int, choice_index: int, position: int, tokens: Iterable[int]) -> list[float]:
    """Return the Gumbel noise of a few tokens as float64. The loop repeats `_mix`, since a call costs as much as its work."""
    key, noises = _key(seed, choice_index, position) + _GOLDEN, []
    for token in tokens:
        hashed = (token * _GOLDEN + key) & _MASK
        for shift, factor in _MIX_ROUNDS:
            hashed = ((hashed ^ (hashed >> shift)) * factor) & _MASK
        bits = (hashed ^ (hashed >> 31)) >> 12
        noises.append(-math.log(-math.log((bits + 0.5) * 2.0**-52)))
    return noises


def _random_bits(seed: int, choice_index: int, position: int, tokens: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Return 52 pseudo-random bits for each token."""
    key = _key(seed, choice_index, position)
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
    key = _key(seed, choice_index, position)

    def of(token: TokenId) -> float:
        hashed = _mix(token * _GOLDEN + key) >> 12
        return -math.log(-math.log((hashed + 0.5) * 2.0**-52))

    return of


@lru_cache(maxsize=CACHED_POSITIONS)
def _key(seed: int, choice_index: int, position: int) -> int:
    return _mix(_completion_key(seed, choice_index) + position)


@lru_cache(maxsize=CACHED_POSITIONS)
def _completion_key(seed: int, choice_index: int) -> int:
    return _mix(_mix(seed) + choice_index)


def _mix(value: int) -> int:
    """Apply one step of SplitMix64 (Steele, Lea and Flood, 2014), in which each input bit flips half of the output bits."""
    value = (value + _GOLDEN) & _MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)


def _mix_in_place(values: NDArray[np.uint64]) -> None:
    """Apply one step of SplitMix64 to each of `values`, in place."""
    values += np.uint64(_GOLDEN)
    for shift, factor in _MIX_ROUNDS:
        values ^= values >> np.uint64(shift)
        values *= np.uint64(factor)
    values ^= values >> np.uint64(31)
