"""The cost of a span on a machine whose first layers lie in fast memory and whose later ones spill into slower memory.

A node samples its own memory planner by span length, and advertises the few points that describe the result.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from dsd_core.membership.profile import MAX_POINTS, Curve, Point, Profile, Steps, steps_of
from dsd_core.planning.memory.objective import context_level

TOLERANCE = 0.005
"""The relative error of interpolation below which a curve needs no further point."""
MAX_SPILL_POINTS = MAX_POINTS // 2
"""The points that go first to where spilling begins or ends. The uneven figures of long spans could otherwise take them all."""
CACHED_SPANS = 8192
"""Placement prices the span of every member in every round. Keeping all their tables would take 100 kB for each."""

Table = NDArray[np.float64]
"""A value for each span, shape [first layer, end layer]."""


@dataclass(frozen=True, slots=True)
class SpanEstimate:
    """How a machine would serve a span."""

    relative_time: float
    """One token's time in the span's layers, without the LM head. The unit is one layer in the machine's fastest memory."""
    context: int
    """The tokens that one session may use."""
    spills: bool = False
    """A part of the span lies in slower memory."""
    surcharge_time: float = 0.0
    """The relative time that the score adds for a q8_0 KV cache, few snapshots or small passes."""


def profile_of(estimate: Callable[[range], SpanEstimate | None], reach: bytes, *, has_middle: bool = True) -> Profile:
    """Describe a machine by the estimates for one span of each length and kind. `estimate` gives None for an unusable span.

    Without `has_middle`, the profile is valid only for a pipeline of at most two stages.
    """
    count = len(reach)

    def curve(spans_of: Callable[[int], Iterable[range]]) -> tuple[Curve, Steps]:
        points, surcharges = [], []
        for length in range(1, count + 1):
            estimates = (estimate(span) for span in spans_of(length) if length <= reach[span.start])
            if found := next(filter(None, estimates), None):
                # Rounded as on the wire, so that a node plans with the same figures as its peers.
                points.append(Point(length, max(0.01, round(found.relative_time, 2)), max(1, found.context)))
                surcharges.append((length, 100 * found.surcharge_time / found.relative_time))
        return _simplified(points), steps_of(surcharges)

    def middle_spans(length: int) -> list[range]:
        starts = sorted(range(1, count - length), key=lambda start: abs(2 * start + length - count))
        return [range(start, start + length) for start in starts]

    first, first_steps = curve(lambda length: [range(length)] if length < count else [])
    middle, middle_steps = curve(middle_spans) if has_middle else ((), ())
    last, last_steps = curve(lambda length: [range(count - length, count)])
    return Profile(first, middle, last, surcharges=(first_steps, middle_steps, last_steps))


@lru_cache(maxsize=32)
def span_tables(profile: Profile | None, num_layers: int) -> tuple[Table, Table]:
    """Return the relative time and the context of every span. Without a profile, nothing spills or limits a context."""
    boundaries = np.arange(num_layers + 1)
    starts, stops = boundaries[:, None], boundaries[None, :]
    profile, lengths = profile or Profile(), np.maximum(1, stops - starts)
    values = np.array([_interpolated(curve, boundaries.clip(1)) for curve in (profile.first, profile.middle, profile.last)])
    kinds = np.where(stops == num_layers, 2, np.where(starts == 0, 0, 1))
    return values[kinds, 0, lengths], values[kinds, 1, lengths]


@lru_cache(maxsize=CACHED_SPANS)
def relative_time(profile: Profile | None, span: range, num_layers: int) -> float:
    """Return one token's time in `span`, in layers of the machine's fastest memory."""
    return float(span_tables(profile, num_layers)[0][span.start, span.stop]) if profile and span else len(span)


def spill_cost(profile: Profile) -> float:
    """Return the most that spilling adds to the time of a layer, in layers of the machine's fastest memory."""
    steps = ((more.relative_time - less.relative_time) / (more.length - less.length) for less, more in pairwise(profile.last))
    return max(steps, default=1.0) - 1


def with_spill_scaled(profile: Profile, factor: float) -> Profile:
    """Return the profile of a machine on which spilling adds `factor` times as much."""

    def scaled(point: Point) -> Point:
        spilling = max(0.0, point.relative_time - point.length)
        return replace(point, relative_time=round(point.relative_time + (factor - 1) * spilling, 2))

    first, middle, last = (tuple(map(scaled, curve)) for curve in (profile.first, profile.middle, profile.last))
    return replace(profile, first=first, middle=middle, last=last)


def _interpolated(curve: Sequence[Point], lengths: NDArray[np.int_]) -> tuple[Table, Table]:
    """Return the relative time and the contexts at `lengths`. Beyond the curve's ends, the time per layer is constant."""
    if not curve:
        return lengths.astype(float), np.full(len(lengths), np.inf)
    known = [point.length for point in curve]
    times = np.interp(lengths, known, [point.relative_time for point in curve]) * lengths / lengths.clip(known[0], known[-1])
    # The KV cache gets what the weights leave, so its bytes fall linearly with the length. Its tokens do not.
    cells = np.interp(lengths, known, [point.context * point.length for point in curve])
    return times, np.round(cells / lengths.clip(known[0], known[-1]))


def _simplified(points: Sequence[Point]) -> Curve:
    """Keep the ends and the points at which spilling changes. Then add the worst interpolated one, until none is off."""
    if len(points) <= 2:
        return tuple(points)
    lengths = np.array([point.length for point in points])
    exact = np.array([[point.relative_time for point in points], [point.context for point in points]])
    kept = {0, len(points) - 1, *_around_spilling(points)[:MAX_SPILL_POINTS]}
    while True:
        curve = tuple(points[index] for index in sorted(kept))
        found = np.array(_interpolated(curve, lengths))
        errors = np.abs(np.log(found / exact)).max(axis=0)
        # Whether a span reaches one of the objective's contexts decides the split, however narrowly it does.
        errors += [context_level(one) != context_level(other) for one, other in zip(found[1], exact[1], strict=True)]
        if len(kept) == MAX_POINTS or errors.max() < TOLERANCE:
            return curve
        kept.add(int(errors.argmax()))


def _around_spilling(points: Sequence[Point]) -> list[int]:
    """Return the indices, in order, of the neighbouring points of which just one spills."""
    spills = [point.relative_time > point.length for point in points]
    changes = [index for index, (before, after) in enumerate(pairwise(spills)) if before != after]
    return sorted({*changes, *(index + 1 for index in changes)})
