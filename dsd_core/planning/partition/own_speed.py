"""The speed that a node advertises: an estimate from synthetic passes at first, and then what the passes of requests take."""

from dsd_core.membership.profile import Profile
from dsd_core.planning.memory.tiers import relative_time, with_spill_scaled
from dsd_core.planning.partition.members import ESTIMATE_ERROR, Speed
from dsd_core.planning.partition.recent_minimum import RecentMinimum

MIN_SAMPLES, SLOWDOWN_SAMPLES = 60, 300
"""How many samples of a span make its speed reliable, and how many must all be slow before a slowdown counts. There is one per
gossip round while requests decode, so a desktop that is busy for a few minutes keeps its layers."""
MIN_CHANGE = 1.05
"""The factor by which the speed must change to be advertised anew."""


class OwnSpeed:
    """Turns the times of one-token passes over whole spans into a time per layer and a cost of spilling.

    `head_layers` is what the LM head costs, in layers. `layer_seconds` is the speed test's result, or 0.
    """

    def __init__(self, num_layers: int, head_layers: float, profile: Profile | None = None, layer_seconds: float = 0.0) -> None:
        self._num_layers = num_layers
        self._unit = Speed(1.0, head_layers)
        self.speed = self._unit.scaled(layer_seconds)
        self.profile = self._planned = profile
        self._unspilled_seconds = layer_seconds
        """A layer's time when nothing last spilled."""
        self._span, self._samples, self._minimum = range(0), 0, RecentMinimum(SLOWDOWN_SAMPLES)

    def is_measured(self, span: range) -> bool:
        return span == self._span and self._samples >= MIN_SAMPLES

    def estimate(self, span: range, seconds: float) -> None:
        """Note the time of synthetic passes. It counts only until a request has been timed."""
        if not self._samples:
            self._fit(span, seconds)

    def observe(self, span: range, seconds: float) -> None:
        """Note the time of the latest requests' passes."""
        if span != self._span:
            self._span, self._samples, self._minimum = span, 0, RecentMinimum(SLOWDOWN_SAMPLES)
        self._samples += 1
        self._fit(span, self._minimum.add(seconds, self._samples))

    def _fit(self, span: range, seconds: float) -> None:
        """If spilling is slower than planned, correct its cost. Otherwise whichever machine spills would look slow."""
        count = self._num_layers
        if seconds / MIN_CHANGE < self.speed.seconds(span, count, self.profile) < seconds * MIN_CHANGE:
            return
        spilling = relative_time(self._planned, span, count) - len(span)
        if self._planned and spilling >= 1 and self._unspilled_seconds:
            factor = (seconds / self._unspilled_seconds - self._unit.seconds(span, count)) / spilling
            self.profile = with_spill_scaled(self._planned, min(max(1.0, factor), ESTIMATE_ERROR**2))
        self.speed = self._unit.scaled(seconds / self._unit.seconds(span, count, self.profile))
        if spilling < 1:
            self._unspilled_seconds = self.speed.layer_seconds
