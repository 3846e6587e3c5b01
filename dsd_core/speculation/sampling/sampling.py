"""Sampling parameters and logit processing.

The order is that of transformers: repetition penalty, temperature, top-k, top-p, min-p. Logit biases come first. Frequency
and presence penalties count only completion tokens, unless there is a window, and are applied before the temperature.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.history import History, HistoryLike
from dsd_core.system.caller_errors import as_usage_error

MIN_TEMPERATURE = 1e-6
"""The minimum positive temperature. Lower ones are clamped to it: sampling is already greedy, and division could overflow."""
MAX_REPETITION_PENALTY = 1000.0
"""The maximum repetition penalty; its inverse is the minimum. The bounds keep logits finite."""
MAX_PENALTY, MAX_LOGIT_BIAS = 100.0, 1000.0
"""The maximum absolute frequency or presence penalty, and the maximum absolute logit bias, in nats."""


@dataclass(frozen=True)
class SamplingParams:
    """The sampling parameters of a request.

    Temperature 0 is greedy. A value of 1 disables `top_p` and `repetition_penalty`, and 0 disables the other filters and
    penalties. `logit_bias` holds (token id, bias) pairs. An unset seed is drawn when the session opens, and reported. Raises
    UsageError for values that are out of range.
    """

    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    repetition_penalty: float = 1.0
    seed: int | None = None
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    min_p: float = 0.0
    logit_bias: tuple[tuple[int, float], ...] = ()
    penalty_window: int = 0
    """The latest tokens, of the prompt too, that all three penalties cover if positive, like llama.cpp's `repeat_last_n`."""

    @as_usage_error("a sampling parameter cannot be used")
    def __post_init__(self) -> None:
        _require(math.isfinite(self.temperature) and self.temperature >= 0, "temperature", self.temperature, "at least 0")
        _require(0 < self.top_p <= 1, "top-p", self.top_p, "above 0 and at most 1")
        _require(self.top_k >= 0, "top-k", self.top_k, "at least 0")
        if self.top_k >= 2**32:
            raise ValueError("top_k must be below 2^32")
        penalty, weakest = self.repetition_penalty, 1 / MAX_REPETITION_PENALTY
        _require(
            weakest <= penalty <= MAX_REPETITION_PENALTY,
            "repetition-penalty",
            penalty,
            f"from {weakest:g} to {MAX_REPETITION_PENALTY:g}",
        )
        _require(self.seed is None or 0 <= self.seed < 2**64, "seed", self.seed, "between 0 and 2^64 - 1")
        for name in ("frequency_penalty", "presence_penalty"):
            nats = getattr(self, name)
            _require(abs(nats) <= MAX_PENALTY, name.replace("_", "-"), nats, f"between -{MAX_PENALTY:g} and {MAX_PENALTY:g}")
        _require(0 <= self.penalty_window < 2**32, "penalty-window", self.penalty_window, "between 0 and 2^32 - 1")
        _require(0 <= self.min_p <= 1, "min-p", self.min_p, "between 0 and 1")
        for token, bias in self.logit_bias:
            _require(token >= 0, "a token of logit-bias", token, "at least 0")
            _require(abs(bias) <= MAX_LOGIT_BIAS, "a logit-bias", bias, f"between -{MAX_LOGIT_BIAS:g} and {MAX_LOGIT_BIAS:g}")

    @cached_property
    def counts_tokens(self) -> bool:
        """Whether a penalty is active, so that sampling depends on the token history."""
        return self.repetition_penalty != 1.0 or self.frequency_penalty != 0.0 or self.presence_penalty != 0.0

    @cached_property
    def samples_all_tokens(self) -> bool:
        """Whether every token of the vocabulary has a chance, and so needs noise."""
        return self.temperature > 0 and not self.top_k and self.top_p == 1.0 and not self.min_p


def _require(holds: bool, name: str, value: object, range_: str) -> None:
    if not holds:
        raise UsageError(f"{name} is {value}", f"it must be {range_}")


def adjusted(
    logits: NDArray[np.float32], history: HistoryLike, params: SamplingParams, answer_at: int = 0
) -> NDArray[np.float32]:
    """Apply biases and penalties to logits [vocab].

    `history` holds the preceding tokens, of which ids beyond the vocabulary are ignored. The completion starts at `answer_at`.
    """
    result = _biased(logits, params.logit_bias) if params.logit_bias else logits
    if not params.counts_tokens:
        return result
    window_at = max(0, len(history) - params.penalty_window) if params.penalty_window else 0
    if params.repetition_penalty != 1.0:
        seen = history[window_at:] if window_at else History.of(history).seen()
        result = penalised(result, seen[seen < result.size], params.repetition_penalty)
    if params.frequency_penalty or params.presence_penalty:
        counted = history[window_at if params.penalty_window else answer_at :]
        said, times = np.unique(counted[counted < result.size], return_counts=True)
        result = logits.copy() if result is logits else result
        result[said] -= (times * params.frequency_penalty + params.presence_penalty).astype(np.float32)
    return result


def _biased(logits: NDArray[np.float32], biases: tuple[tuple[int, float], ...]) -> NDArray[np.float32]:
    """Return the logits with biases added. Ids out of range are skipped, since a drafter's vocabulary may be smaller."""
    result = logits.copy()
    for token, bias in biases:
        if token < result.size:
            result[token] += bias
    return result


def penalised(logits: NDArray[np.float32], history: NDArray[np.int64], penalty: float) -> NDArray[np.float32]:
    """Apply the repetition penalty for the tokens of `history` to logits [vocab] (Keskar et al., arXiv 1909.05858)."""
    if penalty == 1.0 or history.size == 0:
        return logits
    seen = logits[history]  # a repeated token is assigned the same value again, which is cheaper than finding the distinct ones
    result = logits.copy()
    result[history] = np.where(seen < 0, seen * penalty, seen / penalty)
    return result


def log_probs(logits: NDArray[np.float32], temperature: float) -> NDArray[np.float64]:
    """Return the log-softmax [vocab] of the logits at `temperature`. At temperature 0 the logits are not scaled."""
    # Work in place: allocating a vocabulary-sized array takes longer than filling it.
    heights = logits.astype(np.float64)
    if temperature:
        heights /= max(temperature, MIN_TEMPERATURE)
    heights -= heights.item(heights.argmax())
    heights -= math.log(np.add.reduce(np.exp(heights)))
    return heights
