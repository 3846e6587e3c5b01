"""The client's entry point to a swarm: its connections, and the choice of pipelines among the listed peers."""

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from dsd_client.swarm.failover.timers import POLL_SECONDS, PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.contact import Contact, PeerName
from dsd_client.swarm.peers.context_length import UsualContext, context_length
from dsd_client.swarm.peers.diagnosis import advise_joining, name_outage, name_successor, name_vacancy
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.disputes import Dispute
from dsd_client.swarm.peers.drafter_peer import DrafterPeer
from dsd_client.swarm.peers.exclusions import Exclusions
from dsd_client.swarm.peers.known_stages import KnownStages
from dsd_client.swarm.peers.load import SwarmLoad
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints, select_pipeline
from dsd_client.swarm.peers.pipeline_finder import PipelineFinder, Selection
from dsd_client.swarm.peers.roster import Roster, is_recent
from dsd_client.swarm.peers.stage import Decoding, Stage
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, NoPeers, NotCovered, ProtocolError, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_engine.model.shape import ModelShape
from dsd_engine.weights.sharing.peer_weights import PeerWeights

MAX_SELECTIONS = 8
"""The selections that probe at once before further ones wait for a result. Stages refuse a peer that makes too many calls."""


class Swarm:
    """Selects pipelines among the peers of its `roster`, and has a channel to each. It must be closed after use."""

    def __init__(
        self,
        seeds: Seeds,
        transport: Transport,
        last: LastSwarm | None = None,
        banned: BannedPeers | None = None,
        trusted: frozenset[str] | None = None,
    ) -> None:
        """Start from `seeds`, and save discovered peers in `last`. Only `trusted` peers that are not `banned` see requests."""
        banned = banned or BannedPeers(None)
        self._seeds, self.is_private = seeds, seeds.anchor is not None
        self._channels = SharedChannels(transport)
        self.dialler = Dialler(transport, self._channels, seeds.code)
        self._excluded = Exclusions(banned, transport.access, self.dialler.record_of, trusted)
        self.disputes = self._excluded.disputes
        self.roster = Roster(seeds, transport, self.dialler, self._excluded, last or LastSwarm(None))
        self.stages = KnownStages(self.roster, self.dialler, self._excluded)
        self.usual_context = UsualContext(self.stages)
        self._finder = PipelineFinder(self.roster.directory, self.dialler, self._excluded, self.stages)
        self.token_times = self._finder.token_times
        self._waiting_requests, self._watching = 0, TaskSet()
        self.weights = PeerWeights(transport, seeds, self.roster.weight_sources, banned=banned)
        self._chosen: dict[tuple[ModelShape, RouteConstraints], tuple[float, Selection]] = {}
        """The cached (time, selection) for each model and set of requirements."""
        self._selections, self._selection_ended = 0, asyncio.Event()
        self.load = SwarmLoad()
        self._has_found = False
        """Whether this client has ever found a pipeline."""
        self._locating, self._is_located = asyncio.Lock(), False

    async def close(self) -> None:
        self.roster.is_closed = True
        self._chosen.clear()
        await cancel_all(list(self._watching))
        await self.roster.cancel_calls()
        await self.weights.fetcher.close()
        await self._channels.close()

    async def pause(self) -> None:
        """Close all connections, and open none until `resume` is called."""
        self._chosen.clear()
        await self.roster.cancel_calls()
        await self.weights.fetcher.pause()
        await self._channels.pause()

    def resume(self) -> None:
        self.weights.fetcher.resume()
        self._channels.resume()

    # -- pipeline selection --------------------------------------------------------------------------------------------

    async def pipeline(
        self, model: ModelShape, wishes: RouteConstraints = ANY, *, reserved_tokens: int = 0
    ) -> tuple[Stage, ...]:
        """Return the stages, in order, that are fastest under the present load for a request of `reserved_tokens`.

        An unresponsive peer is awaited only if no untried pipeline exists without it. Unless `wishes` are specific to a
        session, a recently selected pipeline may be reused. Raises NoPeers, Refused, NotCovered, OutOfCapacity or TimedOut.
        """
        found = await self._select(model, wishes)
        usable = [stage for stage in found.candidates if stage.peer not in self._excluded and not stage.channel.is_closed]
        fastest = found.pipeline
        if found.decoding != wishes.decoding and any(stage.description.decodes_ahead for stage in usable):
            with suppress(DsdError):  # It was selected for another request.
                fastest = select_pipeline(usable, wishes=wishes)
        pipeline = self.load.choose(fastest, usable, wishes, reserved_tokens)
        self._channels.keep_warm()
        self.roster.note_used([stage.peer for stage in pipeline])
        return pipeline

    async def context_length(self, model: ModelShape, wishes: RouteConstraints = ANY) -> int:
        """Return the most tokens that one session can hold on any pipeline. It raises like `pipeline`.

        The two share their probes, so calling both takes no more round trips than calling one.
        """
        candidates = (await self._select(model, wishes)).candidates
        # A stage may have answered another request's probe since these were selected.
        latest = {stage.name: stage for stage in (*self.stages.present(), *candidates)}
        usable = [stage for stage in latest.values() if stage.peer not in self._excluded]
        tokens = context_length(usable, wishes, model.max_positions)
        if wishes == ANY:
            self.usual_context.note(tokens, usable, asyncio.get_running_loop().time())
        return tokens

    async def advertised_context_length(self, model: ModelShape) -> int:
        """Return the context length, or the usual one while requests wait for a machine. It raises like `pipeline`."""
        present = await self.context_length(model)
        return max(present, self.usual_context.awaited_tokens)

    def reselect(self, stages: tuple[Stage, ...], wishes: RouteConstraints, reserved_tokens: int) -> tuple[Stage, ...]:
        """Return the best pipeline for changed `wishes` without probing again, or `stages` if there is none."""
        usable = [stage for stage in self.stages.present() if not stage.channel.is_closed]
        with suppress(DsdError):
            return self.load.choose(select_pipeline(usable, wishes=wishes), usable, wishes, reserved_tokens)
        return stages

    async def wait_for_change(self, model: ModelShape, seconds: float) -> None:
        """Wait up to `seconds` for a stage to leave, return or move. All waiting requests share one series of probes."""
        changed = self.stages.changed
        self._waiting_requests += 1
        if not self._watching and not self.roster.is_closed:
            self._watching.start(self._watch(model))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await changed.wait()
                self.invalidate_pipelines()
        finally:
            self._waiting_requests -= 1

    async def _watch(self, model: ModelShape) -> None:
        while self._waiting_requests:
            await self.dialler.skip_backoff()
            try:
                self._chosen[model, ANY] = asyncio.get_running_loop().time(), await self._choose(model, ANY)
            except DsdError:
                self.invalidate_pipelines()
            await asyncio.sleep(POLL_SECONDS)

    @property
    def is_new(self) -> bool:
        """Whether this client has never found a pipeline in a swarm that gossips."""
        return self.roster.gossips and not self._has_found

    async def _select(self, model: ModelShape, wishes: RouteConstraints) -> Selection:
        began = asyncio.get_running_loop().time()
        try:
            found = await self._chain(model, wishes)
        except (Refused, NoPeers, NotCovered, TimedOut, ProtocolError) as error:  # After a switch, a node belies its record.
            await self.explain(error, model)
            if (isinstance(error, NotCovered) and self.is_new) or self.dialler.relay_failed_at >= began:
                self.roster.looked_at = -math.inf  # The cached list lacks peers that join now.
            raise
        self._has_found = True
        return found

    async def explain(self, error: DsdError, model: ModelShape) -> None:
        """Reword the error of a swarm without a pipeline, if it has switched its model, or a needed machine has left."""
        if self.roster.is_closed or error.code == Code.DISPUTED:
            return
        is_loading = isinstance(error, Refused) and error.is_loading
        with suppress(TimeoutError):
            async with asyncio.timeout(PROBE_WAIT_SECONDS):
                if (self._has_found or is_loading) and (successor := await self.roster.successor(model)):
                    return name_successor(error, successor)
        if is_loading:
            return name_vacancy(error, model, self.roster.discovery.without_stages)
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(PROBE_WAIT_SECONDS):  # A silent machine may have been noticed while it was probed.
                await self.roster.refresh(model)
        if isinstance(error, Refused):  # It may be this client that is refused, whichever machine has left.
            await self.roster.revocations.explain_silence()
        self.roster.revocations.require_admitted()  # To a revoked client, all machines seem silent.
        name_vacancy(error, model, self.roster.discovery.without_stages)
        name_outage(error, model, self.stages.listed, self.roster.discovery.silence, has_code=self._seeds.code is not None)
        if self.roster.gossips:
            advise_joining(error, self._seeds, self.roster.listed)

    async def _chain(self, model: ModelShape, wishes: RouteConstraints) -> Selection:
        began = asyncio.get_running_loop().time()
        cached = self._cached(model, wishes)
        if cached is None and self._selections >= MAX_SELECTIONS:
            await self._selection_ended.wait()
            cached = self._cached(model, wishes, or_since=began)
        if cached is not None:
            return cached
        self._selections += 1
        try:
            chosen = await self._choose(model, wishes)
        finally:
            self._selections -= 1
            self._selection_ended.set()
            self._selection_ended = asyncio.Event()
        if wishes.are_cacheable:
            self._chosen[model, wishes] = asyncio.get_running_loop().time(), chosen
        return chosen

    def _cached(self, model: ModelShape, wishes: RouteConstraints, or_since: float = math.inf) -> Selection | None:
        """Return a selection that meets `wishes`, and is recent or was made since that time."""
        # The fastest pipeline under fewer requirements is also the fastest under these, if it meets them.
        any_size = replace(wishes, tokens=ANY.tokens)
        for fewer in (any_size, ANY) if any_size.are_cacheable else ():
            chosen_at, chosen = self._chosen.get((model, fewer), (-math.inf, None))
            if chosen is not None and (is_recent(chosen_at) or chosen_at >= or_since):
                is_usable = not any(stage.peer in self._excluded or stage.channel.is_closed for stage in chosen.pipeline)
                if is_usable and all(map(wishes.allow, chosen.pipeline)):
                    return chosen
        return None

    def invalidate_pipelines(self) -> None:
        """Discard the cached pipelines after a failure, so that the next selection probes the stages again."""
        self._chosen.clear()

    async def _choose(self, model: ModelShape, wishes: RouteConstraints) -> Selection:
        self.roster.require_peers()
        refreshed = await self.roster.refresh(model)
        if self.roster.seeks_nearby and not self._is_located:
            await self._locate(model)
        awaits_stage = self._waiting_requests > 0
        try:
            return await self._finder.find(model, wishes, awaits_stage=awaits_stage)
        except DsdError:
            if not await self.roster.widen(model):
                raise
            return await self._finder.find(model, wishes, awaits_stage=awaits_stage)
        finally:
            if refreshed:
                await self.roster.save_seeds()

    async def _locate(self, model: ModelShape) -> None:
        """Replace the first sample by one with nearby nodes. The probes of each selection give the landmarks for later ones."""
        async with self._locating:
            if not self._is_located:
                await self._finder.find_landmarks(model)
                self.roster.looked_at = -math.inf
                await self.roster.refresh(model)
                self._is_located = True

    def cache_aware_pipeline(
        self, soonest: tuple[Stage, ...], known: Mapping[tuple[PeerName, ...], int], wishes: RouteConstraints, tokens: int = 0
    ) -> tuple[Stage, ...]:
        """Return the pipeline expected to finish the request first: `soonest`, or one with a cached prefix.

        `known` maps pipelines to their number of cached prompt tokens.
        """
        return self._finder.cache_aware_pipeline(soonest, known, wishes, lambda stages: self.load.delay_seconds(stages, tokens))

    def traversal_seconds(self, stages: Sequence[Stage], decoding: Decoding) -> float:
        """Predict a frame's latency through a pipeline from the latest measurements, in seconds."""
        return self._finder.traversal_seconds(stages, decoding)

    async def remeasure(self, stages: Sequence[Stage], times: int) -> list[Stage]:
        """Probe each stage `times` more times and return the updated stages. An unresponsive one keeps its last values."""
        return await self._finder.remeasure(stages, times)

    # -- all peers -----------------------------------------------------------------------------------------------------

    async def probe_all(
        self, model: ModelShape
    ) -> tuple[Mapping[PeerId, PeerRecord], Mapping[Contact, Stage | DsdError]]:
        """Probe all peers of a model, and return their records and probe results. Raises NoPeers if none is known.

        The results include a refusal for each node that was probably meant to serve the model, but holds another.
        """
        self.roster.require_peers()
        refreshed, others = await asyncio.gather(self.roster.refresh(model, MAX_PROBED_PEERS), self.roster.other_models(model))
        answers = await self._finder.answers(self.roster.directory.all_contacts, model)
        if refreshed:
            await self.roster.save_seeds()
        probed = {contact.peer or self.dialler.holders.get(contact.address) for contact in answers}
        return self.roster.directory.records, answers | {one: error for one, error in others.items() if one.peer not in probed}

    async def stages_with_suspects(self, model: ModelShape, dispute: Dispute) -> list[Stage]:
        """Probe the peers, and return the stages that are usable or only suspects of `dispute`. Raises DsdError."""
        await self.roster.refresh(model)
        contacts = self.dialler.known(self.roster.directory.all_contacts)
        if all(contact.peer and contact.peer not in dispute.suspects for contact in contacts):
            return []  # The dispute of a suspect that has left stays open for good, and must cost nothing.
        answers = await self._finder.answers(contacts, model)
        stages = (answer for answer in answers.values() if isinstance(answer, Stage))
        allowed = (stage for stage in stages if not self._excluded.is_barred(stage.peer))
        return [stage for stage in allowed if self._excluded.dispute_of(stage.peer) in (None, dispute)]

    def ban_error(self, stage: Stage | DrafterPeer) -> DsdError | None:
        """Return the error that excludes a banned, revoked, untrusted or suspected stage or drafter, if any."""
        return self._excluded.error_for(stage.peer, stage.address) if stage.peer else None

    def exclusion_of(self, stages: Sequence[Stage]) -> DsdError | None:
        """Return why a pipeline in use is now excluded, if it is. This also asks for the revocations, for the next call."""
        self.roster.revocations.refresh()
        return next(filter(None, map(self.ban_error, stages)), None)

    def is_suspected(self, peer: PeerId | Address | None) -> bool:
        """Test whether other peers report a peer, or any peer at an address, as unresponsive.

        Callers should trust a direct response over this report.
        """
        return self.roster.directory.is_suspected(peer)
