"""A client's view of the health of stages, and of the hops between them. All its requests share it.

    SERVING --(a probe fails)--> SILENT, DRAINING, LOADING, WAKING, WITHDRAWN --(a probe succeeds)--> SERVING

Probes do not show whether frames get through, so a failed lane leaves a strike on the stages that it suspects. If one of them
misses a probe, that absence explains the strike. If the lane was blocked although all answer, they hang.
"""

import math
from collections import Counter
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from dsd_client.swarm.failover.timers import BLIP_SECONDS, SETTLE_SECONDS, UNWATCHED_SECONDS
from dsd_core.errors import DsdError, Refused
from dsd_core.membership.record import PeerRecord, Role, State
from dsd_core.planning.absence import MAX_PROGRESS_SECONDS, LoadDeadline, is_worth_waiting, patience_seconds
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.routes.routing import contains

Name = Hashable
Route = tuple[Name, ...]
"""Consecutive stages: one, the two ends of a hop, or a whole pipeline."""

MAX_REMEMBERED = 1024
"""The most stages, and the most strikes, that are remembered."""
MAX_AVOIDED_SECONDS = 1800.0
"""The longest time for which new requests avoid what has hung. If it has recovered, they lose only its speed."""


class Status(Enum):
    """The values continue a machine's name in messages."""

    SERVING = "serves"
    SILENT = "does not answer"
    DRAINING = "is stopping"
    LOADING = "is loading"
    WAKING = "is loading after an idle time"
    WITHDRAWN = "does not serve"


class Sighting(NamedTuple):
    status: Status
    span: range
    machine: str
    """Words such as "laptop (layers 14:30)"."""
    at: float
    """When the stage was asked, or when it left."""
    is_unanswered: bool = False
    how: str = ""
    """How a stage departed, such as "stopped answering at 21:07"."""


class Probed(NamedTuple):
    """The results of probes that were sent together. `cut_off` is when queries began to reach no peer, and last did."""

    sightings: Mapping[Name, Sighting]
    forgotten: Collection[Name] = ()
    excluded: Collection[Name] = ()
    cut_off: tuple[float, float] = math.inf, -math.inf
    is_complete: bool = True


class Listed(NamedTuple):
    """A peer list. `records` are all that it has, also of suspected, departed and paused machines."""

    alive: Sequence[PeerRecord]
    departed: Mapping[Name, Sighting]
    records: Sequence[PeerRecord]


@dataclass(frozen=True, eq=False)
class Witness:
    """A conversation of `caller`."""

    caller: str = ""


class FailureKind(Enum):
    WRONG = auto()
    """A stage refused the session, or broke the protocol."""
    BROKEN = auto()
    """The session ended, as it does when a machine stops, or when the prompt crashes its backend."""
    BLOCKED = auto()
    """Frames do not get through."""


class LaneFailed(NamedTuple):
    """A lane on `route`, whose stages were probed at `chosen_at`, has failed to open, has stalled, or is lost."""

    witness: Witness
    lane: int
    route: Route
    suspects: Route
    failure: FailureKind
    error: DsdError
    chosen_at: float
    has_advanced: bool = False
    """The lane had delivered tokens, and has ended."""
    is_admitted: bool = False
    """The only suspect says itself that it computes nothing."""
    was_open: bool = False
    """Whether all stages had admitted the session."""
    wake_seconds: float = 0.0
    """How long the stages have said that they need to load again after an idle time."""


class Answered(NamedTuple):
    route: Route


class RequestEnded(NamedTuple):
    witness: Witness


@dataclass(frozen=True)
class WakeRequests:
    """A stage has left, returned, moved or been given up, so waiting requests should look again."""


