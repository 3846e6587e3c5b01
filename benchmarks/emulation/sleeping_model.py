"""Hash-based stand-ins for a target and a drafter, with a configurable acceptance rate.

The target's choice, and its rank among the drafter's candidates, are hashes of the seed and the token path. Every schedule
therefore meets the same rejections, and a stage that mixed up paths, slots or sessions would change the output.
"""

import json
import pathlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, reduce
from math import exp, log
from typing import Final

import numpy as np
from numpy.typing import NDArray

from benchmarks.emulation.recorded import Trace
from dsd_core.decoding.drafting.successors import Successor
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId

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
    """If true, the probability varies by position as Beta(1.5 rate, 1.5 (1 - rate)) and the drafter has a noisy, calibrated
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


@dataclass(frozen=True)
class RecordedModel(SleepingModel):
    """A model that follows recorded texts, and chooses pseudo-random tokens elsewhere."""

    next_tokens: Mapping[Path, int]
    """The next token after each recorded prefix."""

    @staticmethod
    def write(texts: Iterable[Sequence[int]], file: pathlib.Path) -> None:
        """Write token sequences as JSON, for `read`."""
        file.write_text(json.dumps(list(texts)))

    @classmethod
    def read(cls, file: pathlib.Path, seed: int, vocab_size: int) -> "RecordedModel":
        paths_of, next_tokens = SleepingModel(seed, vocab_size).paths, dict[Path, int]()
        for tokens in json.loads(file.read_text()):
            next_tokens.update(zip(paths_of(tokens), tokens[1:], strict=False))
        return cls(seed, vocab_size, next_tokens)

    def choice(self, path: Path) -> int:
        known = self.next_tokens.get(path)
        return super().choice(path) if known is None else known


@dataclass(frozen=True)
class TraceModel(SleepingModel):
    """A model that replays recorded top tokens.

    Off the recorded paths it predicts from the last two tokens, or the last one, using other completions and the initial
    draft cache. Verdicts on rejected drafts thus neither leak the completion to the client's draft cache nor fill it with
    noise.
    """

    top_tokens: dict[Path, Mapping[int, float]]
    """The top tokens and their leads in nats after each recorded prefix."""
    fallbacks: dict[int, Mapping[int, float]]
    """The top tokens and their leads after one or two tokens, used off the recorded paths."""

    @classmethod
    def of(
        cls,
        answers: Sequence[Trace],
        others: Sequence[Trace],
        seed: int,
        vocab_size: int,
        remembered: Iterable[tuple[TokenId | None, TokenId, Sequence[Successor]]] = (),
    ) -> "TraceModel":
        """Build a model that replays `answers`, with fallbacks from `others` and from the draft cache entries `remembered`."""
        model = cls(seed, vocab_size, {}, {})
        for answer in answers:
            paths = model.paths(answer.tokens)[len(answer.prompt) - 1 :]
            model.top_tokens.update(zip(paths, map(model._leads, map(_best, answer.verdicts)), strict=False))
            for draft in answer.drafts:
                path = reduce(model.extend, draft.tokens, paths[draft.offset])
                model.top_tokens[path] = model._leads(_best(draft.verdict))
        for before, last, best in remembered:
            model.fallbacks[last if before is None else _pair(before, last)] = model._leads(best)
        for text, verdict in (each for other in others for each in other.after()):
            before, last = (TokenId(0), *text)[-2:]
            model.fallbacks[last] = model.fallbacks[_pair(before, last)] = model._leads(_best(verdict))
        return model

    def extend(self, path: Path, token: int) -> Path:
        """Extend the path hash, keeping the last two tokens in its lower 32 bits."""
        return super().extend(path, token) >> 32 << 32 | _pair(path & 0xFFFF, token)

    def choice(self, path: Path) -> int:
        return next(iter(self.best(path)))

    def best(self, path: Path) -> Mapping[int, float]:
        known = self.top_tokens.get(path) or self.fallbacks.get(path & 0xFFFFFFFF) or self.fallbacks.get(path & 0xFFFF)
        return known or {super().choice(path): MARGIN}

    def _leads(self, best: Sequence[Successor]) -> Mapping[int, float]:
        """Convert log probabilities to leads over the other tokens, which share the remaining probability equally."""
        left = max(1e-6, 1 - sum(exp(log_prob) for _, log_prob in best))
        other = log(left / self.vocab_size)
        return {token: log_prob - other for token, log_prob in best}


def _best(verdict: Verdict) -> Sequence[Successor]:
    return [(best.token, best.log_prob) for best in verdict.top]


def _pair(before: int, last: int) -> int:
    """Pack two tokens into 32 bits. Nothing follows token 0, so a pair never collides with a single token."""
    return (before & 0xFFFF) << 16 | last & 0xFFFF


@cache
def _mask(purpose: str) -> int:
    return _mix(int.from_bytes(purpose.encode(), "little"))


def _mix(value: int) -> int:
    """Hash a 64-bit value with one step of splitmix64."""
    value = (value + 0x9E3779B97F4A7C15) & _MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)
