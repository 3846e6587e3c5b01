"""95 % confidence intervals for paired runs."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import NormalDist, stdev
from typing import NamedTuple

import numpy as np

Z_95, ONE_SIDED_Z_95 = NormalDist().inv_cdf(0.975), 1.645
T_95, T_95_EXCESS = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36), 2.7
"""Student's quantiles for 1 to 7 degrees of freedom. For n of them beyond that, Z_95 + T_95_EXCESS / n is within 0.5 %."""
MIN_RUNS = 3
"""The fewest independent runs that get an interval. Two that agree by chance would give a narrow one."""
LOSS_PRECISION = 1e-6
"""Where the search for the bound of a loss ends. Reports show 0.1 %."""


class Ratio(NamedTuple):
    """A measured ratio and its 95 % interval, which is unbounded if there were too few runs."""

    value: float
    low: float = 0.0
    high: float = math.inf

    def __str__(self) -> str:
        interval = "too few runs" if self.high == math.inf else f"{self.low:.2f} to {self.high:.2f}"
        return f"{self.value:.2f} ({interval})"

    def as_json(self) -> dict[str, object]:
        return {"value": self.value, "interval": None if self.high == math.inf else [self.low, self.high]}


def ratio_of_sums(runs: Sequence[Sequence[float]], statistic: Callable[..., float]) -> Ratio | None:
    """Return `statistic` of the column sums of `runs`, shape [runs, columns], or None unless that is a positive number.

    The interval is the jackknife's, with Student's t on the logarithm. For a dozen runs, a bootstrap's would be too narrow.
    """
    if not runs:
        return None
    rows = np.asarray(runs, np.float64)
    sums = rows.sum(axis=0)
    whole = _log_of(statistic, sums.tolist())
    if whole is None:
        return None
    value = statistic(*sums.tolist())
    without_one = [each for rest in (sums - rows).tolist() if (each := _log_of(statistic, rest)) is not None]
    if len(rows) < MIN_RUNS or len(without_one) < len(rows):
        return Ratio(value)
    margin = (len(rows) - 1) * margin_of_mean(without_one)
    return Ratio(value, math.exp(whole - margin), math.exp(whole + margin))


def _log_of(statistic: Callable[..., float], sums: Sequence[float]) -> float | None:
    try:
        return math.log(statistic(*sums))
    except (ZeroDivisionError, ValueError):
        return None


def margin_of_mean(values: Sequence[float]) -> float:
    freedom = len(values) - 1
    quantile = T_95[freedom - 1] if freedom <= len(T_95) else Z_95 + T_95_EXCESS / freedom
    return quantile * stdev(values) / math.sqrt(len(values))


@dataclass(frozen=True, slots=True)
class PairedLoss:
    """A paired accuracy comparison on `count` problems: `lost` became incorrect, and `gained` became correct."""

    count: int
    lost: int
    gained: int

    @classmethod
    def between(cls, before: Sequence[bool], after: Sequence[bool]) -> "PairedLoss":
        pairs = list(zip(before, after, strict=True))
        lost = sum(was and not is_now for was, is_now in pairs)
        return cls(len(pairs), lost, sum(is_now and not was for was, is_now in pairs))

    @property
    def share(self) -> float:
        """The net accuracy loss as a fraction of all problems. It is negative if accuracy improved."""
        return (self.lost - self.gained) / self.count

    @property
    def upper_bound(self) -> float:
        """The one-sided 95 % upper bound of the loss, by Tango's score test (1998) with a continuity correction.

        The normal approximation fails for the few changed answers that are usual here.
        """
        plausible, refuted = self.share, 1.0
        while refuted - plausible > LOSS_PRECISION:
            middle = (plausible + refuted) / 2
            plausible, refuted = (plausible, middle) if self._refutes(middle) else (middle, refuted)
        return refuted

    def _refutes(self, loss: float) -> bool:
        """Test whether the net number of lost answers is too low for a true `loss`."""
        net = self.lost - self.gained
        linear = (2 * self.count - net) * loss - self.lost - self.gained
        discriminant = max(0.0, linear**2 + 8 * self.count * self.gained * loss * (1 - loss))
        likeliest_gain = (math.sqrt(discriminant) - linear) / (4 * self.count)
        variance = max(0.0, self.count * (2 * likeliest_gain + loss * (1 - loss)))
        return self.count * loss - net - 0.5 > ONE_SIDED_Z_95 * math.sqrt(variance)
