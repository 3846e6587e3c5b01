"""Probes peers for the layers that they serve, and builds a pipeline from their responses."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from dsd_client.swarm.failover.timers import PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.contact import Contact, PeerName
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.exclusions import Exclusions
from dsd_client.swarm.peers.known_stages import KnownStages
from dsd_client.swarm.peers.pipeline_choice import (
    LATENCY_NOISE_SECONDS,
    Answers,
    RouteConstraints,
    cache_aware_pipeline,
    exclusion_errors,
    failures_of,
    links_of,
    no_pipeline_error,
    one_per_peer,
    select_pipeline,
)
from dsd_client.swarm.peers.stage import Decoding, Stage, names_of
from dsd_core.errors import DsdError, NoPeers, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.channels import wait_for_disconnect
from dsd_core.network.links.paths import advertised_paths
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.planning.routes.nearby import MAX_LANDMARKS, NEAR_SECONDS
from dsd_core.planning.routes.routing import contains, traversal_seconds
from dsd_core.planning.routes.token_times import TokenTimes
from dsd_core.planning.routes.ways import may_be_moving
from dsd_core.system.tasks import cancel_all
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected pipeline, and all stages that it was selected from."""

    pipeline: tuple[Stage, ...]
    candidates: tuple[Stage, ...]
    decoding: Decoding
    """The way of decoding for which `pipeline` is the fastest."""