@dataclass(slots=True)
class StageHealth:
    status: Status
    span: range
    """The stage's layers according to the latest news, from a probe or from a record."""
    machine: str
    since: float
    """When the stage left, or when it returned."""
    served_at: float = -math.inf
    """When the stage last answered a probe while serving, if ever."""
    missed_at: float = -math.inf
    blip_ends_at: float = -math.inf
    sequence: int = -1
    """The sequence number of its latest listed record."""
    has_new_record: bool = False
    """Whether its record has changed since it last missed a probe."""
    is_listed: bool = False
    """Whether the latest peer list names it, as present or as departed."""
    left_at: float = math.inf
    """When the stage left, according to the peer list."""
    departure: str = ""
    """The peer list's account of the departure, such as "laptop (layers 14:30) stopped answering at 21:07"."""
    was_doubted: bool = False
    """Whether its absence has been dated anew since it last served or was listed, because the lists omit it."""
    is_paused: bool = False
    is_excluded: bool = False

    @property
    def may_return(self) -> bool:
        return not (self.status is Status.WITHDRAWN or self.is_excluded or self.is_paused)

    @property
    def text(self) -> str:
        return self.departure or f"{self.machine} {self.status.value}"

    def date_absence(self, at: float) -> None:
        """Note that it has been away since `at`, unless the list says that it left earlier or it has served since."""
        self.since = max(self.served_at, min(at, self.left_at))

    def doubt_absence(self, at: float) -> None:
        """Forget why and when it left, since it may have been back until `at`."""
        self.status, self.since = Status.SILENT, at
        self.forget_departure()

    def forget_departure(self) -> None:
        self.left_at, self.departure = math.inf, ""
        self.is_paused = False


@dataclass(slots=True)
class Strike:
    latest: LaneFailed
    since: float
    at: float
    lanes: set[int] = field(default_factory=set)
    is_open: bool = True
    """Whether its request still runs."""
    is_blocked: bool = False
    """Whether no token has come through the suspects since they blocked a lane."""
    is_hang: bool = False


class Hang(NamedTuple):
    """When a caller's requests first and last met a hang, with no token through its suspects in between."""

    first_at: float
    last_at: float

    @property
    def avoided_until(self) -> float:
        """A hang is avoided for twice as long as it has lasted, so a lasting one delays ever fewer requests."""
        return self.last_at + min(max(SETTLE_SECONDS, 2 * (self.last_at - self.first_at)), MAX_AVOIDED_SECONDS)


