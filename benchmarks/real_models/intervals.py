"""95 % confidence intervals for paired comparisons."""

import math
from collections.abc import Sequence
from statistics import fmean

from dsd_client.cli.bench.intervals import Z_95, PairedLoss, Ratio, margin_of_mean, ratio_of_sums

UNDEFINED = Ratio(math.nan)


def accuracy_change(paired: PairedLoss) -> tuple[float, float, float]:
    """Return the change in the share of correct answers, and its interval (Bonett and Price's adjusted Wald, 2012)."""
    count = paired.count + 2
    gained, lost = (paired.gained + 1) / count, (paired.lost + 1) / count
    margin = Z_95 * math.sqrt((gained + lost - (gained - lost) ** 2) / count)
    return (paired.gained - paired.lost) / paired.count, max(-1.0, gained - lost - margin), min(1.0, gained - lost + margin)


def mean_ratio(ratios: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean and its interval."""
    mean, low, high = mean_interval(list(map(math.log, ratios)))
    return math.exp(mean), math.exp(low), math.exp(high)


def ratio_of_few_means(above: Sequence[float], below: Sequence[float]) -> tuple[float, float, float]:
    """Return the ratio of the means of paired values, and its interval by the delta method with Student's t.

    Unlike `ratio_of_means`, it also holds for two pairs, and for a ratio of 0.
    """
    ratio, scale = fmean(above) / fmean(below), fmean(below)
    return mean_interval([ratio + (upper - ratio * lower) / scale for upper, lower in zip(above, below, strict=True)])


def ratio_of_means(above: Sequence[float], below: Sequence[float]) -> Ratio:
    """Return the ratio of the means of paired values, and its interval."""
    return ratio_of_sums(list(zip(above, below, strict=True)), lambda upper, lower: upper / lower) or UNDEFINED


def ratio_of_rates(above: Sequence[tuple[float, float]], below: Sequence[tuple[float, float]]) -> Ratio:
    """Return the ratio of two overall rates from paired (amount, time) values, and its interval."""
    runs = [(*upper, *lower) for upper, lower in zip(above, below, strict=True)]
    return ratio_of_sums(runs, lambda amount, time, other, other_time: amount / time / (other / other_time)) or UNDEFINED


def mean_interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean and its interval by Student's t."""
    mean = fmean(values)
    margin = margin_of_mean(values) if len(values) > 1 else math.inf
    return mean, mean - margin, mean + margin
