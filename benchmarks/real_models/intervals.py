"""95 % confidence intervals for paired comparisons."""

import math
from collections.abc import Sequence
from statistics import NormalDist, fmean, stdev

import numpy as np
from numpy.typing import NDArray

from dsd_client.bench.acceptance_report import PairedLoss

Z_95 = NormalDist().inv_cdf(0.975)
T_95, T_95_EXCESS = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36), 2.7
"""Student's quantiles for 1 to 7 degrees of freedom. For n of them beyond that, Z_95 + T_95_EXCESS / n is within 0.5 %."""
RESAMPLES = 2000


def accuracy_change(paired: PairedLoss) -> tuple[float, float, float]:
    """Return the change in the share of correct answers, and its interval (Bonett and Price's adjusted Wald, 2012)."""
    count = paired.count + 2
    gained, lost = (paired.gained + 1) / count, (paired.lost + 1) / count
    margin = Z_95 * math.sqrt((gained + lost - (gained - lost) ** 2) / count)
    return (paired.gained - paired.lost) / paired.count, max(-1.0, gained - lost - margin), min(1.0, gained - lost + margin)


def mean_interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean and its interval by Student's t."""
    mean, freedom = fmean(values), len(values) - 1
    if not freedom:
        return mean, -math.inf, math.inf
    quantile = T_95[freedom - 1] if freedom <= len(T_95) else Z_95 + T_95_EXCESS / freedom
    margin = quantile * stdev(values) / math.sqrt(len(values))
    return mean, mean - margin, mean + margin


def mean_ratio(ratios: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean and its interval."""
    mean, low, high = mean_interval(list(map(math.log, ratios)))
    return math.exp(mean), math.exp(low), math.exp(high)


def ratio_of_few_means(above: Sequence[float], below: Sequence[float]) -> tuple[float, float, float]:
    """Return the ratio of the means of paired values, and its interval by the delta method with Student's t.

    For a dozen pairs, a bootstrap's interval would be too narrow.
    """
    ratio, scale = fmean(above) / fmean(below), fmean(below)
    return mean_interval([ratio + (upper - ratio * lower) / scale for upper, lower in zip(above, below, strict=True)])


def ratio_of_means(above: Sequence[float], below: Sequence[float]) -> tuple[float, float, float]:
    """Return the ratio of the means of paired values, and its bootstrap interval."""
    return _percentiles(_resampled_sums(above) / _resampled_sums(below))


def ratio_of_rates(above: Sequence[tuple[float, float]], below: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Return the ratio of two overall rates from paired (amount, time) values, and its bootstrap interval."""
    amount, time, other_amount, other_time = map(_resampled_sums, (*zip(*above, strict=True), *zip(*below, strict=True)))
    return _percentiles(amount / time / (other_amount / other_time))


def _resampled_sums(values: Sequence[float]) -> NDArray[np.float64]:
    """Return the sum of `values`, then those of their resamples, shape [1 + RESAMPLES]. A fixed seed keeps the pairs."""
    picks = np.random.default_rng(0).integers(len(values), size=(RESAMPLES, len(values)))
    return np.append(math.fsum(values), np.asarray(values, np.float64)[picks].sum(axis=1))


def _percentiles(estimates: NDArray[np.float64]) -> tuple[float, float, float]:
    low, high = np.percentile(estimates[1:], [2.5, 97.5]).tolist()
    return estimates.item(0), low, high
