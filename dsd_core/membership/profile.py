"""The part of a peer record that says what a span would cost on a machine. See `dsd_core/planning/memory/tiers.py`."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

MAX_POINTS = 12
"""The most points of a curve. A record with two profiles must stay below the size that peers accept."""
MAX_STEPS, MAX_PERCENT = 8, 255
"""The most steps of a surcharge, and its highest value. Each step takes two bytes."""


@dataclass(frozen=True, slots=True)
class Point:
    """The cost of the spans with `length` layers."""

    length: int
    relative_time: float
    """One token's time in those layers. The unit is one layer in the machine's fastest memory."""
    context: int
    """The tokens that one session may use."""


Curve = tuple[Point, ...]
"""Points by increasing length. The values between them are interpolated."""
Steps = tuple[tuple[int, int], ...]
"""Pairs of a length and a percentage, by increasing length. Each holds up to the next length; before the first, it is 0."""


@dataclass(frozen=True, slots=True)
class Profile:
    """The costs of spans from the first layer, between the ends, and up to the last layer, which has the LM head."""

    first: Curve = ()
    middle: Curve = ()
    last: Curve = ()
    headless_lengths: frozenset[int] = frozenset()
    """The lengths of the last spans for which the machine lacks the memory for the model's draft head."""
    surcharges: tuple[Steps, ...] = ((), (), ())
    """The percentages that the score adds to a span's time, for each of the three curves."""
    given_context: int = 0
    """The context that the machine's owner has chosen for the split, or 0."""


def steps_of(percentages: Sequence[tuple[int, float]]) -> Steps:
    """Approximate a percentage for each length by the MAX_STEPS largest jumps, and the means between them."""
    values = [value for _, value in percentages]
    jumps = [abs(later - earlier) for earlier, later in pairwise([0.0, *values])]
    largest = sorted(range(len(jumps)), key=lambda index: -jumps[index])[:MAX_STEPS]
    starts = sorted(index for index in largest if jumps[index] >= 0.5)
    means = ((start, fmean(values[start:stop])) for start, stop in pairwise([*starts, len(values)]))
    return tuple((percentages[start][0], min(MAX_PERCENT, round(mean))) for start, mean in means)