class PipelineFinder:
    """Finds pipelines among the peers of a directory, leaving out the `excluded` ones."""

    def __init__(self, directory: PeerDirectory, dialler: Dialler, excluded: Exclusions, stages: KnownStages) -> None:
        self._stages = stages
        self._directory = directory
        self._dialler = dialler
        self._excluded = excluded
        self.token_times = TokenTimes[PeerId]()
        self._left_out: set[str] = set()
        """The reasons already logged for excluding peers, so that each is logged once."""

    async def find(self, model: ModelShape, wishes: RouteConstraints, *, awaits_stage: bool = False) -> Selection:
        """Probe the candidates and select the pipeline with the lowest predicted latency. Raises DsdError if there is none.

        `awaits_stage` tells the candidates that the request waits for one of them to wake, so that the others stay loaded.
        """
        clock = asyncio.get_running_loop().time
        began, probes = clock(), self._probe_all(self._directory.candidates, model, awaits_stage)

        async def wait(seconds: float | None, until: Callable[[], bool] = lambda: False) -> Answers:
            """Wait until all probes have returned, or `until()` is true. Only a wait that expires shows silence."""
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds) as limit:
                    while (running := [task for task in probes.values() if not task.done()]) and not until():
                        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            answers, pending = _answers(probes), [contact for contact, task in probes.items() if not task.done()]
            self._stages.note_probes(answers, pending, began, pending_are_silent=limit.expired())
            return answers

        def has_untried() -> bool:
            with suppress(DsdError):
                names = names_of(self._route(_answers(probes), wishes).pipeline)
                return not any(contains(names, route) for route in wishes.tried)
            return False

        # A peer in the lane being replaced may be frozen. If the others form a pipeline, it gets only its usual time to answer.
        doubted = wishes.failed.union(wishes.serving, *(route for route, _ in wishes.strikes))
        in_doubt = {contact: task for contact, task in probes.items() if contact.name in doubted}
        try:
            if in_doubt:
                await asyncio.wait(in_doubt.values(), timeout=self._usual_probe_seconds(in_doubt))
            await wait(PROBE_WAIT_SECONDS, until=lambda: all(probes[each].done() for each in probes.keys() - in_doubt))
            await wait(PROBE_WAIT_SECONDS, until=has_untried)  # Waiting requests learn who is silent before a probe fails.
            try:
                return self._route(await wait(None, until=has_untried), wishes)
            except DsdError as failure:
                late = [contact for contact in self._directory.late_candidates if contact not in probes]
                # A probe fails without a new connection attempt while its channel backs off, although the peer may be back.
                unreached = [contact for contact, answer in _answers(probes).items() if isinstance(answer, NoPeers)]
                await self._dialler.skip_backoff()
                probes |= self._probe_all([*late, *unreached], model, awaits_stage)
                with suppress(DsdError):
                    return self._route(await wait(PROBE_WAIT_SECONDS), wishes)
                answers = _answers(probes, otherwise=failure)
                raise no_pipeline_error(failure, answers, self._stated_spans(probes), model.num_layers) from None
        finally:
            await cancel_all(probes.values())

    def _usual_probe_seconds(self, contacts: Iterable[Contact]) -> float:
        """Return the time within which these peers answer if they are healthy. One that was missed is asked twice."""
        round_trips = self._dialler.round_trips
        longest = max(round_trips.get(contact, 0.0) for contact in contacts)
        return min(2 * longest + LATENCY_NOISE_SECONDS, PROBE_WAIT_SECONDS)

    def _route(self, answers: Answers, wishes: RouteConstraints) -> Selection:
        """Select a pipeline from the peers that have responded so far, and log why others are excluded."""
        answers = one_per_peer(answers)
        described = [answer for answer in answers.values() if isinstance(answer, Stage)]
        stages = [stage for stage in described if stage.peer not in self._excluded]
        failures = failures_of(answers)
        failures += [error for stage in described if (error := self._excluded.error_for(stage.peer, stage.address))]
        failures += exclusion_errors(stages, wishes)
        try:
            route = select_pipeline(stages, failures, wishes)
        except DsdError as no_route:
            raise self._blocking_dispute(described, wishes) or no_route from None
        for failure in failures:
            if (reason := str(failure)) not in self._left_out:
                is_usual = isinstance(failure, Refused) and (failure.serves_another_model or failure.is_drafter)
                log.log(logging.DEBUG if is_usual else logging.INFO, "left out: %s", reason)
                self._left_out.add(reason)
        return Selection(route, tuple(stages), wishes.decoding)

    def _blocking_dispute(self, described: Sequence[Stage], wishes: RouteConstraints) -> DsdError | None:
        """Return the error of a dispute without which there would be a pipeline, whichever other peers have failed."""
        if self._excluded.disputes.open:
            with suppress(DsdError):
                route = select_pipeline([each for each in described if not self._excluded.is_barred(each.peer)], wishes=wishes)
                return next((dispute.error() for each in route if (dispute := self._excluded.dispute_of(each.peer))), None)
        return None

    def _stated_spans(self, contacts: Iterable[Contact]) -> dict[Contact, range]:
        """Return the layer span that each contact advertises, whether it is loaded yet or not, unless it may be moving."""
        records, holders = self._directory.records, self._dialler.holders
        peers = [(contact, contact.peer or holders.get(contact.address)) for contact in contacts]
        known = {contact: records[peer] for contact, peer in peers if peer and peer in records}
        return {contact: record.holding.span for contact, record in known.items() if not may_be_moving(record)}

    def cache_aware_pipeline(
        self,
        soonest: tuple[Stage, ...],
        known: Mapping[tuple[PeerName, ...], int],
        wishes: RouteConstraints,
        delay: Callable[[Sequence[Stage]], float],
    ) -> tuple[Stage, ...]:
        """Return the pipeline expected to finish the request first: `soonest`, or one with a cached prefix.

        `known` maps pipelines to their number of cached prompt tokens, and `delay` gives the seconds per round that load adds.
        """
        usable = (stage for stage in self._stages.present() if not stage.channel.is_closed)
        allowed = {stage.name: stage for stage in usable if wishes.allow(stage)}

        def seconds(stages: Sequence[Stage]) -> float:
            return self.traversal_seconds(stages, wishes.decoding) + delay(stages)

        return cache_aware_pipeline(soonest, known, allowed, seconds)

    def traversal_seconds(self, stages: Sequence[Stage], decoding: Decoding) -> float:
        """Predict a frame's latency through a pipeline from the latest measurements, in seconds."""
        own, now = self._dialler.round_trips, asyncio.get_running_loop().time()
        fresh = [
            replace(
                stage,
                round_trip=own.get(stage.contact, stage.round_trip),
                record=self._directory.serving.get(stage.peer),
                timed_token_seconds=self.token_times.token_seconds(stage.peer, now),
            )
            for stage in stages
        ]
        return traversal_seconds(fresh, {stage: stage.offer_for(decoding) for stage in fresh}, links_of(fresh))

    async def remeasure(self, stages: Sequence[Stage], times: int) -> list[Stage]:
        """Probe each stage `times` more times and return the updated stages. An unresponsive one keeps its last values."""
        return await asyncio.gather(*(self._probe_again(stage, times) for stage in stages))

    async def _probe_again(self, stage: Stage, times: int) -> Stage:
        with suppress(DsdError):
            for _ in range(times):
                stage = await self._asked(stage.contact, stage.peer, stage.channel, stage.model)
        return stage

    # -- probing -------------------------------------------------------------------------------------------------------

    async def find_landmarks(self, model: ModelShape) -> None:
        """Probe the candidates until a few near ones have answered, for at most PROBE_WAIT_SECONDS.

        The dialler keeps the round trips. The handshakes with the other candidates go on, and the next selection uses them.
        """
        probes = self._probe_all(self._directory.candidates, model, awaits_stage=False)

        def count_near() -> int:
            return sum(isinstance(answer, Stage) and answer.round_trip <= NEAR_SECONDS for answer in _answers(probes).values())

        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_WAIT_SECONDS):
                    while count_near() < MAX_LANDMARKS and (running := [task for task in probes.values() if not task.done()]):
                        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(probes.values())

    async def answers(self, contacts: Iterable[Contact], model: ModelShape) -> dict[Contact, Stage | DsdError]:
        """Probe all contacts concurrently, and return each peer's stage description or error, relay-only peers included."""
        contacts = self._dialler.known(contacts)
        results = await asyncio.gather(*(self._probe_result(contact, model) for contact in contacts))
        answers = dict(zip(contacts, results, strict=True))
        relays = {contact: answer for contact, answer in answers.items() if isinstance(answer, Refused) and answer.is_relay}
        return one_per_peer(answers) | relays

    async def _probe_result(self, contact: Contact, model: ModelShape) -> Stage | DsdError:
        try:
            return await self._describe(contact, model)
        except DsdError as error:
            return error

    def _probe_all(
        self, contacts: Iterable[Contact], model: ModelShape, awaits_stage: bool
    ) -> "dict[Contact, asyncio.Task[Stage]]":
        known = self._dialler.known(contacts)
        return {contact: asyncio.create_task(self._describe(contact, model, awaits_stage)) for contact in known}

    async def _describe(self, contact: Contact, model: ModelShape, awaits_stage: bool = False) -> Stage:
        peer, channel = await self._dialler.dial(contact)
        met = Contact(contact.address, peer)
        try:
            if met in self._dialler.round_trips or channel.is_relayed:
                with suppress(NoPeers), self._dialler.asking(met, channel):  # Only the connection or the relay may have failed.
                    return await self._asked(met, peer, channel, model, awaits_stage)
                with channel as used:
                    await wait_for_disconnect(used)
                _, channel = await self._dialler.dial(met)
            with self._dialler.asking(met, channel):
                return await self._asked(met, peer, channel, model, awaits_stage)
        except DsdError:
            self._dialler.forget_round_trips(met)
            raise

    async def _asked(
        self, contact: Contact, peer: PeerId, channel: SharedChannel, model: ModelShape, awaits_stage: bool = False
    ) -> Stage:
        probe = partial(Stage.at, contact.address, peer, channel, model, self._directory.serving.get(peer), awaits_stage)
        stage = await probe()
        if self._stages.is_missed(stage.name) and not stage.description.draining:
            stage = await probe()  # The first round trip may have included the rest of its absence.
        # The address at which this client reached the stage may be useless to the stage before it, as 127.0.0.1 is.
        if (record := self._dialler.record_of(peer)) and advertised_paths(record) != (contact.address,):
            stage = replace(stage, other_addresses=record.addresses, relays=record.relays)
        round_trip = self._dialler.measured(contact, stage.round_trip)
        timed = self.token_times.token_seconds(peer, asyncio.get_running_loop().time())
        return replace(stage, round_trip=round_trip, is_drawn=self._directory.is_drawn(peer), timed_token_seconds=timed)


def _answers(probes: "Mapping[Contact, asyncio.Task[Stage]]", otherwise: DsdError | None = None) -> Answers:
    """Collect the results of finished probes. Pending probes get the error `otherwise`, or are omitted without one."""
    answers: dict[Contact, Stage | BaseException] = {}
    for contact, task in probes.items():
        if task.done():
            answers[contact] = task.exception() or task.result()
        elif otherwise is not None:
            answers[contact] = otherwise
    return answers
