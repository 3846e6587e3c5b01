"""The figures of a race, whose contenders answer in turns."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from benchmarks.real_models.intervals import ratio_of_few_means
from benchmarks.two_machines.requests import Timing


@dataclass(frozen=True, slots=True)
class Ratio:
    """A ratio of speeds with its 95 % interval."""

    mean: float
    low: float
    high: float

    @classmethod
    def of(cls, others_seconds: Sequence[float], own_seconds: Sequence[float]) -> "Ratio":
        return cls(*ratio_of_few_means(others_seconds, own_seconds))

    def __str__(self) -> str:
        return f"{self.mean:.2f} times (95 %: {max(0.0, self.low):.2f} to {self.high:.2f})"


def tpot_ms(timings: Sequence[Timing]) -> float:
    return 1000 * fmean(timing.tpot for timing in timings)


def acceptance(timings: Sequence[Timing]) -> str:
    """Describe how many of DSD's drafts were right. That follows from the random weights, and sets the speed."""
    accepted, rejected = (sum(timing.stats[name] for timing in timings) for name in ("accepted", "rejections"))
    return f"{accepted} drafts were accepted and {rejected} rejected"