class PeerHealth:
    """Call `step` with each event. The other methods answer questions."""

    def __init__(self) -> None:
        self.stages: dict[Name, StageHealth] = {}
        self.has_answered = False
        """Whether any pipeline has ever delivered a token to this client."""
        self.has_lost_list = False
        """Whether the latest peer list dates from before a time without probes, so that its departures may be over."""
        self._strikes: list[Strike] = []
        self._hangs: dict[tuple[str, Route], Hang] = {}
        """The hangs by caller and suspects. They outlast their strikes."""
        self._alive: Sequence[PeerRecord] = ()
        self._loads: dict[tuple[Name, State], tuple[range, LoadDeadline, float]] = {}
        """The nodes that take over missing layers, and when a request last saw them. A restart so gains them no time."""
        self._excluded: Collection[Name] = ()
        self._is_cut_off = False
        self._cut_off_at = self._listed_at = self._probed_at = -math.inf
        self._moved_at = -math.inf
        """When a stage was last found with other layers than before."""
        self._announced: object = None

    def step(self, event: Probed | Listed | LaneFailed | Answered | RequestEnded, now: float) -> list[WakeRequests]:
        match event:
            case Probed():
                self._take_probes(event, now)
            case Listed():
                self._take_list(event, now)
            case LaneFailed():
                self._strike(event, now)
            case Answered():
                self._acquit(event.route)
            case RequestEnded():
                for strike in self._own(event.witness):
                    strike.is_open = False
        self._strikes = [each for each in self._strikes[-MAX_REMEMBERED:] if is_worth_waiting(now - each.at)]
        self._update_hangs(now)
        if not isinstance(event, Probed):
            return []
        before, self._announced = self._announced, (self._serving_spans(), set(self.awaited(now)))
        return [WakeRequests()] if before != self._announced else []

    # -- stages --------------------------------------------------------------------------------------------------------

    def _take_probes(self, probed: Probed, now: float) -> None:
        cut_off_since, self._cut_off_at = probed.cut_off
        self._excluded = probed.excluded
        for name in probed.forgotten:
            self.stages.pop(name, None)
        watched_since = min(cut_off_since, now)
        if watched_since - self._probed_at > UNWATCHED_SECONDS:
            self._doubt_absences(watched_since)
        self._probed_at = now
        for name, seen in probed.sightings.items():
            stage = self.stages.setdefault(name, StageHealth(Status.SERVING, seen.span, seen.machine, -math.inf))
            if seen.status in (Status.SERVING, Status.DRAINING):
                self._note_span(stage, seen.span, now)
            if seen.status is Status.SERVING:
                self._serve(name, seen, now)
            else:
                self._miss(stage, seen, min(seen.at, cut_off_since), now)
        is_served = any(seen.status is Status.SERVING for seen in probed.sightings.values())
        for name, stage in self.stages.items():
            stage.is_excluded = name in probed.excluded
            if is_served and self._is_cut_off:  # The fault was this machine's link, and its connections recover one by one.
                stage.blip_ends_at = now + BLIP_SECONDS
        if is_served or probed.is_complete:
            self._is_cut_off = not is_served

    def _doubt_absences(self, watched_since: float) -> None:
        """Date the absences anew after a time without probes, except for those that a fresh peer list confirms.

        A list that omits a machine may come from a node that has just restarted. But the machine may also be gone for good,
        so that counts only once. So it does in a swarm that never gives a list.
        """
        self.has_lost_list = -math.inf < self._listed_at < watched_since - UNWATCHED_SECONDS
        if self.has_lost_list:
            for stage in self.stages.values():  # A stage that has not been probed since it left still counts as serving.
                stage.forget_departure()
        for stage in self.absent().values():
            if self.has_lost_list:
                stage.doubt_absence(watched_since)
            elif not (stage.is_listed or stage.was_doubted):
                stage.doubt_absence(watched_since)
                stage.was_doubted = True

    def _note_span(self, stage: StageHealth, span: range, now: float) -> None:
        if span != stage.span:
            stage.span = span
            self._moved_at = now

    def _serve(self, name: Name, seen: Sighting, now: float) -> None:
        stage = self.stages[name]
        if stage.status is not Status.SERVING:
            stage.status, stage.since = Status.SERVING, now
        stage.machine = seen.machine
        stage.served_at = seen.at
        stage.was_doubted = False
        self._loads = {key: load for key, load in self._loads.items() if (key[0], load[0]) != (name, seen.span)}

    def _miss(self, stage: StageHealth, seen: Sighting, since: float, now: float) -> None:
        # A stage whose record has changed while nobody probed it has been back meanwhile. One that refused may have resumed.
        was_unwatched = seen.at - stage.missed_at > UNWATCHED_SECONDS
        has_been_back = stage.has_new_record and (was_unwatched or stage.status is Status.WITHDRAWN)
        if stage.status is Status.SERVING or has_been_back:
            stage.status = seen.status
            stage.blip_ends_at = seen.at + BLIP_SECONDS if seen.is_unanswered else -math.inf
            stage.date_absence(since)
        elif seen.status is not Status.SILENT or stage.status is not Status.WITHDRAWN:
            stage.status = seen.status
        stage.machine = seen.machine
        stage.missed_at = now
        stage.has_new_record = False

    def _take_list(self, listed: Listed, now: float) -> None:
        self._alive = listed.alive
        self._listed_at, self.has_lost_list = now, False
        for name, left in listed.departed.items():
            stage = self.stages.setdefault(name, StageHealth(Status.SILENT, left.span, left.machine, left.at))
            if stage.served_at == -math.inf:
                stage.since = left.at
        alive = {record.peer for record in listed.alive}
        named = {record.peer for record in listed.records}
        for name, stage in list(self.stages.items()):
            departure = listed.departed.get(name)
            self._take_listing(stage, departure, is_listed=name in named)
            if departure and stage.status is not Status.SERVING:
                stage.date_absence(stage.since)
            elif stage.served_at == -math.inf and name in alive and is_worth_waiting(now - stage.since):
                stage.status = Status.LOADING  # A departure ends with a new record, but the absence only once it serves.
            elif stage.served_at == -math.inf:
                del self.stages[name]
        for record in listed.records:
            if known := self.stages.get(record.peer):
                self._take_record(known, record, now)

    def _take_listing(self, stage: StageHealth, departure: Sighting | None, *, is_listed: bool) -> None:
        stage.is_listed = is_listed
        stage.left_at = departure.at if departure else math.inf
        stage.departure = f"{departure.machine} {departure.how}" if departure else ""
        if is_listed:
            stage.was_doubted = False
        elif stage.is_paused:  # It may have resumed, and be restarting now.
            stage.is_paused = False
            if stage.status is Status.WITHDRAWN:
                stage.status = Status.SILENT

    def _take_record(self, stage: StageHealth, record: PeerRecord, now: float) -> None:
        is_new = record.sequence > stage.sequence
        stage.has_new_record |= is_new
        stage.sequence = record.sequence
        stage.is_paused = record.is_paused
        # A stage that is loading has moved only once it serves. But if it has left meanwhile, it returns to those layers.
        has_left = bool(stage.departure) and stage.status is not Status.SERVING
        is_news = has_left or (is_new and record.state is not State.JOINING)
        if is_news and record.role is Role.TARGET and record.holding.span:
            self._note_span(stage, record.holding.span, now)

    def absent(self, names: Collection[Name] | None = None) -> dict[Name, StageHealth]:
        """Return those of these stages, or of all, that do not serve. Some have left before this client could probe them."""
        known = self.stages if names is None else {name: self.stages[name] for name in names if name in self.stages}
        return {name: stage for name, stage in known.items() if stage.status is not Status.SERVING}

    def awaited(self, now: float) -> dict[Name, StageHealth]:
        """Return the absent stages that are worth waiting for if nothing can replace them."""
        return {name: each for name, each in self.absent().items() if each.may_return and is_worth_waiting(now - each.since)}

    def is_excluded(self, route: Route) -> bool:
        return any(name in self._excluded for name in route)

    def missed_at(self, name: Name) -> float:
        """Return when a stage last failed a probe, or no peer at all answered."""
        return max(self.stages[name].missed_at if name in self.stages else -math.inf, self._cut_off_at)

    def has_pipeline(self, num_layers: int, unsuited: Collection[Name] = ()) -> bool:
        return Connections(num_layers, self._serving_spans(unsuited).values()).has_pipeline

    def needed(self, num_layers: int, unsuited: Collection[Name], now: float) -> list[StageHealth]:
        """Return the awaited stages whose return would give a pipeline without the `unsuited`, or none if there is one."""
        if self.has_pipeline(num_layers, unsuited):
            return []
        present = list(self._serving_spans(unsuited).values())
        suited = [each for name, each in self.awaited(now).items() if name not in unsuited]
        pipelines = Connections(num_layers, [*present, *(each.span for each in suited)])
        needed = [each for each in suited if each.span in pipelines and each.span not in present]
        if needed or self.has_pipeline(num_layers):
            return needed
        # A stage that no list names may have moved together with the others.
        return [each for each in suited if not each.is_listed and each.served_at < self._moved_at]

    def repair_seconds_left(self, num_layers: int, now: float) -> float:
        """Return how much longer to wait for nodes that fetch or load other layers, with which they will form a pipeline.

        Each has its own deadline, which counts from the first question, and which only its progress extends.
        """
        if now - self._listed_at > SETTLE_SECONDS:  # No list follows the last one once the swarm has left this model.
            return 0.0
        absent, spans, loading = self.absent(), [], []
        self._loads = {key: load for key, load in self._loads.items() if is_worth_waiting(now - load[2])}
        for record in (each for each in self._alive if each.state is not State.DRAINING and each.peer not in self._excluded):
            own, span = absent.get(record.peer), record.placement.next_span or record.holding.span
            if record.placement.next_span or (absent and record.state is State.JOINING and (own is None or own.span != span)):
                key, longest = (record.peer, record.state), patience_seconds()  # A download and its load are timed apart.
                deadline = self._loads[key][1] if key in self._loads else LoadDeadline(now + longest)
                deadline.note(record.machine.loaded_share, now, whole_seconds=MAX_PROGRESS_SECONDS, stall_seconds=longest)
                self._loads[key] = span, deadline, now
                if deadline.at > now:
                    loading.append((span, deadline.at - now))
                    continue
            if own is None and record.state is State.SERVING:
                spans.append(record.holding.span)
        pipelines = Connections(num_layers, [*spans, *(span for span, _ in loading)])
        return max((seconds for span, seconds in loading if span in pipelines), default=0.0)

    def _serving_spans(self, unsuited: Collection[Name] = ()) -> dict[Name, range]:
        usable = ((name, each) for name, each in self.stages.items() if name not in unsuited and not each.is_excluded)
        return {name: each.span for name, each in usable if each.status is Status.SERVING}

    # -- strikes -------------------------------------------------------------------------------------------------------

    def _strike(self, failed: LaneFailed, now: float) -> None:
        if isinstance(failed.error, Refused) and failed.error.is_waking:  # That is no fault.
            for stage in filter(None, map(self.stages.get, failed.suspects)):
                self._miss(stage, Sighting(Status.WAKING, stage.span, stage.machine, now), now, now)
            return
        strike = next((each for each in self._own(failed.witness) if each.latest.suspects == failed.suspects), None)
        if strike is None:
            self._strikes.append(strike := Strike(failed, now, now))
        blocked = [each for each in self._strikes if each.is_blocked and each.latest.suspects == failed.suspects]
        strike.since = min([now, *(each.since for each in blocked if now - each.at < SETTLE_SECONDS)])
        strike.latest, strike.at = failed, now
        strike.is_blocked |= failed.failure is FailureKind.BLOCKED
        strike.lanes.add(failed.lane)

    def _acquit(self, route: Route) -> None:
        """A strike still counts for its own request afterwards, or that would keep returning to a stage that flaps."""
        self.has_answered = True
        for strike in self._strikes:
            strike.is_blocked &= not contains(route, strike.latest.suspects)
        self._hangs = {key: hang for key, hang in self._hangs.items() if not contains(route, key[1])}

    def _update_hangs(self, now: float) -> None:
        remembered = list(self._hangs.items())[-MAX_REMEMBERED:]
        self._hangs = {key: hang for key, hang in remembered if now < hang.avoided_until + MAX_AVOIDED_SECONDS}
        for strike in self._strikes:
            strike.is_hang = strike.is_blocked and (strike.is_hang or self._shows_hang(strike))
            if strike.is_hang:
                key = strike.latest.witness.caller, strike.latest.suspects
                known = self._hangs.get(key, Hang(strike.at, strike.at))
                self._hangs[key] = known._replace(last_at=max(known.last_at, strike.at))

    def _shows_hang(self, strike: Strike) -> bool:
        """Conclude a hang: the suspects have blocked a lane, and answered every probe before and since."""
        are_back = all(name in self.stages and self.stages[name].served_at >= strike.at for name in strike.latest.suspects)
        return strike.latest.is_admitted or (are_back and not self._explanation(strike))

    def _explanation(self, strike: Strike) -> list[Name]:
        """Return the suspects that have been away. An outage of this machine's link may explain silence, but no refusal."""
        failed = strike.latest
        if failed.failure is not FailureKind.WRONG and self._cut_off_at > failed.chosen_at and not strike.is_hang:
            return list(failed.suspects)
        known = () if strike.is_hang else filter(self.stages.__contains__, failed.suspects)
        return [name for name in known if self.stages[name].missed_at > failed.chosen_at]

    def _own(self, witness: Witness) -> list[Strike]:
        return [each for each in self._strikes if each.is_open and each.latest.witness is witness]

    def strikes_on(self, route: Route, witness: Witness) -> list[Strike]:
        """Return the strikes of a conversation's present request whose suspects are all part of `route`."""
        return [each for each in self._own(witness) if contains(route, each.latest.suspects)]

    def keeps_failing(self, route: Route, witness: Witness) -> bool:
        strikes = self.strikes_on(route, witness)
        return any(each.is_hang for each in strikes) or len({lane for each in strikes for lane in each.lanes}) > 1

    def suspects(self, witness: Witness, now: float) -> Counter[Route]:
        """Return the stages and hops that have failed a request, each with the number of its lanes.

        A stage whose absence explains a strike is blamed alone, and only until it is back, unless it flaps.
        """
        suspects = Counter[Route]()
        for strike in (each for each in self._own(witness) if is_worth_waiting(now - each.at)):
            missed, flaps = self._explanation(strike), self.keeps_failing(strike.latest.route, witness)
            blamed = [(name,) for name in missed if flaps or self.absent([name])] if missed else [strike.latest.suspects]
            suspects.update(dict.fromkeys(blamed, len(strike.lanes)))
        return suspects

    def hung(self, caller: str, now: float) -> set[Route]:
        """Return what has lately hung for a caller. Other callers' lanes say nothing, since their prompts may be at fault."""
        return {suspects for (met_by, suspects), hang in self._hangs.items() if met_by == caller and now < hang.avoided_until}
