"""The lifecycle of a node: listen, choose a model and layers, load and serve them, and drain."""

import asyncio
import gc
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial

import grpc.aio

from dsd_core import embedded
from dsd_core.address import Address
from dsd_core.backends.capabilities import gguf_architecture
from dsd_core.backends.find import pinnable
from dsd_core.backends.llama_cpp.process import SPIN_ALONE, SPIN_SHARED, SPIN_VARIABLE
from dsd_core.cli.stop_signals import stop_signal
from dsd_core.errors import DsdError, InvalidSpan
from dsd_core.hub.names import announced_name
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import ModelIdentity, PeerRecord, Reachability, Role, is_same_model
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import RELAYED_SERVER_OPTIONS, SERVER_OPTIONS
from dsd_core.network.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_core.tasks import cancel_all, first_of, in_background
from dsd_core.wire.activations import Activations
from dsd_core.wire.v1 import peer_pb2_grpc
from dsd_node.directory_lock import DirectoryLock
from dsd_node.draft_head import OFF
from dsd_node.gpu_setup.unused_gpu import warn_about_gpu
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.listening import addresses_of, bind
from dsd_node.membership.activations_choice import ActivationsChoice
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.machine_report import MachineReport
from dsd_node.membership.own_record import OwnRecord, joining_record, serving_record
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.membership.usefulness import UsefulnessWatch
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.node_status import NodeStatus
from dsd_node.placement.last_layers import read_last_layers, write_last_layers
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.model_choice import choose_model
from dsd_node.placement.moves import Mover
from dsd_node.placement.revision_pin import read_pin, write_pin
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.placement.speed_test import measure_speed
from dsd_node.reachability.monitor import ReachabilityMonitor
from dsd_node.ready_message import print_ready
from dsd_node.relay.dropped_relays import watch_dropped_relays
from dsd_node.relay.server import Relay
from dsd_node.rpc.health import HealthService
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import DRAFT_SERVICE, HEALTH_SERVICE, STAGE_SERVICE, LateServices
from dsd_node.rpc.stage import StageService
from dsd_node.sharing.weight_sharing import WeightSharing
from dsd_node.span_loader import Load, SpanLoader
from dsd_node.span_services import Loaded, SpanServices
from dsd_node.stage.bandwidth import successors_of
from dsd_node.stage.calibration import recalibrate_when_idle
from dsd_node.switching.participation import Participation

__all__ = ["Load", "Loaded", "Node"]

log = logging.getLogger(__name__)

GRACE_SECONDS = 2.0
"""The grace period for running RPCs when the server stops, in seconds."""
DRAIN_SECONDS = 30.0
"""The maximum seconds that a draining node waits for clients to migrate their sessions."""
MOVE_DRAIN_SECONDS = 3.0
"""The same for a move in a small swarm. Its sessions usually have nowhere to go, and new requests are waiting."""
SWITCH_DRAIN_SECONDS = 600.0
"""The same for a change of model. Running requests can go nowhere else, so they get the time to finish."""
SEED_ROUNDS = 30.0
"""Gossip rounds that a node waits to learn the swarm's model and layers from its seeds, which may still be starting."""
LAN_ROUNDS = 3.0
"""Gossip rounds that a node waits to discover LAN peers. The wait is short because the first node of a swarm finds none."""
REVISION_ROUNDS = 5.0
"""Rounds of gossip that a node waits for named peers if it needs only the model's revision from them."""


@dataclass(frozen=True, slots=True)
class Move:
    """The layers to load, and the model and layers to return to if that fails."""

    old: tuple[ServingPlan, range] | None
    new: range


