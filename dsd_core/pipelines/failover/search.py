"""The search for a pipeline on which to open a lane: which to try, whether to queue or to wait, and when to give up.

    Wanted --> Probe --Routed--> Open --Found--> (a cold lane may race a warm pipeline)
      ^          |                 |
      |       NoRoute          LaneFailed --> Wanted, for the next pipeline of this sweep
      |          v
      +------- Wait, or Fail <-- Routed, if the sweep has tried that pipeline

A sweep ends once every pipeline has something that failed in it. So a healthy one is always reached, and no pipeline is tried
twice without a pause, unless an absence explains its failure.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dsd_core.errors import DsdError, ErrorText, NoPeers, NotCovered, OutOfCapacity, PeerLost, Refused, TimedOut
from dsd_core.pipelines.absence import MAX_PROGRESS_SECONDS, patience_seconds
from dsd_core.pipelines.failover.budget import MAX_CRASHES, WaitBudget
from dsd_core.pipelines.failover.health import (
    Answered,
    Failure,
    LaneFailed,
    Name,
    PeerHealth,
    RequestEnded,
    Route,
    StageHealth,
    Status,
    Witness,
)
from dsd_core.pipelines.failover.timers import BLIP_SECONDS, POLL_SECONDS, RESELECT_SECONDS, SETTLE_SECONDS
from dsd_core.pipelines.routes.routing import contains

RETRY_SECONDS, MAX_RETRY_SECONDS = 0.1, 2.0
"""The first and the longest pause between sweeps. It doubles after each."""
DISCOVERY_WAIT_SECONDS = 3.0
"""How long a new client waits for uncovered layers. Nodes that were started together may not have found each other yet."""
RELAY_WAIT_SECONDS = 20.0
"""How long to wait for a needed peer whose relays have all failed. It must notice, and register with another."""
WAKE_WAIT_SECONDS, WAKE_MARGIN = 5.0, 2.0
"""Beside another pipeline, a woken stage gets this long, or this multiple of its last load. Otherwise it has woken in vain."""
RESTORE_TIME_SHARE = 0.25
"""The time to restore a cached prefix, at worst from the disk, as a share of its prefill time."""
MAX_NAMED_STAGES = 3
NODES_ARE_FULL = "the nodes are full, and too old to keep a queue"


class StageAwaited(NoPeers):
    """There is a pipeline, but the request should wait up to `seconds` for a better one."""

    def __init__(self, reason: str, seconds: float) -> None:
        super().__init__(reason)
        self.seconds = seconds


class Candidate(NamedTuple):
    """A pipeline, with the request's tokens that it has cached and its prefill time per token."""

    route: Route
    has_queue: bool = True
    looks_full: bool = False
    cached_tokens: int = 0
    row_seconds: float = 0.0


class Shortfall(NamedTuple):
    """The known stages that cannot serve the request, and those that are too small for it."""

    unsuited: Collection[Name] = ()
    too_small: Collection[Name] = ()
    outage: str | None = None
    """The peer list's account of the missing machines."""


# -- events, besides LaneFailed, Answered and RequestEnded -------------------------------------------------------------


class Wanted(NamedTuple):
    """An attempt begins. `taken` is what the conversation's other lanes use, each with the error that says so."""

    is_first: bool = True
    """No lane has opened yet, so a failure that will not pass ends the search."""
    is_stalled: bool = True
    may_queue: bool = True
    taken: Mapping[Route, DsdError] = {}
    is_extra: bool = False
    """The lane replaces none, as a standby does."""


class Routed(NamedTuple):
    """`best` would finish first of the pipelines that answer. The `warm` ones have more cached, the longest prefix first."""

    best: Candidate
    warm: Sequence[Candidate] = ()


class NoRoute(NamedTuple):
    error: DsdError
    shortfall: Shortfall = Shortfall()
    lacks_relay: bool = False
    is_new_client: bool = False
    once_awake: Route = ()
    """The best pipeline if the stages that are waking did serve."""


