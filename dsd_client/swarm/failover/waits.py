"""Decides what a request without a pipeline waits for, and for how long: a known cause, or a failure that passes by itself."""

import math
from collections.abc import Collection

from dsd_client.swarm.failover.budget import WaitBudget
from dsd_client.swarm.failover.events import Fail, NoRoute, PipelineOption, Shortfall, StageAwaited, Wait
from dsd_client.swarm.failover.health import PeerHealth, Route, StageHealth, Status, Witness
from dsd_client.swarm.failover.sweep import RETRY_SECONDS
from dsd_client.swarm.failover.timers import BLIP_SECONDS, POLL_SECONDS, RESELECT_SECONDS, SETTLE_SECONDS
from dsd_core.errors import DsdError, ErrorText, NoPeers, NotCovered, PeerLost, Refused, TimedOut
from dsd_core.planning.absence import MAX_PROGRESS_SECONDS, patience_seconds

DISCOVERY_WAIT_SECONDS = 3.0
"""How long a new client waits for uncovered layers. Nodes that were started together may not have found each other yet."""
RELAY_WAIT_SECONDS = 20.0
"""How long to wait for a needed peer whose relays have all failed. It must notice, and register with another."""
MAX_NAMED_STAGES = 3
WAKE_WAIT_SECONDS, WAKE_MARGIN = 5.0, 2.0
"""Beside another pipeline, a woken stage gets this long, or this multiple of its last load. Otherwise it has woken in vain."""


class Waits:
    """Chooses the wait after a sweep. `best` is its best pipeline if they all answer probes, and `backoff` its pause."""

    def __init__(self, health: PeerHealth, budget: WaitBudget, witness: Witness, num_layers: int, jitter: float) -> None:
        self._health = health
        self._budget = budget
        self._witness = witness
        self._num_layers = num_layers
        self._jitter = jitter
        self._repair_until = -math.inf
        self._failing_since: dict[float, float] = {}
        """When each kind of failure that passes by itself began, by the seconds that it may last."""

    def forget_failures(self) -> None:
        self._failing_since.clear()

    def for_cause(
        self, failure: NoRoute, best: PipelineOption | None, backoff: float, now: float, *, is_first: bool
    ) -> Wait | None:
        """Wait for an absent stage, a repair, a hang or a wake, if the budget allows."""
        error, budget = failure.error, self._budget
        seconds, reason = (error.seconds, str(error)) if isinstance(error, StageAwaited) else self.gap(failure.shortfall, now)
        blocked_since = self._blocked_since(best.route, is_first=is_first) if best else None
        if blocked_since is not None and not budget.keeps_crashing:
            seconds = budget.seconds_left(now, blocked_since)
            reason = ErrorText(error.cause, "the request goes on when that is over")
        probes_show_the_end = best is None and self._health.awaited(now)
        pause = RESELECT_SECONDS * self._jitter if probes_show_the_end else backoff
        awaits_wake = is_waking(error) and budget.timeout > 0
        if awaits_wake and best is None:
            pause = min(pause, POLL_SECONDS)  # Nothing but a probe shows how far a healthy node's load is.
        if awaits_wake and seconds <= 0:  # A short timeout of the user is meant for faults.
            seconds, reason = patience_seconds() - budget.spent(now), None
        if seconds <= 0:
            return None
        if budget.limit == math.inf or awaits_wake:
            budget.restart_timeout(now)
        self.forget_failures()
        return Wait(min(seconds, pause), watches=best is None, reason=reason, limit_seconds=seconds if reason is None else 0.0)

    def _blocked_since(self, route: Route, *, is_first: bool) -> float | None:
        """Return since when frames do not get through `route`. If no lane has ever worked, the setup is probably wrong."""
        strikes = [each for each in self._health.strikes_on(route, self._witness) if each.is_blocked]
        has_stalled = not is_first and any(isinstance(each.latest.error, TimedOut) for each in strikes)
        if not (self._health.has_answered or has_stalled):
            return None
        return min((each.since for each in strikes), default=None)

    def gap(self, shortfall: Shortfall, now: float) -> tuple[float, str | None]:
        """Return how much longer to wait for layers that no stage serves, and why."""
        health, budget, layers = self._health, self._budget, self._num_layers
        repair_seconds = health.repair_seconds_left(layers, now)
        needed = [each for each in health.needed(layers, shortfall.unsuited, now) if each.status is not Status.WAKING]
        if (seconds := max((budget.seconds_left(now, each.since) for each in needed), default=0.0)) > 0:
            return seconds, shortfall.outage or describe_absences(needed)
        # Moving layers may restore the pipeline or its context, but gives no stage a feature that it lacks.
        if repair_seconds and not health.has_pipeline(layers, shortfall.too_small):
            if health.has_pipeline(layers):  # Nodes load for other reasons too, and may add no context.
                repair_seconds = min(repair_seconds, patience_seconds() - budget.spent(now))
            self._repair_until = now + min(repair_seconds, SETTLE_SECONDS)
        seconds = min(self._repair_until - now, min(MAX_PROGRESS_SECONDS, budget.limit) - budget.spent(now))
        return seconds, "other machines are taking over the missing layers" if seconds > 0 else None

    def for_grace(self, failure: NoRoute, best: PipelineOption | None, backoff: float, now: float) -> Wait | Fail:
        """Retry a first lane only after a failure that passes by itself, and only within the timeout."""
        grace = self._grace_seconds(failure, best, now)
        left = min(self._budget.deadline, self._failing_since.setdefault(grace, now) + grace) - now
        if left <= RETRY_SECONDS:
            return Fail(failure.error)
        pause = backoff if best else min(backoff, POLL_SECONDS)
        return Wait(min(pause, left - RETRY_SECONDS), watches=True, limit_seconds=0.0 if best else left)

    def _grace_seconds(self, failure: NoRoute, best: PipelineOption | None, now: float) -> float:
        grace = RELAY_WAIT_SECONDS if failure.lacks_relay else 0.0
        is_loading = best is None and any(each.status is Status.LOADING for each in self._health.awaited(now).values())
        match failure.error:
            case Refused(is_loading=True):
                return math.inf
            case NotCovered() | NoPeers() if is_loading:
                return SETTLE_SECONDS  # A machine that has restarted may yet choose the missing layers.
            case NotCovered() | NoPeers(may_be_rejoined=True) if failure.is_new_client:
                return max(grace, DISCOVERY_WAIT_SECONDS)
            case PeerLost():
                return max(grace, BLIP_SECONDS)
        return grace


