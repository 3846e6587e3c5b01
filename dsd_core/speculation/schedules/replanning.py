"""When to plan again. A plan costs as much host time as the rest of a fast round, and mostly equals the one before."""

from math import inf

from dsd_core.speculation.schedules.estimates import Estimates

MIN_PLAN_SECONDS, MAX_PLAN_SECONDS = 0.05, 0.4
"""The shortest and the longest life of a plan."""
MIN_CHANGE = 0.1
"""The relative change of an estimate that outdates a plan."""


class Replanning:
    """Remembers the main inputs of the latest plan."""

    def __init__(self) -> None:
        self._planned_at = -inf
        self._inputs: tuple[float, ...] = ()

    def expire(self) -> None:
        self._planned_at = -inf

    def is_due(self, now: float, estimates: Estimates, acceptance: float, draft_seconds: float) -> bool:
        """Return whether the caller has to plan now."""
        age = now - self._planned_at
        if age < MIN_PLAN_SECONDS or not estimates.known:
            return False
        sessions = max(estimates.sharing.decoding, estimates.expected_sessions)
        costs = estimates.round_trip(1), estimates.service(4), estimates.target.max_rows
        inputs = 1 - acceptance, draft_seconds, sessions, *costs
        changes = (abs(new - old) > MIN_CHANGE * old for new, old in zip(inputs, self._inputs, strict=True))
        if age < MAX_PLAN_SECONDS and not any(changes):
            return False
        self._planned_at, self._inputs = now, inputs
        return True
