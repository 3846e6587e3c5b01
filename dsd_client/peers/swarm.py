"""The client's entry point to a swarm: peer discovery, connections and pipeline selection."""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace

import grpc.aio

from dsd_client.peers.contact import Contact, PeerName
from dsd_client.peers.context_length import ContextLimits
from dsd_client.peers.dialler import Dialler
from dsd_client.peers.directory import Directory
from dsd_client.peers.drafter_peer import DrafterPeer
from dsd_client.peers.exclusions import Exclusions
from dsd_client.peers.informants import PeerDiscovery
from dsd_client.peers.load import SwarmLoad
from dsd_client.peers.missing_machines import describe_outage
from dsd_client.peers.other_models import refusals_of_other_models
from dsd_client.peers.peer_list import FOR_MODELS, FOR_ROUTING, FOR_STATUS, WHOLE, PeerList
from dsd_client.peers.pipeline_choice import ANY, RouteConstraints, select_pipeline
from dsd_client.peers.pipeline_finder import PipelineFinder, Selection
from dsd_client.peers.revocation_watch import RevocationWatch
from dsd_client.peers.stage import Stage
from dsd_client.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, NoPeers, NotCovered, Refused, StorageFull, TimedOut, UsageError
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId, handle_of
from dsd_core.membership.orders import Order
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model.shape import ModelShape
from dsd_core.network.access.founder import latest_order
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.joining.seed_records import seed_records, stale_token_message
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_core.pipelines.needs import SwarmModel, held_models
from dsd_core.pipelines.partition.sample import sample_pipelines
from dsd_core.sharing.peer_weights import PeerWeights

log = logging.getLogger(__name__)

PEER_CACHE_SECONDS = 2.0
"""The time for which a peer list and a selected pipeline stay cached unless something fails, in seconds."""
WHOLE_LIST_SECONDS = 10.0
"""The least time between two fetches of a large swarm's whole list, for requests that its sample cannot serve."""
PAUSE_SECONDS = 0.3
"""The polling interval while waiting for peers to load or join, in seconds."""
DISCOVERY_WAIT_SECONDS = 3.0
"""The time to wait for uncovered layers before a client's first pipeline, in seconds.

Nodes that were started together may not have discovered each other yet. A longer wait would delay the error when a node really
is missing.
"""
RELAY_WAIT_SECONDS = 20.0
"""The time to wait for a needed peer whose relays have all failed, in seconds. It must notice, and register with another."""
WAKE_WAIT_SECONDS = 600.0
"""How long a request waits for a node that reloads after --idle-unload: tens of gigabytes from a slow disk."""
MAX_USED = FOR_ROUTING // 2
"""How many of its recent stages a client keeps in its sample of a large swarm."""
EXPLAIN_SECONDS = 1.0
"""The time that an error waits for a new peer list, which may name the machine that has left."""
CHOOSING_SECONDS = 35.0
"""The time that a client without a model name waits for reachable peers to advertise a model, in seconds.

A restarted node looks for its former peers for up to 30 s (SEED_ROUNDS) before it chooses one.
"""


