"""Hash-based stand-ins for a target and a drafter, with a configurable acceptance rate.

The target's choice, and its rank among the drafter's candidates, are hashes of the seed and the token path. Every schedule
therefore meets the same rejections, and a stage that mixed up paths, slots or sessions would change the output.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

Path = int
"""A 64-bit hash of all tokens from the root to a tree token."""

_MASK: Final = 2**64 - 1
MARGIN: Final = 10.0
"""The chosen token's lead over all others, in nats."""
_FIRST_TOKEN: Final = 16
"""Lower token ids are special tokens, including EOS, and are never chosen."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """Describes how often a drafter's candidates match the target's choice.

    The first candidate is correct with probability `rate`. `shares` are the fractions of its misses in which the 2nd, 3rd and
    4th are correct. Positions are independent.
    """

    rate: float
    shares: tuple[float, ...] = (0.46, 0.18, 0.10)
    spread: bool = True
    """Whether the probability varies by position as Beta(1.5 rate, 1.5 (1 - rate)). The drafter then has a noisy, calibrated
    estimate of it.

    Otherwise both equal `rate`.
    """
    claimed: float | None = None
    """A fixed confidence to report instead, which models a miscalibrated drafter."""

    def at(self, path: Path) -> tuple[int | None, float]:
        """Return the rank of the target's choice after `path` (None if not proposed) and the first candidate's confidence."""
        noise = np.random.default_rng(path)
        chance, confidence = self._chance(noise) if self._is_spread else (self.rate, self.rate)
        confidence = confidence if self.claimed is None else self.claimed
        if noise.random() < chance:
            return 0, confidence
        rank = 1 + int(np.searchsorted(np.cumsum(self.shares), noise.random(), side="right"))
        return (rank if rank <= len(self.shares) else None), confidence

    def confidences(self, confidence: float) -> list[float]:
        """Return each candidate's confidence, given that of the first."""
        return [confidence, *((1 - confidence) * share for share in self.shares)]

    @property
    def _is_spread(self) -> bool:
        return self.spread and 0 < self.rate < 1

    def _chance(self, noise: np.random.Generator) -> tuple[float, float]:
        chance = noise.beta(1.5 * self.rate, 1.5 * (1 - self.rate))
        edges, confidences = _calibration(self.rate)
        return chance, float(confidences[np.searchsorted(edges, _seen(np.array(chance), noise))])


def _seen(chances: NDArray[np.float64], noise: np.random.Generator) -> NDArray[np.float64]:
    """Return noisy logits of `chances`, which separate correct from wrong first candidates with AUROC 0.8."""
    clipped = np.clip(chances, 1e-3, 1 - 1e-3)
    return np.asarray(np.log(clipped / (1 - clipped)) + 1.5 * noise.standard_normal(chances.shape))


@cache
def _calibration(rate: float, bins: int = 60) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return bin edges of the noisy logits and the mean acceptance probability in each bin."""
    noise = np.random.default_rng(99)
    chances = noise.beta(1.5 * rate, 1.5 * (1 - rate), 100_000)
    seen = _seen(chances, noise)
    order = np.array_split(np.argsort(seen), bins)
    edges = np.array([seen[members[0]] for members in order[1:]])
    return edges, np.clip([chances[members].mean() for members in order], 0.01, 0.995)


@dataclass(frozen=True, slots=True)
class SleepingModel:
    """A deterministic pseudo-random language model that target and drafter share."""

    seed: int
    vocab_size: int

    def extend(self, path: Path, token: int) -> Path:
        """Return the hash of `path` followed by `token`."""
        return _mix(path ^ _mix(token + 1))

    def paths(self, tokens: Sequence[int]) -> list[Path]:
        """Return the path hash of each prefix of `tokens`."""
        path, paths = self.root, []
        for token in tokens:
            path = self.extend(path, token)
            paths.append(path)
        return paths

    @property
    def root(self) -> Path:
        return _mix(self.seed)

    def choice(self, path: Path) -> int:
        """Return the target's token after `path`."""
        return _FIRST_TOKEN + _mix(path ^ _mask("choice")) % (self.vocab_size - _FIRST_TOKEN)

    def best(self, path: Path) -> Mapping[int, float]:
        """Return the target's top tokens after `path`, each with its lead over all other tokens in nats."""
        return {self.choice(path): MARGIN}

    def candidates(self, path: Path, agreement: Agreement, count: int) -> list[tuple[int, float]]:
        """Return the drafter's (token, confidence) pairs after `path`, best first."""
        rank, confidence = agreement.at(path)
        right = self.choice(path) - _FIRST_TOKEN
        usable = self.vocab_size - _FIRST_TOKEN
        tokens = [(right + wrong) % usable for wrong in range(1, len(agreement.shares) + 2)]
        if rank is not None:
            tokens[rank] = right
        return [
            (token + _FIRST_TOKEN, confidence)
            for token, confidence in zip(tokens[:count], agreement.confidences(confidence), strict=False)
        ]


@cache
def _mask(purpose: str) -> int:
    return _mix(int.from_bytes(purpose.encode(), "little"))


def _mix(value: int) -> int:
    """Hash a 64-bit value with one step of splitmix64."""
    value = (value + 0x9E3779B97F4A7C15) & _MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)
