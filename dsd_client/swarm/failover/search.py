"""The search for a pipeline on which to open a lane: which to try, whether to queue or to wait, and when to give up.

    IDLE --Wanted--> PROBING --Routed--> OPENING or QUEUED --LaneFound--> IDLE, or RACING until the first token
                      ^   |                     |
                      |   +--NoRoute--> WAITING, or FAILED
                      |                    |    |
                      +-------Wanted-------+----+  after the pause, or after LaneFailed

A warm pipeline has the conversation cached. The transitions are:

    IDLE, WAITING  a lane is wanted, probes show a change, or the pause is over: PROBING, or at once the pipeline that
                   expects the request
    PROBING        the best pipeline is untried: OPENING, or QUEUED if it is full
                   a warm or waking pipeline is worth waiting for: WAITING
                   a warm pipeline is back from an absence that explains its failure: OPENING
                   a waking pipeline has lost a stage: OPENING another, which wakes its stages too
                   there is no pipeline, or the sweep is over: QUEUED if one was full, else WAITING; FAILED if no wait can help
    OPENING        a stage refuses: PROBING
                   the lane opens: IDLE, or RACING if a warm pipeline was passed over
    RACING         the cold lane answers, or it is too late for the warm pipeline: IDLE
                   the warm pipeline returns early in the prefill: IDLE; the cold lane is closed, so another is wanted
    QUEUED         the stages admit the request, or a lane has opened on another pipeline: OPENING
                   the queue stands still: PROBING if there is another pipeline. After the timeout, the request waits only
                   if a stage is unhealthy
    WAITING        the request's one budget for all its waits is spent: FAILED

A silent stage is awaited only if the sweep has tried every pipeline without it.

`sweep.py` says which pipelines are still to be tried, and `waits.py` which are loading for the request, and how long it
waits after a sweep.
"""

import math
from collections import Counter
from enum import Enum, auto
from typing import NamedTuple

from dsd_client.swarm.failover.budget import WaitBudget
from dsd_client.swarm.failover.events import (
    Action,
    Event,
    Fail,
    InQueue,
    LaneFound,
    LeaveAttempt,
    NoRoute,
    Open,
    PipelineOption,
    Probe,
    Race,
    RaceProgress,
    Routed,
    Shortfall,
    StageAwaited,
    Suspended,
    Wait,
    Wanted,
)
from dsd_client.swarm.failover.health import (
    Answered,
    FailureKind,
    LaneFailed,
    PeerHealth,
    RequestEnded,
    Route,
    Status,
    Witness,
)
from dsd_client.swarm.failover.sweep import Sweep, is_full
from dsd_client.swarm.failover.timers import BLIP_SECONDS, POLL_SECONDS, RESELECT_SECONDS, SETTLE_SECONDS
from dsd_client.swarm.failover.waits import Waits, Wakes, describe_absences, is_waking
from dsd_core.errors import DsdError, ErrorText, NoPeers, OutOfCapacity, Refused, TimedOut
from dsd_core.planning.routes.routing import contains

RESTORE_TIME_SHARE = 0.25
"""The time to restore a cached prefix, at worst from the disk, as a share of its prefill time."""


class SearchState(Enum):
    IDLE = auto()
    """No lane is wanted."""
    PROBING = auto()
    OPENING = auto()
    QUEUED = auto()
    """The request keeps its place while it probes, and while it tries to open a lane elsewhere."""
    RACING = auto()
    """A cold lane prefills, while a warm pipeline may still return in time."""
    WAITING = auto()
    FAILED = auto()


class _Appointment(NamedTuple):
    """A pipeline that expects the request: it has suspended its answer, was woken for it, or has said when to retry."""

    route: Route = ()
    is_suspended: bool = False


