"""The stages that have served this client, as they last described themselves. It tells `PeerHealth` of probes and lists."""

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from dsd_client.swarm.failover.health import MAX_REMEMBERED, Listed, Name, PeerHealth, Probed, Sighting, StageHealth, Status
from dsd_client.swarm.peers.contact import Contact, PeerName
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.exclusions import Exclusions
from dsd_client.swarm.peers.peer_list import PeerList
from dsd_client.swarm.peers.pipeline_choice import Answers, RouteConstraints, select_pipeline
from dsd_client.swarm.peers.roster import Roster
from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import DsdError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.reporting.missing_machines import describe_leaving, describe_machine


class KnownStages:
    def __init__(self, roster: Roster, dialler: Dialler, excluded: Exclusions) -> None:
        self._roster, self._dialler, self._excluded, roster.on_list = roster, dialler, excluded, self._note_list
        self.health = PeerHealth()
        self._seen: dict[Name, Stage] = {}
        """Each stage as it last described itself while serving, the latest last."""
        self._left: dict[Name, PeerRecord] = {}
        """The records with which machines have left. A restarted one has no span at first."""
        self._loading: set[Contact] = set()
        """The peers that were loading at their latest probe. The record of one that wakes says that it serves."""
        self.changed = asyncio.Event()
        """The event is set when a stage next leaves, returns, moves or is given up."""

    def note_probes(self, answers: Answers, pending: Collection[Contact], began: float, *, pending_are_silent: bool) -> None:
        """Note the probes that were sent at the time `began`, of which some are `pending`."""
        sightings, records, discovery = dict[Name, Sighting](), self._roster.directory.records, self._roster.discovery
        for stage in (each for each in answers.values() if isinstance(each, Stage) and not each.description.draining):
            self._seen.pop(stage.name, None)
            self._seen[stage.name] = stage
            sightings[stage.name] = Sighting(Status.SERVING, stage.span, self.describe(stage), stage.described_at)
        loading = {contact for contact, answer in answers.items() if isinstance(answer, Refused) and answer.is_loading}
        self._loading = loading | self._loading.intersection(pending)
        results = {key: answer for contact, answer in answers.items() for key in (contact.address, contact.name)}
        unanswered = {key for contact in pending for key in (contact.address, contact.name)}
        forgotten = list(self._seen)[:-MAX_REMEMBERED]
        for stage in list(self._seen.values())[-MAX_REMEMBERED:]:
            name, answer = stage.name, results.get(stage.name) or results.get(stage.address)
            is_pending = name in unanswered or (name not in results and stage.address in unanswered)
            if name in sightings or stage.described_at > began or (is_pending and not pending_are_silent):
                continue
            if not is_pending and answer is None and name not in records and self._roster.listed.omitted:
                forgotten.append(name)  # The sample of a large swarm has left it out.
            else:
                span = answer.span if isinstance(answer, Stage) and answer.name == name else stage.span
                status = Status.WITHDRAWN if self._has_switched(stage) else _status(answer, records.get(stage.peer))
                sightings[name] = Sighting(status, span, self.describe(stage), began, is_unanswered=is_pending)
        for gone in forgotten:
            del self._seen[gone]
        names = {*self.health.stages, *sightings, *(record.peer for record in self._roster.listed.alive)}
        cut_off, is_complete = (discovery.unanswered_since, discovery.unanswered_at), pending_are_silent or not pending
        probed = Probed(sightings, forgotten, set(filter(self.is_excluded, names)), cut_off, is_complete)
        if self.health.step(probed, asyncio.get_running_loop().time()):
            self.changed.set()
            self.changed = asyncio.Event()

    def _has_switched(self, stage: Stage) -> bool:
        """Return whether a stage's latest record serves another model. If it also has a new address, no probe says so.

        A client that reaches no peer cannot tell, since the swarm may have switched back.
        """
        record, listed_sequence = self._dialler.record_of(stage.peer), self.health.stages[stage.name].sequence
        if record is None or listed_sequence >= record.sequence or self._roster.discovery.is_unanswered:
            return False
        return record.role is Role.TARGET and record.state is State.SERVING and not is_same_model(record.holding, stage.model)

    def _note_list(self, listed: PeerList) -> None:
        now, departed = asyncio.get_running_loop().time(), dict[Name, Sighting]()
        for each in listed.departed:
            if (record := each.record).role is Role.TARGET:
                at, how = now - (time.time() - each.at), describe_leaving(each)
                departed[record.peer] = Sighting(Status.SILENT, record.holding.span, describe_machine(record), at, how=how)
                self._left[record.peer] = record
        records = *(each.record for each in listed.departed), *listed.suspected, *listed.alive, *listed.relays
        self.health.step(Listed(listed.alive, departed, records), now)
        self._left = {name: record for name, record in self._left.items() if name in self.health.stages}

    @property
    def listed(self) -> PeerList:
        """The latest peer list, without its departures if those may be over."""
        return replace(self._roster.listed, departed=()) if self.health.has_lost_list else self._roster.listed

    def present(self) -> list[Stage]:
        """Return the usable stages that answered their latest probe."""
        return [stage for name, stage in self._seen.items() if not (self.is_missed(name) or self.is_excluded(name))]

    def last_seen(self, names: Collection[PeerName]) -> tuple[Stage, ...]:
        """Return these stages as they last described themselves, or none if one is unknown or excluded."""
        stages = tuple(self._seen[name] for name in names if name in self._seen and not self.is_excluded(name))
        return stages if len(stages) == len(names) else ()

    def pipeline_once_awake(self, wishes: RouteConstraints) -> tuple[Stage, ...]:
        """Return the best pipeline of the present and the waking stages, or none if no stage is waking."""
        names = [name for name, each in self.health.absent(self._seen).items() if each.status is Status.WAKING]
        if waking := [self._seen[name] for name in names if not self.is_excluded(name)]:
            with suppress(DsdError):
                return select_pipeline([*self.present(), *waking], wishes=wishes)
        return ()

    def unprobed(self) -> list[PeerRecord]:
        """Return the records of the stages that are waking, and of those that joined or left without serving this client."""
        alive, loading = self._roster.listed.alive, {contact.peer for contact in self._loading}
        waking = [each for each in alive if each.state is State.SERVING and each.peer in loading]
        joining = [each for each in alive if each.state is State.JOINING and each.holding.span]
        unseen = [each for each in (*joining, *self._left.values()) if each.peer not in self._seen]
        return [each for each in (*waking, *unseen) if each.peer not in self._excluded]

    def awaited(self, names: Collection[Name]) -> list[StageHealth]:
        return [each for name, each in self.health.awaited(asyncio.get_running_loop().time()).items() if name in names]

    def unsuited(self, wishes: RouteConstraints) -> set[Name]:
        return {name for name, stage in self._seen.items() if not wishes.allow(stage)}

    def has_pipeline(self, num_layers: int, wishes: RouteConstraints) -> bool:
        return self.health.has_pipeline(num_layers, self.unsuited(wishes))

    def describe(self, stage: Stage) -> str:
        """Name a stage's machine, even if the present peer list lacks it."""
        record = stage.record or self._dialler.record_of(stage.peer)
        return describe_machine(record) if record else f"the peer at {stage.address}"

    def is_missed(self, name: Name) -> bool:
        return name in self._seen and self.health.stages[name].status is not Status.SERVING

    def is_excluded(self, name: Name) -> bool:
        peer = self._seen[name].peer if name in self._seen else name
        return isinstance(peer, str) and PeerId(peer) in self._excluded


def _status(answer: Stage | BaseException | None, record: PeerRecord | None) -> Status:
    match answer:
        case Stage():
            return Status.DRAINING
        case Refused():
            return Status.WAKING if answer.is_waking else Status.LOADING if answer.is_loading else Status.WITHDRAWN
    return Status.LOADING if answer is None and record and record.state is State.JOINING else Status.SILENT