def describe_absences(absent: Collection[StageHealth]) -> str:
    cause = " and ".join([each.text for each in absent][:MAX_NAMED_STAGES])
    return ErrorText(cause, f"the request goes on when {'it is' if len(absent) == 1 else 'they are'} back")


def is_waking(error: DsdError) -> bool:
    return isinstance(error, Refused) and error.is_waking


class Wakes:
    """The waits for unloaded pipelines to wake. Each is awaited only once, since a stage may claim to wake for ever."""

    def __init__(self, health: PeerHealth) -> None:
        self._health = health
        self._due_at: dict[Route, float] = {}

    def __contains__(self, route: Route) -> bool:
        return route in self._due_at

    def begin(self, route: Route, load_seconds: float, now: float) -> None:
        self._due_at[route] = now + max(WAKE_WAIT_SECONDS, WAKE_MARGIN * load_seconds)

    def due_at(self, route: Route) -> float:
        return self._due_at[route]

    def is_under_way(self, route: Route) -> bool:
        """Return whether a pipeline was woken, and lacks only stages that are loading."""
        return route in self and bool(self._health.absent(route)) and not self._has_lost_stage(route)

    @property
    def are_in_vain(self) -> bool:
        """Whether the request has woken pipelines, and each of them has lost a stage since."""
        return bool(self._due_at) and all(map(self._has_lost_stage, self._due_at))

    def _has_lost_stage(self, route: Route) -> bool:
        """Return whether a stage is absent for another reason than a wake, which ends as any load does."""
        return any(each.status not in (Status.WAKING, Status.LOADING) for each in self._health.absent(route).values())
