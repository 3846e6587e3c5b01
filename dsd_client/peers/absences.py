"""The stages that no longer serve this client, since when, and which of them may return."""

import asyncio
import math
import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from dsd_client.peers.contact import Contact, PeerName
from dsd_client.peers.exclusions import Exclusions
from dsd_client.peers.peer_list import PeerList
from dsd_client.peers.pipeline_choice import Answers, RouteConstraints
from dsd_client.peers.roster import Roster
from dsd_client.peers.stage import Stage
from dsd_core.errors import Refused
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import PeerRecord, Role, State
from dsd_core.pipelines.absence import LoadDeadline, is_worth_waiting, patience_seconds
from dsd_core.pipelines.partition.flow import Connections
from dsd_core.reporting.missing_machines import describe_departure, describe_machine

BLIP_SECONDS = 5.0
"""How long a stage may be silent before it counts as absent. TCP takes that long to recover from a drop of a few seconds."""
MAX_STAGES = 1024
"""The most stages that are remembered. Those that answered longest ago are forgotten."""
MAX_REPAIR_SECONDS = 3600.0
"""The longest wait for a repair that keeps advancing. A third of a 70B takes 20 minutes at 100 Mbit/s."""


@dataclass(frozen=True, slots=True)
class Absence:
    """A stage that is missing, draining or loading. Times are the event loop's."""

    span: range
    since: float
    text: str
    """A clause that names the machine."""
    may_return: bool = True
    """False for a machine that is paused, outside its hours or excluded, or that serves something else."""
    is_waking: bool = False
    blip_ends_at: float = -math.inf
    record: PeerRecord | None = None
    """Its last record, if it left before this client could probe it."""


class _Load(NamedTuple):
    span: range
    deadline: LoadDeadline
    listed_at: float
    """When a waiting request last saw it. It is remembered while its machine is away, so a restart gains no time."""