class InQueue(NamedTuple):
    """The request's queue has stood still for so long, or the request has left it."""

    still_seconds: float = 0.0
    has_left: bool = False


class Suspended(NamedTuple):
    """A pipeline with a queue has suspended the answer for lack of KV cache. It keeps its place, even while it drains."""

    failed: LaneFailed


@dataclass(frozen=True)
class Found:
    """The attempt has succeeded."""


class Race(NamedTuple):
    """A warm pipeline that was not waited for. It is back once it answers, and has missed a probe after `missed_after`."""

    warm: Candidate
    missed_after: float


class Prefilling(NamedTuple):
    """The cold lane of a race has `tokens` tokens after `seconds`."""

    race: Race
    tokens: int
    seconds: float


# -- actions -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Probe:
    """Probe the stages, and choose a pipeline that has as little as possible of what `PipelineSearch.avoided` returns."""


class Open(NamedTuple):
    route: Route
    queues: bool = False
    race: Race | None = None


class Wait(NamedTuple):
    """Pause for `seconds`, or with `watches` until probes show a change. `reason` is for the user."""

    seconds: float
    watches: bool = False
    reason: str | None = None
    limit_seconds: float = 0.0
    """How much longer a first lane waits for nodes that are starting."""


@dataclass(frozen=True)
class Leave:
    """Give up the place in the queue, or the cold lane of a race, since another pipeline is better now."""


class Fail(NamedTuple):
    error: DsdError


Event = Wanted | Routed | NoRoute | InQueue | Suspended | Found | Prefilling | LaneFailed | Answered | RequestEnded
Action = Probe | Open | Wait | Leave | Fail


