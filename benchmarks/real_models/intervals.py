"""95 % confidence intervals for paired comparisons."""

import math
from collections.abc import Sequence
from statistics import NormalDist, fmean, stdev

from dsd_client.bench.acceptance_report import PairedLoss

Z_95 = NormalDist().inv_cdf(0.975)
T_95, T_95_EXCESS = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36), 2.7
"""Student's quantiles for 1 to 7 degrees of freedom. For n of them beyond that, Z_95 + T_95_EXCESS / n is within 0.5 %."""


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


def ratio_of_means(above: Sequence[float], below: Sequence[float]) -> tuple[float, float, float]:
    """Return the ratio of the means of paired values, and its interval by the delta method."""
    ratio, scale = fmean(above) / fmean(below), fmean(below)
    _, low, high = mean_interval([(one - ratio * other) / scale for one, other in zip(above, below, strict=True)])
    return ratio, ratio + low, ratio + high


def ratio_of_rates(above: Sequence[tuple[float, float]], below: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Return the ratio of two overall rates from paired (amount, time) values, and its interval by the delta method."""
    columns = [*zip(*above, strict=True), *zip(*below, strict=True)]
    means = list(map(fmean, columns))
    shares = zip(*([value / mean for value in column] for column, mean in zip(columns, means, strict=True)), strict=True)
    _, low, high = mean_interval([amount - time - (other - other_time) for amount, time, other, other_time in shares])
    ratio = means[0] / means[1] / (means[2] / means[3])
    return ratio, ratio * (1 + low), ratio * (1 + high)