class Absences:
    """Learns from every round of probes, and from the departures in the peer list."""

    def __init__(self, roster: Roster, excluded: Exclusions) -> None:
        self._roster = roster
        self._excluded = excluded
        self._seen: dict[PeerName, Stage] = {}
        """Each stage as it last described itself while serving, the latest last."""
        self._missed: dict[PeerName, Absence] = {}
        self._missed_at: dict[PeerName, float] = {}
        """When each stage last failed a probe. This outlasts its return."""
        self._known: dict[PeerName, Absence] = {}
        self._known_for: PeerList | None = None
        """The peer list that `_known` has merged with the probes, or None after newer probes."""
        self._loads: dict[tuple[PeerName, State], _Load] = {}
        """The nodes that take over missing layers. A download ahead of a move, and the load after it, are timed apart."""
        self._is_cut_off = False
        self._state: object = None
        self.changed = asyncio.Event()
        """Set when a stage next leaves, returns, moves or is given up."""

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    def note(self, answers: Answers, pending: Collection[Contact], began: float, *, pending_are_silent: bool) -> None:
        """Note the probes that were sent at the time `began`, of which some are `pending`."""
        serving = {each.name: each for each in answers.values() if isinstance(each, Stage) and not each.description.draining}
        for name, stage in serving.items():
            self._seen.pop(name, None)
            self._seen[name] = stage
            self._missed.pop(name, None)
        served = {(name, stage.span) for name, stage in serving.items()}
        self._loads = {key: load for key, load in self._loads.items() if (key[0], load.span) not in served}
        for name in list(self._seen)[:-MAX_STAGES]:
            self._forget(name)
        results = {key: answer for contact, answer in answers.items() for key in (contact.address, contact.name)}
        unanswered = {key for contact in pending for key in (contact.address, contact.name)}
        for name, stage in list(self._seen.items()):
            is_pending = name in unanswered or (name not in results and stage.address in unanswered)
            if name in serving or stage.described_at > began or (is_pending and not pending_are_silent):
                continue
            answer = results.get(name) or results.get(stage.address)
            if is_pending or answer is not None or name in self._roster.directory.records:
                self._miss(stage, answer, began, is_silent=is_pending)
            elif self._roster.listed.omitted:  # The sample of a large swarm has left it out.
                self._forget(name)
            else:
                self._miss(stage, None, None, is_silent=False)
        if serving and self._is_cut_off:  # The fault was this machine's link, and its connections recover one by one.
            self._missed = {name: replace(each, blip_ends_at=self._now() + BLIP_SECONDS) for name, each in self._missed.items()}
        if serving or pending_are_silent or not pending:
            self._is_cut_off = not serving
        self._known_for = None
        state = {name: stage.span for name, stage in self._seen.items() if name not in self._missed}, set(self.awaited())
        if state != self._state:
            self._state = state
            self.changed.set()
            self.changed = asyncio.Event()

    def _miss(self, stage: Stage, answer: Stage | BaseException | None, began: float | None, *, is_silent: bool) -> None:
        """Note that a stage does not serve. Without the time at which a probe `began`, it is not even listed any more."""
        machine = describe_machine(stage.record) if stage.record else f"the peer at {stage.address}"
        evidence = [self._time_of(each) for each in self._departures() if each.record.peer == stage.peer]
        evidence += [] if began is None else [began, self._roster.informants.unanswered_since]
        since = max(stage.described_at, min(evidence, default=stage.described_at))
        absence = Absence(stage.span, since, f"{machine} does not answer")
        absence = replace(absence, blip_ends_at=began + BLIP_SECONDS) if is_silent and began else absence
        listed = self._roster.directory.records.get(stage.peer)
        absence = replace(self._missed.get(stage.name, absence), is_waking=False)  # It may have gone down while it woke.
        if isinstance(answer, Stage):
            absence = replace(absence, text=f"{machine} is stopping")
        elif isinstance(answer, Refused) and answer.is_loading:
            absence = replace(absence, text=f"{machine} is loading", may_return=True, is_waking=answer.is_waking)
        elif answer is None and listed and listed.state is State.JOINING:
            absence = replace(absence, text=f"{machine} is loading", may_return=True)
        elif isinstance(answer, Refused):
            absence = replace(absence, text=f"{machine} does not serve", may_return=False)
        self._missed[stage.name], self._missed_at[stage.name] = absence, self._now()

    def _departures(self) -> list[Departure]:
        return [each for each in self._roster.listed.departed if each.record.role is Role.TARGET]

    def _time_of(self, departure: Departure) -> float:
        return self._now() - (time.time() - departure.at)

    def _forget(self, name: PeerName) -> None:
        for known in (self._seen, self._missed, self._missed_at):
            known.pop(name, None)

    def all(self) -> Mapping[PeerName, Absence]:
        """Return every known absence, also of the machines that have left before this client probed them."""
        if self._known_for is not self._roster.listed:
            self._known, self._known_for = self._merge(self._roster.listed), self._roster.listed
        excluded = {name: replace(each, may_return=False) for name, each in self._known.items() if self.is_excluded(name)}
        return self._known | excluded if excluded else self._known

    def _merge(self, listed: PeerList) -> dict[PeerName, Absence]:
        found = dict(self._missed)
        for record in listed.alive:  # A departure ends with a machine's first new record, but its absence only once it serves.
            earlier = self._known.get(record.peer)
            if earlier and record.peer not in self._seen and is_worth_waiting(self._now() - earlier.since):
                found[record.peer] = replace(earlier, text=f"{describe_machine(record)} is loading", may_return=True)
        for departure in self._departures():
            record, text = departure.record, describe_departure(departure)
            if record.peer in self._missed:
                found[record.peer] = replace(found[record.peer], text=text)
            elif record.peer not in self._seen:
                found[record.peer] = Absence(record.holding.span, self._time_of(departure), text, record=record)
        records = (*listed.alive, *listed.relays, *(departure.record for departure in listed.departed))
        paused = {record.peer for record in records if record.is_paused}
        return {name: replace(each, may_return=False) if name in paused else each for name, each in found.items()}

    def unprobed(self) -> list[PeerRecord]:
        """Return the records of the stages that have never served this client, because they have left or are loading."""
        loading = {each.peer: each for each in self._roster.listed.alive if each.state is State.JOINING and each.holding.span}
        records = loading | {each.record.peer: each.record for each in self.all().values() if each.record}
        return [record for peer, record in records.items() if peer not in self._seen and peer not in self._excluded]

    def awaited(self) -> dict[PeerName, Absence]:
        """Return the absences that are worth waiting for if nothing can replace them."""
        now = self._now()
        return {name: each for name, each in self.all().items() if each.may_return and is_worth_waiting(now - each.since)}

    def needed(self, num_layers: int, wishes: RouteConstraints) -> list[Absence]:
        """Return the awaited stages whose return would give a pipeline for `wishes`, or none if there is one without them."""
        if self.has_pipeline(num_layers, wishes):
            return []
        present = [stage.span for stage in self.present() if wishes.allow(stage)]
        suited = [each for name, each in self.awaited().items() if name not in self._seen or wishes.allow(self._seen[name])]
        pipelines = Connections(num_layers, [*present, *(each.span for each in suited)])
        return [each for each in suited if each.span in pipelines and each.span not in present]

    def has_pipeline(self, num_layers: int, wishes: RouteConstraints) -> bool:
        return Connections(num_layers, (stage.span for stage in self.present() if wishes.allow(stage))).has_pipeline

    def repair_seconds_left(self, num_layers: int) -> float:
        """Return how much longer to wait for nodes that download or load other layers, with which they will form a pipeline.

        It is 0 if there are none. Each node has its own deadline, since a download may outlast the longest absence.
        """
        absent, now, spans, loading = self.all(), self._now(), [], []
        self._loads = {key: load for key, load in self._loads.items() if is_worth_waiting(now - load.listed_at)}
        for record in self._roster.listed.alive:
            if record.state is State.DRAINING or record.peer in self._excluded:
                continue
            own, span, next_span = absent.get(record.peer), record.holding.span, record.placement.next_span
            is_loading = next_span or (absent and record.state is State.JOINING and (own is None or own.span != span))
            if is_loading and (seconds := self._load_deadline(record, now) - now) > 0:
                loading.append((next_span or span, seconds))
            elif own is None and record.state is State.SERVING:
                spans.append(span)
        pipelines = Connections(num_layers, [*spans, *(span for span, _ in loading)])
        return max((seconds for span, seconds in loading if span in pipelines), default=0.0)

    def _load_deadline(self, record: PeerRecord, now: float) -> float:
        key, span = (record.peer, record.state), record.placement.next_span or record.holding.span
        deadline = self._loads[key].deadline if key in self._loads else LoadDeadline(now + patience_seconds())
        deadline.note(record.machine.loaded_share, now, whole_seconds=MAX_REPAIR_SECONDS, stall_seconds=patience_seconds())
        self._loads[key] = _Load(span, deadline, now)
        return deadline.at

    def present(self) -> list[Stage]:
        """Return the usable stages that answered their latest probe."""
        return [stage for name, stage in self._seen.items() if name not in self._missed and not self.is_excluded(name)]

    def last_seen(self, names: Iterable[PeerName]) -> tuple[Stage, ...]:
        """Return these stages as they last described themselves, or none if one is unknown."""
        names = list(names)
        return tuple(self._seen[name] for name in names) if self._seen.keys() >= set(names) else ()

    def is_missed(self, name: PeerName) -> bool:
        return name in self._missed

    def probe_missed_at(self, name: PeerName) -> float:
        return self._missed_at.get(name, -math.inf)

    def missed_at(self, name: PeerName) -> float:
        """Return when a stage last failed a probe, or no peer at all answered."""
        return max(self.probe_missed_at(name), self._roster.informants.unanswered_at)

    def is_excluded(self, name: PeerName) -> bool:
        peer = self._seen[name].peer if name in self._seen else name
        return isinstance(peer, str) and peer in self._excluded
