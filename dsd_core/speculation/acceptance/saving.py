"""Estimates the time that relaxed acceptance has saved a completion, from the waits between its own tokens.

A relaxed draft would otherwise have been rejected. So it has saved the mean wait after a rejection, less the mean wait after
any other token. That holds for every schedule, and needs no model of the pipeline. It leaves out what a changed word does to
later drafts and to the answer's length.
"""

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean

from dsd_core.speculation.events import Origin

STALL_QUANTILE = 0.9
"""Longer waits than this quantile count as that long, so that a failover is not taken for the price of a rejection."""


def seconds_saved(origins: Sequence[Origin], committed_at: Sequence[float]) -> float:
    """Return the estimate for tokens with these origins, which were committed at these times in seconds."""
    if Origin.RELAXED not in origins:
        return 0.0
    waits = [later - earlier for earlier, later in pairwise(committed_at[: len(origins)])]
    pauses = sorted(filter(None, waits))
    if not pauses:
        return 0.0
    longest = pauses[int(STALL_QUANTILE * (len(pauses) - 1))]
    after_rejections, after_others = list[float](), list[float]()
    for origin, wait in zip(origins, waits, strict=False):
        (after_rejections if origin is Origin.RECOVERED else after_others).append(min(wait, longest))
    price = fmean(after_rejections or [longest]) - fmean(after_others or [0.0])
    return origins.count(Origin.RELAXED) * max(price, 0.0)
