"""Grading of GSM8K answers, and 95 % confidence intervals for paired comparisons."""

import math
import re
from collections.abc import Sequence
from statistics import NormalDist, fmean, stdev

from dsd_client.bench.acceptance_report import PairedLoss

Z_95 = NormalDist().inv_cdf(0.975)
_NUMBER = re.compile(r"(?:(?<![\w)])-)?\d+(?:,\d{3})*(?:\.\d+)?")
_ANSWER_MARK = re.compile(r"####|\\boxed|answer is")


def final_number(text: str) -> float | None:
    """Return the number that a text marks as its answer, or else its last number."""
    *before, after = _ANSWER_MARK.split(text)
    found = (_NUMBER.findall(after)[:1] if before else []) or _NUMBER.findall(text)
    return float(found[-1].replace(",", "")) if found else None


def accuracy_change(paired: PairedLoss) -> tuple[float, float, float]:
    """Return the change in the share of correct answers, and its interval (Bonett and Price's adjusted Wald, 2012)."""
    count = paired.count + 2
    gained, lost = (paired.gained + 1) / count, (paired.lost + 1) / count
    margin = Z_95 * math.sqrt((gained + lost - (gained - lost) ** 2) / count)
    return (paired.gained - paired.lost) / paired.count, max(-1.0, gained - lost - margin), min(1.0, gained - lost + margin)


def mean_ratio(ratios: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean and its normal interval."""
    logs = list(map(math.log, ratios))
    margin = Z_95 * stdev(logs) / math.sqrt(len(logs)) if len(logs) > 1 else math.inf
    return math.exp(fmean(logs)), math.exp(fmean(logs) - margin), math.exp(fmean(logs) + margin)