class Node:
    """Serves a span of one model. Its server, gossip and relays keep running while it moves to other layers or models."""

    def __init__(self, config: NodeConfig, seeds: Seeds, ends: Transport, metrics: Metrics, status: NodeStatus) -> None:
        self._config = config
        self._seeds = seeds
        self._status = status
        self._transport = ends
        self._metrics = metrics
        # Without TLS peers have no identity, so there are no signed records and no gossip.
        self._membership = (
            SwarmMembership(ends, seeds, config.data_dir, config.round_seconds) if isinstance(ends, Secure) else None
        )
        if self._membership:
            self._choice = LayerChoice(ends.peer_id, self._membership.gossiper, config.round_seconds)
        self._quotas = Quotas(Limits(peer_share=config.peer_share))
        metrics.watch(self._quotas, partial(_records, self._membership))
        self._banned = BannedPeers(config.data_dir)
        self._admission = Admission(ends, self._quotas, self._banned, metrics)
        self._late = LateServices(DRAFT_SERVICE if config.role is Role.DRAFTER else STAGE_SERVICE, HEALTH_SERVICE)
        self._activations: Callable[[], Activations | None] = lambda: Activations(config.activations or Activations.FP32)
        self._port = 0
        self._mover: Mover | None = None
        self._first_model: ModelIdentity | None = None
        self._service: StageService | None = None
        """The service of the span that is loaded now."""
        self._sharing: WeightSharing | None = None
        self._switching: Participation | None = None
        if (membership := self._membership) and isinstance(ends, Secure):
            self._sharing = WeightSharing(config, ends, seeds, partial(_records, membership), self._is_busy)
            if seeds.secret:
                self._switching = Participation(config, seeds, ends.identity, membership, self._sharing)
        self._report: MachineReport | None = None
        self._reachability: ReachabilityMonitor | None = None
        self._membership_task: asyncio.Task[None] | None = None
        """The background task that runs gossip, peer discovery and the reachability tests."""

    @property
    def _endpoints(self) -> Endpoints:
        if self._reachability is None:
            return Endpoints(Reachability.UNTESTED, addresses_of(self._config, self._port))
        return self._reachability.endpoints

    @property
    def _addresses(self) -> tuple[Address, ...]:
        return self._endpoints.addresses

    def _is_busy(self) -> bool:
        return self._service is not None and not self._service.is_idle()

    async def run(self, load: Load, lock: DirectoryLock) -> None:
        """Serve until a stop signal. With automatic placement, reload whenever the swarm needs other layers."""
        async with AsyncExitStack() as cleanup:
            await self._listen(lock, cleanup)
            await self._require_reachable()  # An unreachable node should neither claim layers nor download them.
            plan, layers = await self._status.retry(self._choose)
            self._first_model = plan.source.shape
            if self._report:
                self._report.use(plan.runtime.gpus, plan.memory)
            is_target = self._config.role is Role.TARGET
            loader = SpanLoader(load, plan, self._config.draft_head if is_target else OFF, self._status)
            for job in self._switching.jobs(self._choice, loader, self._plan, self._status) if self._switching else ():
                await cleanup.enter_async_context(in_background(job))
            if self._membership and is_target and self._config.layers is None:
                choice, follower = self._choice, self._switching.follower if self._switching else None
                self._mover = Mover(choice, plan, loader.download, lambda layers: self._claim(loader.plan, layers), follower)
                cleanup.push_async_callback(self._mover.close)
            if self._membership:
                cleanup.push_async_callback(self._membership.gossiper.leave)
            move: Move | None = Move(None, layers)
            while move is not None:
                move = await self._load_and_serve(loader, move)
                gc.unfreeze()
                gc.collect()  # The next span needs the memory of this one.

    async def _load_and_serve(self, loader: SpanLoader, move: Move) -> Move | None:
        """Serve one span, and unload it. Return the next move, or None after a stop signal."""
        async with AsyncExitStack() as unload:
            unload.callback(self._late.remove_awaited)
            try:
                loaded = await self._start_services(loader, move.new, unload)
            except DsdError as error:
                if self._mover is None or move.old is None:
                    raise
                # The desktop may have taken the memory meanwhile. The old layers are still on the disk.
                self._mover.go_back(*move.old, move.new, error)
                return Move(None, move.old[1])
            self._service = loaded.service
            layers = await self._serve(loaded)
            self._service = None
        if layers is None:
            return None
        move = Move((loaded.plan, loaded.scheduler.span.layers), layers)
        del loaded.scheduler.span  # Calls that are still ending refer to the scheduler, and would keep PyTorch's weights alive.
        return move

    # -- listen --------------------------------------------------------------------------------------------------------

    async def _listen(self, lock: DirectoryLock, cleanup: AsyncExitStack) -> None:
        """Start the gRPC server and gossip. This precedes loading, so that peers learn which layers the node will serve."""
        # On loopback the whole swarm is on this machine.
        os.environ.setdefault(SPIN_VARIABLE, SPIN_SHARED if self._config.listen.is_loopback else SPIN_ALONE)
        config, membership, transport = self._config, self._membership, self._transport
        server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[self._admission], handlers=[self._late])
        self._port = bind(server, transport, config.listen)
        lock.take()
        await server.start()
        cleanup.push_async_callback(server.stop, GRACE_SECONDS)
        if config.listen.is_unspecified:
            log.info("listening on all addresses of this machine, port %d; --listen restricts this", self._port)
        if membership and isinstance(transport, Secure):
            await self._join(membership, transport, cleanup)

    async def _join(self, membership: SwarmMembership, transport: Secure, cleanup: AsyncExitStack) -> None:
        """Start gossip, this node's relay, and the tests of its reachability."""
        config = self._config
        relay = Relay(transport, membership.swarm, config.relay, self._metrics, membership.is_diallable)
        relay.add_to(self._late)  # type: ignore[arg-type]
        peer_pb2_grpc.add_PeerServiceServicer_to_server(PeerService(membership.gossiper), self._late)  # type: ignore[arg-type]
        if self._sharing:
            self._sharing.add_to(self._late)
            membership.gossiper.sharing = self._sharing.info
            await cleanup.enter_async_context(self._sharing.running())
        # Relayed connections need other timeouts, which gRPC sets per server.
        server = grpc.aio.server(options=RELAYED_SERVER_OPTIONS, interceptors=[self._admission], handlers=[self._late])
        relayed = Address("127.0.0.1", bind(server, transport, Address("127.0.0.1", 0)))
        await server.start()
        cleanup.push_async_callback(server.stop, None)  # Its tunnels have ended by then.
        await cleanup.enter_async_context(relay.beside(Address(config.listen.host, self._port)))
        self._reachability = ReachabilityMonitor(config, transport, membership, self._port, relay, relayed)
        self._membership_task = asyncio.create_task(self._stay_in_swarm())
        self._report = MachineReport(config, self._status, membership.gossiper, is_private=self._seeds.secret is not None)
        cleanup.push_async_callback(cancel_all, [self._membership_task, asyncio.create_task(self._report.run())])
        self._status.report_listening(self._addresses[0], transport.peer_id, membership.token(self._addresses[0]))
        watch = UsefulnessWatch(config, self._seeds.peers, transport, membership, self._status)
        await cleanup.enter_async_context(watch.running())

    async def _stay_in_swarm(self) -> None:
        assert self._membership
        assert self._reachability
        await first_of(self._membership.run(self._addresses[0], on_lan=self._config.lan), self._reachability.run())

    async def _require_reachable(self) -> None:
        """Wait for a path by which peers can reach this node. Raises NoPeers if there is none."""
        if self._reachability:
            await self._status.retry(self._reachability.require_reachable)

    # -- choose --------------------------------------------------------------------------------------------------------

    async def _choose(self) -> tuple[ServingPlan, range]:
        """Return the model and layers to serve: as configured, or else as the swarm needs them."""
        config, membership = self._config, self._membership
        if config.role is Role.DRAFTER:
            return await self._choose_drafter()
        rounds = self._discovery_rounds(membership) if membership else 0.0
        model, records = await choose_model(config, membership, self._choice if membership else None, self._status, rounds)
        ordered = self._switching.first_model() if self._switching else None
        plan = await asyncio.to_thread(self._first_plan, ordered or model, records)
        if membership:
            known = partial(_records, membership)
            choice = ActivationsChoice(config.activations, plan.source.shape, known, joins=membership.has_seeds)
            self._activations = membership.gossiper.activations = choice.current
        claim = partial(self._claim, plan)
        if config.layers is not None:
            layers = parse_layers(config.layers)
        elif membership is None:
            layers = plan.layers(self._transport.peer_id)
        else:
            plan = await asyncio.to_thread(self._measured, plan, is_alone=not plan.members(records))
            layers = await self._choice.settle(plan, claim)
        if membership:
            membership.model = plan.source.name
            self._choice.announce(partial(claim, layers), **plan.sizes())
        return plan, layers

    def _claim(self, plan: ServingPlan, layers: range) -> OwnRecord:
        return joining_record(self._config.role, self._addresses, plan, layers)

    def _measured(self, plan: ServingPlan, *, is_alone: bool) -> ServingPlan:
        """Add this machine's speed, its earlier layers and its bans to `plan`. Runs in a thread."""
        # Alone and with nothing to download, a node has timed its real layers before any peer needs to know its speed.
        speed = None if is_alone and plan.runtime.is_at_hand(plan.all_layers) else measure_speed(plan)
        last = read_last_layers(self._config.data_dir, plan.source.shape.manifest_hash)
        return replace(plan, speed=speed, last_layers=last, banned=self._banned)

    async def _choose_drafter(self) -> tuple[ServingPlan, range]:
        """Return the draft model and all of its layers. Raises InvalidSpan if --layers selects only some."""
        config = self._config
        model = config.model or embedded.DRAFTER_NAME
        plan = await asyncio.to_thread(self._first_plan, model, [])
        if config.layers is not None and parse_layers(config.layers) != plan.all_layers:
            raise InvalidSpan(f"a drafter holds a whole model, and {config.layers} is a part of one; leave --layers out")
        if self._membership:
            self._membership.gossiper.announce(partial(self._claim, plan, plan.all_layers))
        return plan, plan.all_layers

    def _first_plan(self, model: str | OrderedModel | None, records: list[PeerRecord]) -> ServingPlan:
        """Plan the model that the node starts with, and pin its revision. Runs in a thread."""
        config, plan = self._config, self._plan(model, records)
        write_pin(config.data_dir, plan.source.name, plan.source.revision)
        if self._sharing:
            self._sharing.offer(plan.source)
        warn_about_gpu(config.device, plan.runtime.device, is_gguf=gguf_architecture(plan.source) is not None)
        return plan

    def _plan(self, model: str | OrderedModel | None, records: Sequence[PeerRecord] = ()) -> ServingPlan:
        """Find the model at the ordered, the swarm's or the pinned revision. Runs in a thread."""
        config, model = self._config, announced_name(model) if isinstance(model, str) else model
        pin, sizing = read_pin(config.data_dir, model if isinstance(model, str) else None), config.sizing
        if config.deterministic:  # which implies --swa-full
            sizing = replace(sizing, options=replace(sizing.options, swa_full=True))
        plan = plan_serving(model, config.device, config.dtype, config.memory, records, pin, sizing, self._sharing)
        is_deterministic = config.deterministic and config.role is Role.TARGET
        return replace(plan, runtime=plan.runtime.deterministic()) if is_deterministic else plan

    def _discovery_rounds(self, membership: SwarmMembership) -> float:
        """Return how many gossip rounds to wait for peers before starting alone."""
        config = self._config
        is_configured = config.model is not None and config.layers is not None
        if is_configured and not pinnable(config.model or ""):
            return 0.0  # no choice depends on other peers
        if membership.has_code and (config.model or membership.model):
            return LAN_ROUNDS  # It may be the founder, or restart at the same time as its peers, which then have no record.
        if membership.has_seeds or membership.has_code:
            return REVISION_ROUNDS if is_configured else SEED_ROUNDS
        return LAN_ROUNDS if config.lan and not config.listen.is_loopback else 0.0

    # -- serve ---------------------------------------------------------------------------------------------------------

    async def _start_services(self, loader: SpanLoader, layers: range, cleanup: AsyncExitStack) -> Loaded:
        span = await loader.load(layers, self._mover)  # It may change the loader's plan.
        if self._sharing:
            self._sharing.offer(loader.plan.source)  # Peers can now get these layers here too.
        given = self._config, self._transport, self._quotas, self._metrics, self._late, self._activations
        return await SpanServices(*given, partial(_is_reachable, self._reachability)).start(loader.plan, span, cleanup)

    async def _serve(self, loaded: Loaded) -> range | None:
        """Serve until a stop signal or a move, and then drain. Return the layers to move to, or None to exit."""
        source, span = loaded.plan.source, loaded.scheduler.span
        await self._require_reachable()
        token = self._announce_serving(loaded)
        print_ready(self._config, source, span, self._endpoints, self._transport.peer_id, token)
        async with asyncio.TaskGroup() as tasks:
            jobs = [
                loaded.service.close_idle(),
                loaded.service.trim_heap(),
                self._admission.watch_bans(),
                loaded.health.watch(),
                self._measure_links(loaded),
                watch_dropped_relays(loaded.service.channels, partial(_records, self._membership), every=1.0),
                recalibrate_when_idle(loaded.scheduler),
            ]
            jobs += [_end_of(self._membership_task)] if self._membership_task else []
            watching = [tasks.create_task(job) for job in jobs]
            stop = stop_signal()
            outcome = await first_of(stop.wait(), *([self._until_move(loaded, self._mover)] if self._mover else []))
            layers = outcome if isinstance(outcome, range) else None
            await self._hand_over(loaded, layers, stop)
            for task in watching:
                task.cancel()
        if stop.is_set():
            return None
        stop.set()  # A stop signal while the next span loads should end the process immediately.
        return layers

    async def _measure_links(self, loaded: Loaded) -> None:
        layers, model, service = loaded.scheduler.span.layers, loaded.plan.source.shape, loaded.service
        if not loaded.scheduler.span.ends:
            await service.links.run(lambda: successors_of(layers, model, _records(self._membership)), service.is_idle)

    def _announce_serving(self, loaded: Loaded) -> JoinToken:
        """Announce to the swarm that this node is serving, and return its join token."""
        config, addresses, quotas = self._config, self._addresses, self._quotas
        if self._membership is None:
            return JoinToken(((addresses[0], self._transport.peer_id),))
        source, scheduler, service = loaded.plan.source, loaded.scheduler, loaded.service
        membership = self._membership
        membership.model, drafter = source.name, None if self._has_switched(loaded) else config.recommend_drafter
        if self._report:
            self._report.use(loaded.plan.runtime.gpus, loaded.plan.memory)

        def own_record() -> OwnRecord:
            record = serving_record(config.role, addresses, service.state, source, scheduler, quotas)
            return record.recommending(drafter, _records(membership))

        if self._mover:
            self._mover.note_speed(scheduler.span.layers, scheduler.costs)
        self._choice.announce(own_record, next_span=None, is_ready=False)
        return self._membership.token(addresses[0])

    def _has_switched(self, loaded: Loaded) -> bool:
        """Return whether the span is of another model than the one that the node's options were given for."""
        return self._first_model is not None and not is_same_model(self._first_model, loaded.plan.source.shape)

    async def _until_move(self, loaded: Loaded, mover: Mover) -> range:
        """Admit sessions again if the node has moved, and wait for its next move. Return the layers of that."""
        layers, source = loaded.scheduler.span.layers, loaded.plan.source
        await asyncio.to_thread(write_last_layers, self._config.data_dir, source.shape.manifest_hash, layers)
        if self._late.is_moving or self._has_switched(loaded):
            await asyncio.to_thread(write_pin, self._config.data_dir, source.name, source.revision)

        async def admit() -> None:
            await mover.wait_for_neighbours()
            self._late.is_moving = False

        admitting = [asyncio.create_task(admit())] if self._late.is_moving else []
        try:
            return await mover.next_layers(layers, loaded.scheduler.costs)
        finally:
            await cancel_all(admitting)

    # -- hand over -----------------------------------------------------------------------------------------------------

    async def _hand_over(self, loaded: Loaded, layers: range | None, stop: asyncio.Event) -> None:
        """Announce that this node is leaving, or moving to `layers`, and drain its sessions."""
        seconds = DRAIN_SECONDS
        if self._mover and layers is not None:
            self._late.is_moving = True
            self._mover.announce_move(layers)
            if self._mover.plan is not loaded.plan:
                await first_of(drain(loaded.service, loaded.health, SWITCH_DRAIN_SECONDS), _after_stop(stop, DRAIN_SECONDS))
                return
            seconds = MOVE_DRAIN_SECONDS if self._mover.decision.is_planned else DRAIN_SECONDS
        elif self._membership:
            self._choice.advertise(next_span=None, is_ready=False)
            await self._membership.gossiper.leave()  # Peers can fill the gap while sessions are migrating.
        await drain(loaded.service, loaded.health, seconds)


def _records(membership: SwarmMembership | None) -> list[PeerRecord]:
    return [signed.record for signed in membership.gossiper.records] if membership else []


def _is_reachable(monitor: ReachabilityMonitor | None) -> bool:
    return monitor is None or monitor.endpoints.reachability is not Reachability.UNREACHABLE


async def _after_stop(stop: asyncio.Event, seconds: float) -> None:
    await stop.wait()
    await asyncio.sleep(seconds)


async def _end_of(task: "asyncio.Task[None]") -> None:
    await asyncio.shield(task)  # It outlives the span.


async def drain(service: StageService, health: HealthService, seconds: float = DRAIN_SECONDS) -> None:
    """Stop admitting sessions, and wait up to `seconds` for the active ones to end or to migrate."""
    log.info("draining; open sessions have %.0f s to migrate", seconds)
    await health.drain()
    try:
        async with asyncio.timeout(seconds):
            await service.drain()
    except TimeoutError:
        level = logging.WARNING if seconds >= DRAIN_SECONDS else logging.INFO  # After a move, clients reopen them here.
        log.log(level, "draining timed out; closing the remaining sessions")