class PipelineSearch:
    """Finds one lane after another for a conversation. A cached prefix counts as long from `long_tokens` tokens on.

    `jitter`, from 0.5 to 1, shortens the long pauses, so that waiting requests do not all probe at once.
    """

    def __init__(
        self, health: PeerHealth, budget: WaitBudget, witness: Witness, num_layers: int, long_tokens: int, jitter: float = 1.0
    ) -> None:
        self._health = health
        self._budget = budget
        self._witness = witness
        self._num_layers = num_layers
        self._long_tokens = long_tokens
        self._state = SearchState.IDLE
        self._opened = Open(())
        """The action that has led to the state OPENING or QUEUED."""
        self._wanted = Wanted()
        self._wanted_at = -math.inf
        self._sweep = Sweep()
        self._wakes = Wakes(health)
        self._waits = Waits(health, budget, witness, num_layers, jitter)
        self._appointment = _Appointment()
        self._fallback: Route = ()
        """The pipeline to queue on, unless the next probes show a better one."""
        self._has_left_race = False

    def step(self, event: Event, now: float) -> Action | None:
        """Apply an event, and return what to do next, if that has changed."""
        action: Action | None = None
        match self._state, event:
            case SearchState.QUEUED, InQueue() as queue:
                action = self._stay_in_queue(queue, now)
            case SearchState.QUEUED, Routed() as routed:
                action = self._reroute(routed, now)
            case SearchState.QUEUED, NoRoute():
                pass
            case _, Wanted() as wanted:
                action = self._enter(self._begin(wanted, now), now)
            case _, Routed() as routed:
                action = self._enter(self._choose(routed, now), now)
            case _, NoRoute() as failure:
                action = self._enter(self._wake_another(failure.once_awake) or self._end_sweep(failure, now), now)
            case _, LaneFound():
                self._note_found(now)
            case _, RaceProgress() as prefilling:
                action = self._race(prefilling)
            case _, LaneFailed() as failed:  # This and the following events also come from the lanes that were found earlier.
                self._note_failure(failed, now)
            case _, Suspended(failed=failed):
                self._suspend(failed, now)
            case _, Answered() as answered:
                self._note_answer(answered, now)
            case _, RequestEnded() as ended:
                self._end_request(ended, now)
        return action

    def _enter(self, action: Action, now: float) -> Action:
        """Enter the state in which `action` is performed, and return that action."""
        match action:
            case Probe():
                self._state = SearchState.PROBING
            case Open(queues=True):
                self._state, self._opened = SearchState.QUEUED, action
                self._budget.enter_queue(now)
            case Open():
                self._state, self._opened = SearchState.OPENING, action
            case Wait():
                self._state = SearchState.WAITING
            case Fail():
                self._state = SearchState.FAILED
        return action

    @property
    def state(self) -> SearchState:
        return self._state

    @property
    def is_suspended(self) -> bool:
        """Whether the next lane resumes an answer that its stages have suspended."""
        return self._appointment.is_suspended

    @property
    def tried(self) -> frozenset[Route]:
        """The stages, hops and pipelines that have failed in this sweep. A full one has not, since it has a queue."""
        return frozenset(route for route, error in self._sweep.tried.items() if not is_full(error))

    def avoided(self, now: float) -> Counter[Route]:
        """Return the weight of each stage, hop or pipeline to avoid. What is in use, or tried in this sweep, outweighs all."""
        suspects = self._health.suspects(self._witness, now)
        hung = self._health.hung(self._witness.caller, now)
        avoided = suspects | Counter(hung)
        # A lane that shares a stage is a worse spare than one that hung for an earlier request, which may have recovered.
        if self._wanted.is_extra and hung and not suspects:
            avoided.update({(name,): len(hung) + 1 for route in self._wanted.taken for name in route})
        return avoided + Counter(dict.fromkeys([*self._sweep.tried, *self._wanted.taken], avoided.total() + 1))

    def may_use_cache(self, route: Route, now: float) -> bool:
        """Return whether a pipeline's cached prefix counts in its favour. Only the request's own failures speak against it."""
        return not (self._objection(route) or self._is_suspect(route, now))

    def _is_suspect(self, route: Route, now: float) -> bool:
        return any(contains(route, each) for each in self._health.suspects(self._witness, now))

    def _objection(self, route: Route) -> DsdError | None:
        """Return why this sweep cannot use a pipeline, from the failure that says most precisely where the fault is."""
        objections = {**self._wanted.taken, **self._sweep.tried}
        return objections.get(min((each for each in objections if contains(route, each)), key=len, default=()))

    # -- probing -------------------------------------------------------------------------------------------------------

    def _begin(self, wanted: Wanted, now: float) -> Action:
        self._wanted = wanted
        self._wanted_at = now
        if wanted.is_stalled:
            self._budget.stall(now)
            if not wanted.is_first and now >= self._budget.deadline:
                return Fail(self._budget.error())
        route = self._appointed_route()
        is_suspended = self._appointment.is_suspended
        may_skip_probes = is_suspended or not self._health.absent(route)  # A draining stage keeps a suspended answer's place.
        if route and may_skip_probes and not self._objection(route):
            self._appointment = _Appointment()
            return self._open(route, is_full=is_suspended)
        self._appointment = self._appointment._replace(is_suspended=False)
        return Probe()

    def _appointed_route(self) -> Route:
        """Return the pipeline that expects the request, unless one of its stages has been banned or revoked since."""
        route = self._appointment.route
        return () if self._health.is_excluded(route) else route

    def _choose(self, routed: Routed, now: float) -> Action:
        if action := self._keep_appointment(routed.best, now):
            return action
        best, race = self._weigh_warm(routed, now)
        if isinstance(best, StageAwaited):
            return self._end_sweep(NoRoute(best), now)
        error = self._objection(best.route)
        fallback, self._fallback = self._fallback, ()
        if fallback:
            return self._open(fallback if error else best.route, race, is_full=True)
        if error is None:
            return self._open(best.route, race, is_full=best.looks_full)
        queues = self._sweep.take_queues() if self._wanted.may_queue else []
        if not queues:
            return self._end_sweep(NoRoute(error), now, best)
        if len(queues) == 1:  # There is no choice, and further probes would take time from a busy node.
            return self._open(queues[0], race, is_full=True)
        self._fallback = queues[0]
        return Probe()

    def _keep_appointment(self, other: PipelineOption, now: float) -> Action | None:
        """Open a lane on the pipeline that expects the request, or wait while that wakes."""
        route = self._appointed_route()
        if self._wakes.is_under_way(route):
            return self._await_wake(route, other, now)
        self._appointment = self._appointment._replace(route=())
        is_usable = route and not self._health.absent(route) and not self._objection(route)
        return self._open(route) if is_usable else None

    def _await_wake(self, route: Route, other: PipelineOption, now: float) -> Wait | None:
        """Stay with the pipeline that the request has woken, but only until it is due unless the `other` one has failed."""
        seconds = self._budget.seconds_left(now, price_seconds=2 * self._budget.timeout)
        if not self._objection(other.route):
            seconds = min(seconds, self._wakes.due_at(route) - now)
        if seconds <= 0:
            return None
        self._budget.restart_timeout(now)
        return Wait(min(seconds, POLL_SECONDS), watches=True, reason=describe_absences(self._health.absent(route).values()))

    def _wake_another(self, route: Route) -> Open | None:
        """Wake `route` if the woken pipelines have lost a stage. Otherwise its stages would load one after the other."""
        is_needed = route and self._wakes.are_in_vain
        return self._open(route) if is_needed and not self._objection(route) else None

    def _weigh_warm(self, routed: Routed, now: float) -> tuple[PipelineOption | StageAwaited, Race | None]:
        """Return a warm pipeline that is late or has just returned, or why to wait for one, or else the best and a race."""
        race = None
        for warm in routed.warm:
            route = warm.route
            absent = self._health.absent(route).values()
            objection = self._objection(route)
            if not all(each.may_return for each in absent):
                continue
            if self._has_just_returned(warm, now):
                self._sweep.forgive(route, also_if_full=False)  # The sweep goes on if one round of probes has outlasted a blip.
                if not self._objection(route):
                    return warm, None
            if not (absent or self._has_gone_silent(route)):
                continue
            lost_tokens = warm.cached_tokens - routed.best.cached_tokens
            away_since = min((each.since for each in absent), default=math.inf)
            seconds = self._budget.seconds_left(now, away_since, lost_tokens * routed.best.row_seconds)
            is_worth_racing = lost_tokens >= self._long_tokens and not self._health.keeps_failing(route, self._witness)
            if is_worth_racing and absent and not objection:
                seconds = max(seconds, min(each.blip_ends_at for each in absent) - now)
            if seconds > 0 and absent:
                return StageAwaited(describe_absences(absent), seconds), None
            if seconds > 0 and objection:
                return StageAwaited(ErrorText.of(objection), seconds), None
            if seconds > 0:
                return warm, None
            if is_worth_racing and race is None and not self._has_left_race:
                race = Race(warm, -math.inf if absent else now)
        return routed.best, race

    def _has_just_returned(self, warm: PipelineOption, now: float) -> bool:
        """Return whether a long prefix is back. The round trips that peers advertise may still make its pipeline look slow."""
        if warm.cached_tokens < self._long_tokens or self._health.absent(warm.route):
            return False
        missed_at = max(map(self._health.missed_at, warm.route))
        return now - missed_at < SETTLE_SECONDS and not self._is_suspect(warm.route, now)

    def _has_gone_silent(self, route: Route) -> bool:
        return any(each.latest.failure is not FailureKind.WRONG for each in self._health.strikes_on(route, self._witness))

    # -- opening and racing --------------------------------------------------------------------------------------------

    def _open(self, route: Route, race: Race | None = None, *, is_full: bool = False) -> Open:
        if race and race.warm.route == route:
            race = None
        return Open(route, queues=is_full and self._wanted.may_queue, race=race)

    def _note_found(self, now: float) -> None:
        is_racing = self._state is SearchState.OPENING and self._opened.race is not None
        self._state = SearchState.RACING if is_racing else SearchState.IDLE
        self._waits.forget_failures()
        if self._wanted.is_first:
            self._budget.resume(now)

    def _race(self, prefilling: RaceProgress) -> Action | None:
        """Watch the warm pipeline for as long as its return would be sooner than the rest of the cold prefill.

        The race begins while the cold lane is still opening or queued.
        """
        warm, missed_after = prefilling.race
        absent = self._health.absent(warm.route).values()
        measured_row_seconds = prefilling.seconds / prefilling.tokens if prefilling.tokens else 0.0
        cold_seconds = (warm.cached_tokens - prefilling.tokens) * max(warm.row_seconds, measured_row_seconds)
        is_sooner = cold_seconds > RESTORE_TIME_SHARE * warm.cached_tokens * warm.row_seconds
        may_return = all(each.may_return for each in absent) and not self._health.keeps_failing(warm.route, self._witness)
        if not (is_sooner and may_return):
            self._end_race()
            return None
        if absent or max(map(self._health.missed_at, warm.route)) < missed_after:
            return Wait(RESELECT_SECONDS, watches=True)
        self._end_race()
        self._has_left_race = True
        self._sweep.forgive(warm.route, also_if_full=True)
        return LeaveAttempt()

    def _end_race(self) -> None:
        if self._state is SearchState.RACING:
            self._state = SearchState.IDLE

    # -- queued --------------------------------------------------------------------------------------------------------

    def queue_patience(self, route: Route, now: float) -> float | None:
        """Return how long a queue may stand still if its stages have blocked the request before, and so may hang."""
        return self._budget.seconds_left(now) if self._has_gone_silent(route) else None

    def _stay_in_queue(self, queue: InQueue, now: float) -> Action:
        self._budget.advance_in_queue(now - queue.still_seconds)
        if queue.has_left:
            return self._leave_queue(SearchState.OPENING, now)
        self._sweep.restart()
        if queue.still_seconds >= BLIP_SECONDS:
            route = self._opened.route
            error = TimedOut("the queue for KV cache stands still", "a stage may be frozen")
            self._note_failure(LaneFailed(self._witness, 0, route, route, FailureKind.BLOCKED, error, now), now)
        return Probe()

    def _reroute(self, routed: Routed, now: float) -> Action | None:
        """Open a lane elsewhere if a pipeline has free capacity. Leave a queue that stands still even for another queue."""
        best, race = self._weigh_warm(routed, now)
        if isinstance(best, StageAwaited) or best.route == self._opened.route or self._objection(best.route):
            return None
        if self._objection(self._opened.route) and not self._health.keeps_failing(best.route, self._witness):
            return self._leave_queue(SearchState.PROBING, now)
        return None if best.looks_full else self._open(best.route, race)

    def _leave_queue(self, state: SearchState, now: float) -> LeaveAttempt:
        self._state = state
        self._budget.leave_queue(now)
        return LeaveAttempt()

    # -- what becomes of a lane ----------------------------------------------------------------------------------------

    def _note_answer(self, answered: Answered, now: float) -> None:
        self._health.step(answered, now)
        self._end_race()
        self._sweep = Sweep()
        self._appointment = _Appointment()

    def _end_request(self, ended: RequestEnded, now: float) -> None:
        self._health.step(ended, now)
        self._budget.resume(now, is_new_request=True)
        self._end_race()
        self._sweep.restart()
        self._wakes = Wakes(self._health)
        self._has_left_race = False

    def _suspend(self, failed: LaneFailed, now: float) -> None:
        self._budget.note_suspension(failed.lane)
        if self._budget.keeps_being_suspended:  # Its backend lacks memory that its budget has, which no queue mends.
            self._note_failure(failed._replace(error=NoPeers(ErrorText.of(failed.error))), now)
        else:
            self._appointment = _Appointment(failed.route, is_suspended=True)

    def _note_failure(self, failed: LaneFailed, now: float) -> None:
        error = failed.error
        self._budget.note_failure(error)
        if is_full(error):
            self._sweep.note_queue(failed.route)
        else:
            self._health.step(failed, now)
        if failed.failure is FailureKind.BROKEN and not (failed.has_advanced or isinstance(error, Refused)):
            self._budget.note_crash(failed.lane)
        if is_waking(error) and failed.route not in self._wakes:
            self._appointment = self._appointment._replace(route=failed.route)
            self._wakes.begin(failed.route, failed.wake_seconds, now)
        elif failed.has_advanced:  # Its pipeline may be tried again at once.
            self._sweep = Sweep()
        else:
            is_too_large = failed.was_open and isinstance(error, OutOfCapacity) and not is_full(error)
            self._sweep.note_failure(failed.suspects, error, is_too_large=is_too_large)
        may_hang = isinstance(error, TimedOut) and not self._budget.keeps_crashing
        if may_hang and self._budget.limit == math.inf and self._budget.seconds_left(now) > 0:
            self._budget.restart_timeout(now)  # Each further pipeline may take as long to try.

    # -- waiting -------------------------------------------------------------------------------------------------------

    def _end_sweep(self, failure: NoRoute, now: float, best: PipelineOption | None = None) -> Action:
        """Decide whether to wait or to give up. `best` is the best pipeline if they all answer probes."""
        error = failure.error
        is_too_large = best is not None and self._sweep.is_too_large(error) and not self._wanted.taken
        backoff = self._sweep.end()
        self._budget.note_failure(error)
        if not (self._wanted.is_stalled or isinstance(error, StageAwaited)):
            return Wait(backoff)
        if wait := self._waits.for_cause(failure, best, backoff, now, is_first=self._wanted.is_first):
            return wait
        if is_too_large:
            return Fail(error)
        if best is None and self._has_new_pipeline(failure.shortfall):
            return Wait(0.0)
        self._budget.note_no_cause(now)
        return self._retry_first_lane(failure, best, backoff, now) if self._wanted.is_first else Wait(backoff)

    def _has_new_pipeline(self, shortfall: Shortfall) -> bool:
        """Return whether another request's probes have seen a stage return during this attempt, which gives a pipeline."""
        serving = (each for each in self._health.stages.values() if each.status is Status.SERVING)
        has_returned = any(each.since >= self._wanted_at for each in serving)
        return has_returned and self._health.has_pipeline(self._num_layers, shortfall.unsuited)

    def _retry_first_lane(self, failure: NoRoute, best: PipelineOption | None, backoff: float, now: float) -> Action:
        """Come back when a full pipeline has said, or else wait for a failure that passes by itself."""
        retry_after = failure.error.retry_after if isinstance(failure.error, OutOfCapacity) else None
        if best and retry_after is not None and retry_after <= self._budget.deadline - now:
            self._appointment = self._appointment._replace(route=best.route)
            return Wait(retry_after)
        return self._waits.for_grace(failure, best, backoff, now)

    def gap(self, shortfall: Shortfall, now: float) -> tuple[float, str | None]:
        """Return how much longer to wait for layers that no stage serves, and why."""
        return self._waits.gap(shortfall, now)