class PipelineSearch:
    """Finds one lane after another for a conversation. A cached prefix counts as long from `long_tokens` tokens on.

    `jitter`, from 0.5 to 1, shortens the long pauses, so that waiting requests do not all probe at once.
    """

    def __init__(
        self, health: PeerHealth, budget: WaitBudget, witness: Witness, num_layers: int, long_tokens: int, jitter: float = 1.0
    ) -> None:
        self._health, self._budget, self._witness = health, budget, witness
        self._num_layers, self._long_tokens, self._jitter = num_layers, long_tokens, jitter
        self._wanted, self._began = Wanted(), -math.inf
        self._tried: dict[Route, DsdError] = {}
        """The suspects of this sweep's failures."""
        self._full: list[Route] = []
        """The pipelines of this sweep that have a queue, and were full."""
        self._fallback: Route = ()
        """The pipeline to queue on, unless the next probes show a better one."""
        self._appointment: Route = ()
        """The pipeline that expects the request: it has suspended its answer, was woken for it, or has said when to retry."""
        self._woken: dict[Route, float] = {}
        """When each pipeline that the request has woken is due. It is awaited only once: a stage may claim to wake for ever."""
        self._too_large: list[DsdError] = []
        """This sweep's errors of open lanes that had no memory to compute the request. Another prefill would end alike."""
        self.is_suspended = self._has_left_race = False
        self._queued: Route = ()
        self._backoff, self._repair_until = 0.0, -math.inf
        self._failing_since: dict[float, float] = {}
        """When each kind of failure that passes by itself began, by the seconds that it may last."""

    def step(self, event: Event, now: float) -> Action | None:
        """Apply an event, and return what to do next, if that has changed."""
        match event:
            case Wanted():
                return self._begin(event, now)
            case Routed():
                return self._reroute(event, now) if self._queued else self._choose(event, now)
            case NoRoute():
                return None if self._queued else self._wake_another(event.once_awake, now) or self._end_sweep(event, now)
            case InQueue():
                return self._stay_in_queue(event, now)
            case Prefilling():
                return self._race(event)
            case LaneFailed():
                self._note_failure(event, now)
            case Suspended():
                self._suspend(event.failed, now)
            case Found():
                self._failing_since = {}
                if self._wanted.is_first:
                    self._budget.resume(now)
            case Answered():
                self._health.step(event, now)
                self._tried, self._full, self._backoff, self._appointment, self.is_suspended = {}, [], 0.0, (), False
            case RequestEnded():
                self._health.step(event, now)
                self._budget.resume(now, is_new_request=True)
                self._tried, self._full, self._woken, self._has_left_race = {}, [], {}, False
        return None

    @property
    def tried(self) -> frozenset[Route]:
        """The stages, hops and pipelines that have failed in this sweep. A full one has not, since it may have a queue."""
        return frozenset(route for route, error in self._tried.items() if not is_full(error))

    def avoided(self, now: float) -> Counter[Route]:
        """Return the weight of each stage, hop or pipeline to avoid. What is in use, or tried in this sweep, outweighs all."""
        suspects, hung = self._health.suspects(self._witness, now), self._health.hung(self._witness.caller, now)
        avoided = suspects | Counter(hung)
        # A lane that shares a stage is a worse spare than one that hung for an earlier request, which may have recovered.
        if self._wanted.is_extra and hung and not suspects:
            avoided.update({(name,): len(hung) + 1 for route in self._wanted.taken for name in route})
        return avoided + Counter(dict.fromkeys([*self._tried, *self._wanted.taken], avoided.total() + 1))

    def may_use_cache(self, route: Route, now: float) -> bool:
        """Return whether a pipeline's cached prefix counts in its favour. Only the request's own failures speak against it."""
        return not (self._objection(route) or self._is_suspect(route, now))

    def _is_suspect(self, route: Route, now: float) -> bool:
        return any(contains(route, each) for each in self._health.suspects(self._witness, now))

    def _objection(self, route: Route) -> DsdError | None:
        """Return why this sweep cannot use a pipeline, from the failure that says most precisely where the fault is."""
        objections = {**self._wanted.taken, **self._tried}
        return objections.get(min((each for each in objections if contains(route, each)), key=len, default=()))

    # -- choosing ------------------------------------------------------------------------------------------------------

    def _begin(self, wanted: Wanted, now: float) -> Action:
        self._wanted, self._began = wanted, now
        if wanted.is_stalled:
            self._budget.stall(now)
            if not wanted.is_first and now >= self._budget.deadline:
                return Fail(self._budget.error())
        route, is_suspended, self.is_suspended = self._valid_appointment(), self.is_suspended, False
        if not route or self._objection(route) or (self._health.absent(route) and not is_suspended):
            return Probe()
        self._appointment = ()
        return self._open(route, now, is_full=is_suspended)

    def _valid_appointment(self) -> Route:
        """Return the pipeline that expects the request, unless one of its stages has been banned or revoked since."""
        return () if self._health.is_excluded(self._appointment) else self._appointment

    def _choose(self, routed: Routed, now: float) -> Action:
        if waking := self._await_wake(routed.best, now):
            return waking
        best, race = self._weigh_warm(routed, now)
        if isinstance(best, StageAwaited):
            return self._end_sweep(NoRoute(best), now)
        error, fallback, self._fallback = self._objection(best.route), self._fallback, ()
        if fallback:
            return self._open(best.route if best.has_queue and not error else fallback, now, race, is_full=True)
        if error is None:
            return self._open(best.route, now, race, is_full=best.looks_full)
        if not (self._full and self._wanted.may_queue):
            return self._end_sweep(NoRoute(error), now, best)
        full, self._full = self._full, []
        self._tried = {suspects: error for suspects, error in self._tried.items() if not is_full(error)}
        if len(full) == 1:  # There is no choice, and further probes would take time from a busy node.
            return self._open(full[0], now, race, is_full=True)
        self._fallback = full[0]
        return Probe()

    def _await_wake(self, other: Candidate, now: float) -> Action | None:
        """Stay with the pipeline that the request has woken, but only until it is due unless the `other` one has failed."""
        route = self._valid_appointment()
        absent = self._health.absent(route).values()
        if not (absent and route in self._woken) or self._has_lost_stage(route):
            self._appointment = ()
            return self._open(route, now) if route and not (absent or self._objection(route)) else None
        seconds = self._budget.seconds_left(now, price_seconds=2 * self._budget.timeout)
        if not self._objection(other.route):
            seconds = min(seconds, self._woken[route] - now)
        if seconds <= 0:
            return None
        self._budget.restart_timeout(now)
        return Wait(min(seconds, POLL_SECONDS), watches=True, reason=describe_absences(absent))

    def _wake_another(self, route: Route, now: float) -> Open | None:
        """Wake `route` if the woken pipelines have lost a stage. Otherwise its stages would load one after the other."""
        is_needed = route and self._woken and all(map(self._has_lost_stage, self._woken))
        return self._open(route, now) if is_needed and not self._objection(route) else None

    def _has_lost_stage(self, route: Route) -> bool:
        """Return whether a stage is absent for another reason than a wake, which ends as any load does."""
        return any(each.status not in (Status.WAKING, Status.LOADING) for each in self._health.absent(route).values())

    def _weigh_warm(self, routed: Routed, now: float) -> tuple[Candidate | StageAwaited, Race | None]:
        """Return a warm pipeline that is late or has just returned, or why to wait for one, or else the best and a race."""
        best, race = routed.best, None
        for warm in routed.warm:
            route, lost_tokens = warm.route, warm.cached_tokens - best.cached_tokens
            absent, objection = self._health.absent(route).values(), self._objection(route)
            if not all(each.may_return for each in absent):
                continue
            # The round trips that peers advertise may include a recent absence, and make it look slow.
            is_back = not absent and now - max(map(self._health.missed_at, route)) < SETTLE_SECONDS
            if is_back and warm.cached_tokens >= self._long_tokens and not self._is_suspect(route, now):
                # The absence explains its failures in this sweep, which goes on if one round of probes has outlasted a blip.
                self._tried = {each: why for each, why in self._tried.items() if is_full(why) or not contains(route, each)}
                if not self._objection(route):
                    return warm, None
            if not (absent or self._has_gone_silent(route)):
                continue
            away_since = min((each.since for each in absent), default=math.inf)
            seconds = self._budget.seconds_left(now, away_since, lost_tokens * best.row_seconds)
            may_return = lost_tokens >= self._long_tokens and not self._health.keeps_failing(route, self._witness)
            if may_return and absent and not objection:
                seconds = max(seconds, min(each.blip_ends_at for each in absent) - now)
            if seconds > 0 and (absent or objection):
                return StageAwaited(describe_absences(absent) if absent else ErrorText.of(objection), seconds), None
            if seconds > 0:
                return warm, None
            if may_return and not (race or self._has_left_race):
                race = Race(warm, -math.inf if absent else now)
        return best, race

    def _has_gone_silent(self, route: Route) -> bool:
        return any(each.latest.failure is not Failure.WRONG for each in self._health.strikes_on(route, self._witness))

    def _open(self, route: Route, now: float, race: Race | None = None, *, is_full: bool = False) -> Open:
        if queues := is_full and self._wanted.may_queue:
            self._queued = route
            self._budget.enter_queue(now)
        return Open(route, queues, race if race and race.warm.route != route else None)

    def _race(self, prefilling: Prefilling) -> Action | None:
        """Watch the warm pipeline for as long as its return would be sooner than the rest of the cold prefill."""
        (warm, missed_after), done, seconds = prefilling
        absent = self._health.absent(warm.route).values()
        cold_seconds = (warm.cached_tokens - done) * max(warm.row_seconds, seconds / done if done else 0)
        is_sooner = cold_seconds > RESTORE_TIME_SHARE * warm.cached_tokens * warm.row_seconds
        may_return = all(each.may_return for each in absent) and not self._health.keeps_failing(warm.route, self._witness)
        if not (is_sooner and may_return):
            return None
        if absent or max(map(self._health.missed_at, warm.route)) < missed_after:
            return Wait(RESELECT_SECONDS, watches=True)
        self._has_left_race = True
        self._tried = {suspects: error for suspects, error in self._tried.items() if not contains(warm.route, suspects)}
        return Leave()

    # -- queues --------------------------------------------------------------------------------------------------------

    def queue_patience(self, route: Route, now: float) -> float | None:
        """Return how long a queue may stand still if its stages have blocked the request before, and so may hang."""
        return self._budget.seconds_left(now) if self._has_gone_silent(route) else None

    def _stay_in_queue(self, queue: InQueue, now: float) -> Action | None:
        if not (route := self._queued):
            return None
        self._budget.advance_in_queue(now - queue.still_seconds)
        if queue.has_left:
            return self._leave_queue(now)
        self._tried, self._full = {}, []
        if queue.still_seconds >= BLIP_SECONDS:
            error = TimedOut("the queue for KV cache stands still", "a stage may be frozen")
            self._note_failure(LaneFailed(self._witness, 0, route, route, Failure.BLOCKED, error, now), now)
        return Probe()

    def _reroute(self, routed: Routed, now: float) -> Action | None:
        """Open a lane elsewhere if a pipeline has free capacity. Leave a queue that stands still even for another queue."""
        best, race = self._weigh_warm(routed, now)
        if isinstance(best, StageAwaited) or best.route == self._queued or self._objection(best.route):
            return None
        if self._objection(self._queued) and not self._health.keeps_failing(best.route, self._witness):
            return self._leave_queue(now)
        return None if best.looks_full else self._open(best.route, now, race)

    def _leave_queue(self, now: float) -> Leave:
        self._queued = ()
        self._budget.leave_queue(now)
        return Leave()

    # -- failures ------------------------------------------------------------------------------------------------------

    def _suspend(self, failed: LaneFailed, now: float) -> None:
        self._budget.suspended.add(failed.lane)
        if len(self._budget.suspended) <= MAX_CRASHES:
            self._appointment, self.is_suspended = failed.route, True
        else:  # Its backend lacks memory that its budget has, which no queue mends.
            self._note_failure(failed._replace(error=NoPeers(ErrorText.of(failed.error))), now)

    def _note_failure(self, failed: LaneFailed, now: float) -> None:
        error = self._budget.last_failure = failed.error
        if not is_full(error):
            self._health.step(failed, now)
        elif failed.has_queue and failed.route not in self._full:
            self._full.append(failed.route)
        if failed.failure is Failure.BROKEN and not (failed.has_advanced or isinstance(error, Refused)):
            self._budget.crashed.add(failed.lane)
        if failed.was_open and isinstance(error, OutOfCapacity) and not (is_full(error) or failed.has_advanced):
            self._too_large.append(error)
        if isinstance(error, Refused) and error.is_waking and failed.route not in self._woken:
            self._appointment = failed.route
            self._woken[failed.route] = now + max(WAKE_WAIT_SECONDS, WAKE_MARGIN * failed.wake_seconds)
        elif failed.has_advanced:  # Its pipeline may be tried again at once.
            self._tried, self._backoff = {}, 0.0
        else:
            self._tried[failed.suspects] = error
        may_hang = isinstance(error, TimedOut) and len(self._budget.crashed) < MAX_CRASHES
        if may_hang and self._budget.limit == math.inf and self._budget.seconds_left(now) > 0:
            self._budget.restart_timeout(now)  # Each further pipeline may take as long to try.

    def _end_sweep(self, failure: NoRoute, now: float, best: Candidate | None = None) -> Action:
        """Decide whether to wait or to give up. `best` is the best pipeline if they all answer probes."""
        error, budget = failure.error, self._budget
        is_too_large = best is not None and error in self._too_large and not self._wanted.taken
        self._tried, self._full, self._too_large, budget.last_failure = {}, [], [], error
        self._backoff = min(2 * self._backoff or RETRY_SECONDS, MAX_RETRY_SECONDS)
        if not (self._wanted.is_stalled or isinstance(error, StageAwaited)):
            return Wait(self._backoff)
        if wait := self._wait_for_cause(failure, best, now):
            self._failing_since = {}
            return wait
        if is_too_large:
            return Fail(error)
        has_returned = any(each.status is Status.SERVING and each.since >= self._began for each in self._health.stages.values())
        if has_returned and best is None and self._health.has_pipeline(self._num_layers, failure.shortfall.unsuited):
            return Wait(0.0)  # Another request's probes have seen it.
        budget.is_spent = budget.spent(now) + RESELECT_SECONDS >= budget.longest
        return self._wait_briefly(failure, best, now) if self._wanted.is_first else Wait(self._backoff)

    def _wait_for_cause(self, failure: NoRoute, best: Candidate | None, now: float) -> Wait | None:
        """Wait for an absent stage, a repair, a hang or a wake, if the budget allows."""
        error, budget, pause = failure.error, self._budget, RESELECT_SECONDS * self._jitter
        seconds, reason = (error.seconds, str(error)) if isinstance(error, StageAwaited) else self.gap(failure.shortfall, now)
        if best and len(budget.crashed) < MAX_CRASHES and (blocked := self._blocked_since(best.route)) is not None:
            seconds, reason = budget.seconds_left(now, blocked), ErrorText(error.cause, "the request goes on when that is over")
        if best or not self._health.awaited(now):  # Probes do not show the end of this wait.
            pause = self._backoff
        is_waking = isinstance(error, Refused) and error.is_waking and budget.timeout > 0
        if is_waking and best is None:
            pause = min(pause, POLL_SECONDS)  # Nothing but a probe shows how far a healthy node's load is.
        if is_waking and seconds <= 0:  # A short timeout of the user is meant for faults.
            seconds, reason = patience_seconds() - budget.spent(now), None
        if seconds <= 0:
            return None
        if budget.limit == math.inf or is_waking:
            budget.restart_timeout(now)
        return Wait(min(seconds, pause), best is None, reason, seconds if reason is None else 0.0)

    def _blocked_since(self, route: Route) -> float | None:
        """Return since when frames do not get through `route`. If no lane has ever worked, the setup is probably wrong."""
        strikes = [each for each in self._health.strikes_on(route, self._witness) if each.is_blocked]
        has_stalled = not self._wanted.is_first and any(isinstance(each.latest.error, TimedOut) for each in strikes)
        return min((each.since for each in strikes), default=None) if self._health.has_answered or has_stalled else None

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

    def _wait_briefly(self, failure: NoRoute, best: Candidate | None, now: float) -> Action:
        """Retry a first lane only after a failure that passes by itself, and only within the timeout."""
        error, left = failure.error, self._budget.deadline - now
        if best and isinstance(error, OutOfCapacity) and error.retry_after is not None and error.retry_after <= left:
            self._appointment = best.route
            return Wait(error.retry_after, reason=None if best.has_queue else NODES_ARE_FULL)
        grace = RELAY_WAIT_SECONDS if failure.lacks_relay else 0.0
        is_loading = best is None and any(each.status is Status.LOADING for each in self._health.awaited(now).values())
        match error:
            case Refused(is_loading=True):
                grace = math.inf
            case NotCovered() | NoPeers() if is_loading:
                grace = SETTLE_SECONDS  # A machine that has restarted may yet choose the missing layers.
            case NotCovered() if failure.is_new_client:
                grace = max(grace, DISCOVERY_WAIT_SECONDS)
            case PeerLost():
                grace = max(grace, BLIP_SECONDS)
        left = min(left, self._failing_since.setdefault(grace, now) + grace - now)
        if left <= RETRY_SECONDS:
            return Fail(error)
        pause = self._backoff if best else min(self._backoff, POLL_SECONDS)
        return Wait(min(pause, left - RETRY_SECONDS), watches=True, limit_seconds=0.0 if best else left)


def describe_absences(absent: Collection[StageHealth]) -> str:
    cause = " and ".join([each.text for each in absent][:MAX_NAMED_STAGES])
    return ErrorText(cause, f"the request goes on when {'it is' if len(absent) == 1 else 'they are'} back")


def is_full(error: DsdError) -> bool:
    """Return whether `error` is a lack of KV cache that will pass."""
    return isinstance(error, OutOfCapacity) and error.retry_after is not None