class Swarm:
    """The seed peers, the peers discovered through them, and a channel to each. It must be closed after use."""

    def __init__(
        self,
        seeds: Seeds,
        transport: Transport,
        last: LastSwarm | None = None,
        banned: BannedPeers | None = None,
        trusted: frozenset[str] | None = None,
    ) -> None:
        """Start from `seeds`, and save discovered peers in `last`. Only `trusted` peers that are not `banned` see requests."""
        self._seeds = seeds
        self._last = last or LastSwarm(None)
        self._banned = banned or BannedPeers(None)
        self._gossips = isinstance(transport, Secure)
        self._channels = SharedChannels(transport)
        self._dialler = Dialler(transport, self._channels, seeds.code)
        self._directory = Directory(seeds.peers)
        self._excluded = Exclusions(self._banned, transport.access, self._dialler.record_of, trusted)
        self._revocations = RevocationWatch(self._directory, self._dialler, transport.access)
        self._finder = PipelineFinder(self._directory, self._dialler, self._excluded)
        self._informants = PeerDiscovery(self._directory, self._dialler, seeds)
        self.weights = PeerWeights(transport, seeds, self._weight_sources, banned=self._banned)
        self._key = str(transport.peer_id)
        self._looked_at = self._widened_at = -math.inf
        self._listed, self._listed_limit = PeerList(), WHOLE
        """The last list of a model's peers, and the size that was asked for."""
        self._used: dict[PeerId, None] = {}
        """The stages of this client's pipelines, the latest last. They may have cached its prefixes."""
        self._chosen: dict[tuple[ModelShape, RouteConstraints], tuple[float, Selection]] = {}
        """The cached (time, selection) for each model and set of requirements."""
        self._limits = ContextLimits()
        self.load = SwarmLoad()
        self._has_found = False
        """Whether this client has ever found a pipeline."""
        self._is_closed = False
        self._order: Order | None = None
        """The founder's latest order that any peer list has shown. A peer that lags behind may pass on an older one."""

    @property
    def has_answered(self) -> bool:
        """Whether any peer is known to answer. Without TLS nothing is known before a probe, and this is assumed."""
        return bool(self._dialler.answered) or (not self._gossips and bool(self._directory.candidates))

    @property
    def departed(self) -> tuple[Departure, ...]:
        """The nodes that had recently left or stopped answering according to the last peer list, the latest first."""
        return self._informants.departed

    async def close(self) -> None:
        self._is_closed = True
        self._chosen.clear()
        await self._revocations.close()
        await self.weights.fetcher.close()
        await self._channels.close()

    async def pause(self) -> None:
        """Close all connections, and open none until `resume` is called."""
        self._chosen.clear()
        await self._revocations.close()
        await self.weights.fetcher.pause()
        await self._channels.pause()

    def resume(self) -> None:
        self.weights.fetcher.resume()
        self._channels.resume()

    # -- pipeline selection --------------------------------------------------------------------------------------------

    async def pipeline(
        self, model: ModelShape, wishes: RouteConstraints = ANY, *, patience: float = 0.0, reserved_tokens: int = 0
    ) -> tuple[Stage, ...]:
        """Return the stages, in order, that are fastest under the present load for a request of `reserved_tokens`.

        An unresponsive peer is awaited only if no pipeline exists without it. Peers that are loading the missing layers are
        awaited for `patience` seconds. Before the first pipeline, uncovered layers are also awaited briefly. Unless `wishes`
        are specific to a session, a recently selected pipeline may be reused.

        Raises NoPeers, Refused, NotCovered, OutOfCapacity or TimedOut.
        """
        found = await self._select(model, wishes, patience)
        usable = [stage for stage in found.candidates if stage.peer not in self._excluded and not stage.channel.is_closed]
        pipeline = self.load.choose(found.pipeline, usable, wishes, reserved_tokens)
        peers = [stage.peer for stage in pipeline]
        self._used = dict.fromkeys([*(peer for peer in self._used if peer not in peers), *peers][-MAX_USED:])
        return pipeline

    async def context_length(self, model: ModelShape, wishes: RouteConstraints = ANY, *, patience: float = 0.0) -> int:
        """Return the most tokens that one session can hold on any pipeline. It waits and raises like `pipeline`.

        The two share their probes, so calling both takes no more round trips than calling one.
        """
        candidates = (await self._select(model, wishes, patience)).candidates
        usable = [stage for stage in candidates if stage.peer not in self._excluded]
        return self._limits.context_length(usable, wishes, model.max_positions, asyncio.get_running_loop().time())

    async def has_pipeline(self, model: ModelShape, wishes: RouteConstraints) -> bool:
        """Return whether the usable stages form a pipeline that meets `wishes` now. It shares the probes of `pipeline`."""
        try:
            candidates = (await self._select(model, ANY, 0.0)).candidates
            return bool(select_pipeline([stage for stage in candidates if stage.peer not in self._excluded], wishes=wishes))
        except DsdError:
            return False

    def note_refusal(self, stages: Sequence[Stage], tokens: int, error: DsdError) -> None:
        """Record that a pipeline failed to open a session of `tokens` tokens, which may reveal its context length."""
        self._limits.note_refusal(stages, tokens, error, asyncio.get_running_loop().time())

    async def _select(self, model: ModelShape, wishes: RouteConstraints, patience: float) -> Selection:
        clock = asyncio.get_running_loop().time
        began, logged = clock(), set[type[DsdError]]()
        while True:
            tried_at = clock()
            try:
                found = await self._chain(model, wishes)
            except (Refused, NoPeers, NotCovered) as gap:
                if patience and isinstance(gap, Refused) and gap.is_waking:
                    patience = max(patience, WAKE_WAIT_SECONDS)
                lacks_relay = self._dialler.relay_failed_at >= tried_at
                seconds = min(patience, max(self._seconds_worth_waiting(gap), RELAY_WAIT_SECONDS if lacks_relay else 0.0))
                if clock() + PAUSE_SECONDS > began + seconds:
                    await self.explain(gap, model)
                    raise
                if type(gap) not in logged:
                    whom = "it" if isinstance(gap, Refused) else "one that may be coming"
                    log.info("%s; waiting for %s, %.0f s at most", gap.cause, whom, seconds)
                    logged.add(type(gap))
                if isinstance(gap, NotCovered) or lacks_relay:
                    self._looked_at = -math.inf  # The cached list lacks peers that have joined since.
            except TimedOut as silence:
                await self.explain(silence, model)
                raise
            else:
                self._has_found = True
                return found
            await asyncio.sleep(PAUSE_SECONDS)

    async def explain(self, error: DsdError, model: ModelShape) -> None:
        """Reword the error of a swarm without a pipeline, if a machine has left with layers that no other has."""
        if self._is_closed or (isinstance(error, Refused) and error.is_loading):
            return
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(EXPLAIN_SECONDS):  # A silent machine may have been noticed while it was probed.
                await self._refresh_peers(model)
        if outage := describe_outage(model, self._listed.alive, self._listed.departed):
            error.args = (outage,)
        elif isinstance(error, NotCovered) and self._seeds.code and error.code != Code.UNTRUSTED:
            error.args = (f"{error.cause}; run `dsd up` on the machine that had them, or add a machine",)

    def _seconds_worth_waiting(self, gap: DsdError) -> float:
        if isinstance(gap, Refused):
            return math.inf if gap.is_loading else 0.0
        return DISCOVERY_WAIT_SECONDS if isinstance(gap, NotCovered) and self._gossips and not self._has_found else 0.0

    async def _chain(self, model: ModelShape, wishes: RouteConstraints) -> Selection:
        # The fastest pipeline under fewer requirements is also the fastest under these, if it meets them.
        any_size = replace(wishes, tokens=ANY.tokens)
        for fewer in (any_size, ANY) if any_size.are_cacheable else ():
            if (cached := self._cached(model, fewer)) and all(map(wishes.allow, cached.pipeline)):
                return cached
        chosen = await self._choose(model, wishes)
        if wishes.are_cacheable:
            self._chosen[model, wishes] = asyncio.get_running_loop().time(), chosen
        return chosen

    def _cached(self, model: ModelShape, wishes: RouteConstraints) -> Selection | None:
        chosen_at, chosen = self._chosen.get((model, wishes), (-math.inf, None))
        if chosen is None or asyncio.get_running_loop().time() - chosen_at >= PEER_CACHE_SECONDS:
            return None
        return None if any(stage.peer in self._excluded or stage.channel.is_closed for stage in chosen.pipeline) else chosen

    def invalidate_pipelines(self) -> None:
        """Discard the cached pipelines after a failure, so that the next selection probes the stages again."""
        self._chosen.clear()

    async def _choose(self, model: ModelShape, wishes: RouteConstraints) -> Selection:
        self._require_peers()
        refreshed = await self._refresh_peers(model)
        try:
            return await self._finder.find(model, wishes)
        except DsdError:
            if not await self._widen(model):
                raise
            return await self._finder.find(model, wishes)
        finally:
            if refreshed:
                await self._save_seeds()

    def cache_aware_pipeline(
        self, soonest: tuple[Stage, ...], known: Mapping[tuple[PeerName, ...], int], wishes: RouteConstraints, tokens: int = 0
    ) -> tuple[Stage, ...]:
        """Return the pipeline expected to finish the request first: `soonest`, or one with a cached prefix.

        `known` maps pipelines to their number of cached prompt tokens.
        """
        return self._finder.cache_aware_pipeline(soonest, known, wishes, lambda stages: self.load.delay_seconds(stages, tokens))

    def traversal_seconds(self, stages: Sequence[Stage]) -> float:
        """Predict a frame's latency through a pipeline from the latest measurements, in seconds."""
        return self._finder.traversal_seconds(stages)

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
        self._require_peers()
        refreshed, others = await asyncio.gather(self._refresh_peers(model, FOR_STATUS), self._other_models(model))
        answers = await self._finder.answers(self._directory.all_contacts, model)
        if refreshed:
            await self._save_seeds()
        probed = {contact.peer or self._dialler.holders.get(contact.address) for contact in answers}
        return self._directory.records, answers | {one: error for one, error in others.items() if one.peer not in probed}

    async def _other_models(self, model: ModelShape) -> dict[Contact, Refused]:
        found = await self._informants.stages("", FOR_STATUS) if self._gossips else None
        return refusals_of_other_models(found.alive if found else (), model)

    async def listing_of(self, model: ModelShape) -> SwarmListing:
        """Return the latest list of a model's nodes. It is refreshed unless it is recent."""
        await self._refresh_peers(model)
        return SwarmListing(self._listed.alive, self._order, self._listed.departed)

    def peer_at(self, address: Address) -> PeerId | None:
        """Return the peer that has answered at an address, or else the one that advertises it."""
        advertising = (peer for peer, record in self._directory.records.items() if address in record.addresses)
        return self._dialler.holders.get(address) or next(advertising, None)

    @property
    def known_records(self) -> list[PeerRecord]:
        """The last listed record of every peer, including relays and the nodes of other models."""
        return list(self._dialler.records)

    def record_of(self, peer: PeerId | None) -> PeerRecord | None:
        """Return the last listed record of a peer, whichever model it holds."""
        return self._dialler.record_of(peer)

    def ban_error(self, stage: Stage | DrafterPeer) -> DsdError | None:
        """Return the error that excludes a banned, revoked or untrusted stage or drafter, or None if it may be used."""
        return self._excluded.error_for(stage.peer, stage.address) if stage.peer else None

    def exclusion_of(self, stages: Sequence[Stage]) -> DsdError | None:
        """Return why a pipeline in use is now excluded, if it is. This also asks for the revocations, for the next call."""
        self._revocations.refresh()
        return next(filter(None, map(self.ban_error, stages)), None)

    def reader_at(self, peer: PeerId, address: Address) -> dict[str, str | None]:
        """Describe a node that has seen a request, for `Stats.seen_by`."""
        record = self.record_of(peer)
        name = record.machine.name or None if record else None
        return {"peer_id": peer, "address": str(address), "name": name, "invitation": self._excluded.person_of(peer)}

    def is_suspected(self, peer: PeerId | Address | None) -> bool:
        """Test whether other peers report a peer, or any peer at an address, as unresponsive.

        Callers should trust a direct response over this report.
        """
        return self._directory.is_suspected(peer)

    async def served_models(self, *, wait: bool = True) -> list[SwarmModel]:
        """List the models that the swarm serves, or none if no peer responds or advertises one.

        With `wait`, newly started nodes get time to choose their model.
        """
        clock = asyncio.get_running_loop().time
        until, is_logged = clock() + CHOOSING_SECONDS, False
        while self._gossips:
            if found := await self._list_models():
                return self._listing(found).served
            await self._revocations.explain_silence()
            if not wait or not self._dialler.answered or clock() + PAUSE_SECONDS > until:
                break
            if not is_logged:
                if not self._seeds.code and isinstance(error := await self._error_of_all(), Refused):
                    raise error
                log.info("the swarm does not say yet which model it serves; waiting for that, %.0f s at most", CHOOSING_SECONDS)
                is_logged = True
            await asyncio.sleep(PAUSE_SECONDS)
        return []

    async def _list_models(self) -> PeerList | None:
        """List enough nodes to tell which models the swarm serves, and which of them is the most widespread."""
        found = await self._informants.stages("", FOR_MODELS)
        if found and found.omitted and len(held_models(found.alive)) > 1:
            return await self._informants.stages("", FOR_STATUS)
        return found

    async def list_nodes(self) -> tuple[PeerRecord, ...]:
        """Return the records of the live target nodes of all models.

        If no known peer answers, raises Refused if all of them refuse this client, and otherwise NoPeers.
        """
        return (await self._list_all(WHOLE)).alive

    async def _weight_sources(self) -> tuple[PeerRecord, ...]:
        """List some nodes like `list_nodes`, and among them the founder, which vouches for the weights."""
        known, listing = self._order, self._listing(found := await self._list_all(FOR_MODELS))
        return (await self._list_all(FOR_MODELS)).alive if found.omitted and listing.order != known else found.alive

    async def _list_all(self, limit: int) -> PeerList:
        self._revocations.refresh()
        if found := await self._informants.stages("", limit, self._wanted()):
            return found
        await self._revocations.explain_silence()
        self._require_peers()
        if error := await self._error_of_all():
            raise error
        return PeerList()

    async def _error_of_all(self) -> DsdError | None:
        """Return why no known peer lists the swarm, or None if one does. It is Refused only if waiting cannot help."""
        errors = await asyncio.gather(*map(self._error_at, self._dialler.known(self._directory.candidates)))
        if not errors or not all(errors):
            return None
        forged = (error for error in errors if error and error.code == Code.FORGED_INVITATION)
        return next(forged, None) or min(filter(None, errors), key=lambda error: isinstance(error, Refused))

    async def follow(self) -> SwarmListing:
        """List the nodes, or a sample of a large swarm, and ask them in later calls too, so that the list outlasts the seeds.

        This mixes the peers of all models, so it is for a `Swarm` that selects no pipelines.
        """
        found = await self._list_all(FOR_ROUTING)
        if found:
            self._directory.update_from(found, asyncio.get_running_loop().time())
        return self._listing(found)

    @asynccontextmanager
    async def calling(self, node: PeerRecord, seconds: float) -> AsyncIterator[grpc.aio.Channel]:
        """Yield a channel to a listed node. Raises DsdError, and TimedOut if connecting and the block take `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                _, channel = await self._dialler.dial(Contact.of(node))
                with self._dialler.asking(Contact.of(node), channel) as used:
                    yield used
        except TimeoutError:
            raise TimedOut(f"{node.addresses[0]} did not answer in time; it may be overloaded or frozen") from None

    def ordered(self, served: Sequence[SwarmModel]) -> SwarmModel | None:
        """Return the model that the founder has ordered, if it is in `served`, which comes from `served_models`."""
        return next((model for model in served if self._order and is_same_model(model, self._order.current)), None)

    async def successor(self, model: ModelShape) -> SwarmModel | None:
        """Return the model that has replaced `model` as a private swarm's default, or None, also if no peer answers."""
        if self._seeds.anchor is None:  # Nobody can switch a public swarm, so the round trip is saved.
            return None
        with suppress(DsdError):
            if found := await self._list_models():
                return self._listing(found).successor(model)
        return None

    def _listing(self, found: PeerList) -> SwarmListing:
        orders = filter(None, (self._order, latest_order(found.alive, self._seeds.anchor)))
        self._order = max(orders, key=lambda order: order.sequence, default=None)
        return SwarmListing(found.alive, self._order, found.departed)

    async def _error_at(self, contact: Contact) -> DsdError | None:
        try:
            _, channel = await self._dialler.dial(contact)
            with channel as used:
                await seed_records(used, contact.address, self._seeds.swarm or b"")
        except Refused as error:
            return Refused(stale_token_message(error), code=error.code)
        except DsdError as error:
            log.debug("%s", error)
            return NoPeers(f"no node of the swarm answers at {contact.address}; start it, or check the network")
        return None

    def recommended_drafter(self, model: ModelShape) -> str:
        """Return what the known peers of `model` recommend as its drafter, unchecked; it may be empty."""
        records = [record for record in self._directory.records.values() if record.peer not in self._excluded]
        return recommended_drafter(records, model)

    async def known_drafters(self) -> list[PeerRecord]:
        """List the records of the swarm's drafters, regardless of vocabulary."""
        return await self._informants.drafters()

    async def drafters(self, vocabulary_hash: str) -> AsyncGenerator[DrafterPeer, None]:
        """Yield the drafters with this vocabulary in the order in which they respond, except excluded ones."""
        async with aclosing(self._informants.drafting_in(vocabulary_hash)) as found:
            async for drafter in found:
                if drafter.peer and drafter.peer not in self._excluded:
                    yield drafter

    def _require_peers(self) -> None:
        if self._is_closed:
            raise UsageError("the client is closed; ask inside `async with Client(...) as client`")
        self._revocations.require_admitted()
        if not (self._directory.candidates or self._seeds.code):
            raise NoPeers("no peer was named; pass --join HOST:PORT of a running dsd-node, or try `dsd-client demo`")

    async def _refresh_peers(self, model: ModelShape, limit: int = FOR_ROUTING) -> bool:
        """Refresh the peer list unless it is recent and long enough, and return whether a new list arrived."""
        now = asyncio.get_running_loop().time()
        is_too_short = self._listed.omitted and limit > self._listed_limit
        if (now - self._looked_at < PEER_CACHE_SECONDS and not is_too_short) or not self._gossips:
            return False
        self._revocations.refresh()
        found = await self._informants.stages(model.manifest_hash, limit, self._wanted())
        if found is None:
            await self._revocations.explain_silence()
            self._directory.forget_expired(now)
            return False
        self._looked_at = now
        await self._adopt(found.of(lambda record: is_same_model(record.holding, model)), limit, self._key)
        return True

    async def _widen(self, model: ModelShape) -> bool:
        """Replace a sample that has no usable pipeline by another, drawn from the whole list. Return whether that happened."""
        now = asyncio.get_running_loop().time()
        if not self._listed.omitted or now - self._widened_at < WHOLE_LIST_SECONDS:
            return False
        self._widened_at = now
        if found := await self._informants.stages(model.manifest_hash):
            usable = found.of(lambda record: is_same_model(record.holding, model) and record.peer not in self._excluded)
            self._looked_at, others = now, len(found.alive) - len(usable.alive)
            await self._adopt(replace(usable, omitted=found.omitted + others), FOR_STATUS, secrets.token_hex(8))
        return bool(found)

    async def _adopt(self, found: PeerList, limit: int, key: str) -> None:
        """Make `found` the known list. It is sampled here if it is whole, as are the lists of earlier releases."""
        if len(found.alive) > limit:
            wanted = set(map(handle_of, self._wanted()))
            alive = tuple(await asyncio.to_thread(sample_pipelines, found.alive, limit, key, wanted))
            found = replace(found, alive=alive, omitted=found.omitted + len(found.alive) - len(alive))
        self._listed, self._listed_limit = found, limit
        kept = self._excluded.trusted_among(found.alive) or self._used
        self._directory.update_from(found, asyncio.get_running_loop().time(), kept)

    def _wanted(self) -> list[PeerId]:
        """Return the peers that every sample should have: the founder, the one that the user joined, and recent stages."""
        joined = (peer for _, peer in self._seeds.peers[:1] if peer)
        return [*([self._order.founder] if self._order else ()), *joined, *self._used]

    async def _save_seeds(self) -> None:
        """Save the serving peers as seeds for the next run."""
        known = [
            (contact.address, contact.peer) for contact in self._directory.seeds_to_save(self._dialler.answered) if contact.peer
        ]
        if not known and not any(peer for _, peer in self._seeds.peers):
            return  # The peers may still be loading, so only the seed address is known.
        try:
            await asyncio.to_thread(self._last.keep, self._seeds.token(known))
        except (StorageFull, UsageError) as error:
            log.warning("%s", error)
