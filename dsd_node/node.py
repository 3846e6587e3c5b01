"""The lifecycle of a node: listen, choose a model and layers, load and serve them, and drain."""

import asyncio
import gc
import logging
import math
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

import grpc.aio

from dsd_core.cli.stop_signals import DRAIN_SECONDS, stop_signal, was_interrupted
from dsd_core.errors import DsdError, ErrorText, OutOfCapacity
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_core.planning.needs import wanted_model
from dsd_core.system.tasks import first_of, in_background
from dsd_core.system.wake_lock import stay_awake_while
from dsd_core.wire.v1 import prefixes_pb2_grpc
from dsd_engine.llama_cpp.ipc.process import SPIN_ALONE, SPIN_SHARED, SPIN_VARIABLE
from dsd_engine.llama_cpp.native.fallback import fallback_note
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_engine.weights.disk.sweeping import sweep_daily
from dsd_node.control import Leave
from dsd_node.directory_lock import DirectoryLock
from dsd_node.draft_head import AUTO, OFF
from dsd_node.kv_capacity import context_length
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.listening import bind
from dsd_node.membership.machine_report import published_name
from dsd_node.metrics import Metrics
from dsd_node.model_planner import ModelPlanner
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.own_drafter import supply_draft_model
from dsd_node.pauses import Pauses, release_memory
from dsd_node.phase import NodePhase
from dsd_node.placement.current_model import Cause, CurrentModel, Move
from dsd_node.presence import Presence
from dsd_node.ready_message import print_ready
from dsd_node.relay.dropped_relays import watch_dropped_relays
from dsd_node.reloading import OwnerRequests, take_settings
from dsd_node.rpc.health import HealthService
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import DRAFT_SERVICE, HEALTH_SERVICE, STAGE_SERVICE, LateServices
from dsd_node.rpc.prefixes import PrefixService
from dsd_node.rpc.stage import StageService
from dsd_node.second_node import end_second_node, offer_memory
from dsd_node.serving_history import open_last_served, write_pin, write_placed_span
from dsd_node.shortage import plan_after_shortage
from dsd_node.span_loader import Load, SpanLoader
from dsd_node.span_services import Loaded, SpanServices
from dsd_node.span_watch import SpanWatch
from dsd_node.stage.calibration import recalibrate_when_idle
from dsd_node.stage.known_chats import KnownChats
from dsd_node.stage.pass_costs import PassCosts
from dsd_node.swarm_presence import SwarmPresence
from dsd_node.unloaded_stage import UnloadedStage
from dsd_node.upgraded_context import announce_price_of_head, contexts_of_other_stages

log = logging.getLogger(__name__)

GRACE_SECONDS = 2.0
"""The grace period for running RPCs when the server stops, in seconds."""
SIGNAL_HAND_OVER_SECONDS = 10.0
"""How long a node serves on after a stop signal while its peers take over. `deploy/` allows for it and the drain."""
MOVE_DRAIN_SECONDS = 3.0
"""The drain for a move in a small swarm. Its sessions usually have nowhere to go, and new requests are waiting."""
SWITCH_DRAIN_SECONDS = 600.0
"""The drain for a change of model or settings. Running requests can go nowhere else, so they get the time to finish."""


@dataclass(frozen=True, slots=True)
class _Unloaded:
    """The remains of a span that was unloaded for lack of requests."""

    stage: UnloadedStage
    costs: PassCosts
    wake: Move


class Node:
    """Serves a span of one model at a time. Its server, its presence in the swarm and its upkeep outlive each span."""

    def __init__(self, config: NodeConfig, seeds: Seeds, ends: Transport, metrics: Metrics, status: NodeStatus) -> None:
        self._config = config
        self._name = published_name(config.name, is_private=seeds.anchor is not None)
        self._status = status
        self._owner_active_at = -math.inf
        has_joined_public_swarm = bool(seeds.peers) and seeds.anchor is None and seeds.host != ends.peer_id
        self._pauses = Pauses(
            config,
            status,
            is_volunteer=has_joined_public_swarm and not config.listen.is_loopback,
            traffic_bytes=metrics.traffic_bytes,
            owner_active_at=self._last_owners_frame,
        )
        self._transport = ends
        self._metrics = metrics
        self._quotas = Quotas(Limits(peer_share=config.peer_share, is_private=seeds.anchor is not None))
        banned = BannedPeers(config.data_dir)
        self._admission = Admission(ends, self._quotas, banned, metrics)
        awaited = DRAFT_SERVICE if config.role is Role.DRAFTER else STAGE_SERVICE
        self._late = LateServices(awaited, HEALTH_SERVICE, is_moving=lambda: status.phase is NodePhase.MOVING)
        self._chats = KnownChats()
        prefixes = PrefixService(ends, self._chats, config.data_dir)
        prefixes_pb2_grpc.add_PrefixServiceServicer_to_server(prefixes, self._late)  # type: ignore[arg-type]
        self._service: StageService | None = None
        """The service of the span that is loaded now."""
        self._presence = Presence(config, ends, status)
        if isinstance(ends, Secure):
            self._presence = SwarmPresence(
                config,
                ends,
                status,
                seeds=seeds,
                late=self._late,
                admission=self._admission,
                quotas=self._quotas,
                banned=banned,
                metrics=metrics,
                is_busy=self._is_busy,
            )
        metrics.watch(self._quotas, self._presence.records)
        self._current: CurrentModel
        self._loader: SpanLoader
        self._requests: OwnerRequests
        """The three attributes above exist once the first model has been chosen."""
        self._load_seconds = 0.0
        """The duration of the last load without its download, which is what a wake will take."""
        self._earlier: Move | None = None
        """The move back to the span that was served last, in case the current one does not load."""
        self._unloaded: _Unloaded | None = None
        """The remains of a span that was unloaded for lack of requests, until the next one has loaded."""
        self._is_stopping = False
        """Whether the owner has asked the node to leave. That is no stop signal, so the first of those cuts nothing short."""

    def _is_busy(self) -> bool:
        return self._service is not None and not self._service.sessions.is_idle()

    def _last_owners_frame(self) -> float:
        """Return the loop's time of the last frame of the owner's requests, on this span or an earlier one."""
        if self._service:
            self._owner_active_at = max(self._owner_active_at, self._service.sessions.owner_active_at)
        return self._owner_active_at

    def _has_work(self) -> bool:
        """Return whether a request runs, or weights are being loaded, downloaded or sent."""
        sharing = self._presence.sharing
        return self._is_busy() or self._loader.is_working or (sharing is not None and sharing.is_transferring)

    async def run(self, load: Load, lock: DirectoryLock) -> None:
        """Serve until a stop signal. During a pause of any kind, only gossip and relay."""
        async with AsyncExitStack() as cleanup:
            await self._listen(lock, cleanup)
            await cleanup.enter_async_context(in_background(self._admission.watch_bans()))
            await cleanup.enter_async_context(self._pauses.following(self._presence))
            while True:
                if pause := self._pauses.current():
                    self._status.report_pausing(pause)
                else:
                    await self._serve_until_paused(load)
                if self._status.phase is NodePhase.STOPPED:
                    return
                await self._stay_paused()

    async def _serve_until_paused(self, load: Load) -> None:
        """Choose layers and serve them, and with automatic placement reload whenever the swarm needs others."""
        config = self._config
        planner = ModelPlanner(config, self._presence, self._status, is_private=self._quotas.is_private)
        async with AsyncExitStack() as cleanup:
            await cleanup.enter_async_context(in_background(self._pauses.watch()))
            await cleanup.enter_async_context(in_background(self._sweep()))
            record = await asyncio.to_thread(open_last_served, config.data_dir, self._transport.peer_id, config.listen.port)
            cleanup.callback(record.close)
            try:
                async with self._pauses.abandoning():
                    await self._presence.require_reachable()  # An unreachable node should neither claim nor download layers.
                    await end_second_node(config, self._status)  # It may have outlived an earlier process.
                    plan, layers = await self._status.retry(planner.choose)
            except LoadAbandoned:
                return
            self._current = CurrentModel(plan, layers, config)
            head = config.draft_head if config.role is Role.TARGET else OFF
            self._loader = SpanLoader(load, self._current, head, self._status, record)
            cleanup.callback(self._loader.close)
            if sharing := self._presence.sharing:
                sharing.drafter.last_served = record
            replan = partial(planner.replan, self._current)
            self._requests = OwnerRequests(
                self._transport.peer_id, self._current, self._presence, self._loader, replan, self._status
            )
            await self._presence.follow(self._current, self._loader, partial(planner.plan_switch, self._current), cleanup)
            await cleanup.enter_async_context(in_background(stay_awake_while(self._has_work)))
            with suppress(LoadAbandoned):
                await self._serve_spans(planner)
        self._config, self._earlier, self._unloaded = self._current.config, None, None
        if self._current.has_switched:  # These were given for the first model.
            self._config = replace(self._config, draft_head=OFF if head == OFF else AUTO, recommend_drafter=None)

    async def _stay_paused(self) -> None:
        self._status.phase, self._late.is_paused = NodePhase.PAUSED, True
        self._late.remove_awaited()
        async with self._presence.only_relaying():
            await asyncio.to_thread(release_memory)
            await end_second_node(self._config, self._status)
            reported = None
            while pause := self._pauses.current():
                if pause != reported:
                    self._status.report_paused(reported := pause)
                await asyncio.sleep(self._pauses.poll_seconds)
                self._config = await asyncio.to_thread(take_settings, self._config)
        self._status.phase, self._late.is_paused = NodePhase.STARTING, False
        self._status.report_resumed()

    async def _sweep(self) -> None:
        while self._status.phase is NodePhase.STARTING:  # noqa: ASYNC110 - until then, nothing says that it needs its layers
            await asyncio.sleep(self._config.round_seconds)
        await sweep_daily()

    async def _listen(self, lock: DirectoryLock, cleanup: AsyncExitStack) -> None:
        """Start the gRPC server and gossip. This precedes loading, so that peers learn which layers the node will serve."""
        listen = self._config.listen
        # On loopback the whole swarm is on this machine.
        os.environ.setdefault(SPIN_VARIABLE, SPIN_SHARED if listen.is_loopback else SPIN_ALONE)
        server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[self._admission], handlers=[self._late])
        port = bind(server, self._transport, listen)
        lock.take()
        await server.start()
        cleanup.push_async_callback(server.stop, GRACE_SECONDS)
        if listen.is_unspecified:
            log.info("listening on all addresses of this machine, port %d; --listen restricts this", port)
        await self._presence.join(port, cleanup)

    # -- serve ---------------------------------------------------------------------------------------------------------

    async def _serve_spans(self, planner: ModelPlanner) -> None:
        """Load and serve the current span, and after each move the next, until the node stops or pauses."""
        while not self._status.phase.has_left:
            await self._load_and_serve()
            if self._status.phase.has_left:
                return
            gc.unfreeze()
            gc.collect()  # The next span, or the owner, needs the memory of this one.
            if self._unloaded:
                await self._rest(self._unloaded)
            elif self._earlier and self._earlier.cause is Cause.MEMORY:
                await self._plan_for_free_memory(planner)

    async def _plan_for_free_memory(self, planner: ModelPlanner) -> None:
        """Plan again after a shortage. Only now, without the span, can the free memory be measured."""
        current = self._current
        await end_second_node(current.config, self._status)
        replan = partial(planner.replan, current, current.config)
        current.measured = await asyncio.to_thread(plan_after_shortage, current.plan, replan)
        self._presence.begin(current, replace(current.as_move(Cause.MEMORY), plan=current.measured))

    async def _load_and_serve(self) -> None:
        """Serve the current span, and unload it."""
        earlier, self._earlier = self._earlier, None
        async with AsyncExitStack() as unload:
            unload.callback(self._late.remove_awaited)
            try:
                loaded = await self._load(unload)  # A pause ends it.
            except DsdError as error:
                if earlier:
                    # The desktop may have taken the memory meanwhile. The old layers are still on the disk.
                    self._presence.go_back(self._current, earlier, error)
                    if earlier.cause is Cause.SETTINGS:
                        await self._requests.finish(error)
                elif self._unloaded:
                    self._refuse_wake(self._unloaded, error)
                else:
                    raise
                return
            self._unloaded = None
            async with self._pauses.abandoning():
                await self._announce(loaded)
            if earlier and earlier.cause is Cause.SETTINGS:
                await self._requests.finish(None)
            await self._serve(loaded, earlier.cause if earlier else Cause.START)
        if self._status.phase is not NodePhase.STOPPED:
            loaded.scheduler.release_span()

    def _refuse_wake(self, unloaded: _Unloaded, error: DsdError) -> None:
        """Tell the waiting requests why the span did not load again. Lending its memory is what --idle-unload is for."""
        cause, advice = error.cause, error.remedy
        if isinstance(error, OutOfCapacity):
            advice = "free memory on that machine, and ask again"
        machine = self._name or f"the node at {self._presence.endpoints.addresses[0]}"
        message = ErrorText(f"{machine} cannot load the layers that it had unloaded while idle: {cause}", advice or "ask again")
        log.warning("%s", message)
        unloaded.stage.refusal = message
        if self._current.layers != unloaded.wake.layers or self._current.plan is not unloaded.wake.plan:  # It moved meanwhile.
            self._presence.go_back(self._current, unloaded.wake, error)

    async def _load(self, cleanup: AsyncExitStack) -> Loaded:
        presence, current = self._presence, self._current
        began = time.monotonic()
        span = await self._loader.load(presence.mover)  # A move may change the current model meanwhile.
        self._status.fallback = fallback_note(current.plan.runtime.build, current.plan.source.architecture)
        self._late.remove_awaited()  # those of an `UnloadedStage`
        presence.offer_weights(current.plan)  # Peers can now get these layers here too.
        services = SpanServices(
            config=current.config,
            transport=self._transport,
            quotas=self._quotas,
            metrics=self._metrics,
            late=self._late,
            chats=self._chats,
            activations=presence.activations,
            is_reachable=presence.is_reachable,
        )
        loaded = await services.start(current.plan, span, cleanup)
        self._load_seconds = time.monotonic() - max(began, self._status.downloaded_at)
        return loaded

    async def _announce(self, loaded: Loaded) -> None:
        presence, current = self._presence, self._current
        await presence.require_reachable()
        await asyncio.to_thread(self._remember, loaded, presence.records())
        span, summary = loaded.scheduler.span, loaded.plan.summary(loaded.scheduler.span)
        summary["context_tokens"] = self._context_tokens(loaded)
        token = presence.announce_serving(current, loaded, summary["layout"])
        ready = current.config, loaded.plan.source, span, presence.endpoints, self._transport.peer_id, token, summary
        print_ready(*ready, has_target=current.config.role is Role.TARGET or wanted_model(presence.records()) is not None)
        log.info("memory: %s", summary["layout"])
        await offer_memory(current.plan, span.layers, self._status)

    async def _serve(self, loaded: Loaded, cause: Cause) -> None:
        """Serve until a move, a long idle spell or a stop, and then drain. Raises DsdError if the device or a file fails."""
        self._service, scheduler = loaded.service, loaded.scheduler
        async with asyncio.TaskGroup() as tasks:
            jobs = [
                loaded.service.sessions.close_idle(),
                loaded.service.trim_heap(),
                loaded.health.watch(),
                self._presence.measure_links(loaded),
                watch_dropped_relays(loaded.service.channels, self._presence.records, every=1.0),
                recalibrate_when_idle(scheduler),
                self._loader.remove_copies(),
                self._supply_draft_model(loaded),
            ]
            watching = [tasks.create_task(job) for job in jobs]
            stop = stop_signal()
            watch = SpanWatch(loaded, self._current, self._presence, self._status, self._config.round_seconds)
            endings = watch.endings(cause, was_woken=self._status.phase is NodePhase.WAKING)
            change = await first_of(self._stay(NodePhase.SERVING, scheduler.costs, stop), *endings)
            if isinstance(change, DsdError):  # Peers take over afterwards: meanwhile this node could only refuse requests.
                self._status.phase = NodePhase.LEAVING
                await self._presence.leave()
                await drain(loaded.service, loaded.health, 0.0)
            elif isinstance(change, Move):
                self._status.phase = NodePhase.DRAINING
                if change.cause is Cause.IDLE:
                    stage = UnloadedStage(loaded, self._transport, self._quotas, self._load_seconds)
                    self._unloaded = _Unloaded(stage, scheduler.costs, change)
                self._begin(change)
                seconds = _drain_seconds(change.cause)
                limits = (_after(event, DRAIN_SECONDS) for event in (stop, self._status.pausing))
                await first_of(drain(loaded.service, loaded.health, seconds, reloads=True), *limits)
            else:
                await self._leave(change, stop)
                await drain(loaded.service, loaded.health, DRAIN_SECONDS)
            for task in watching:
                task.cancel()
        self._service = None
        if isinstance(change, DsdError):
            raise change
        self._go_on(NodePhase.MOVING, stop)

    async def _supply_draft_model(self, loaded: Loaded) -> None:
        sharing, config = self._presence.sharing, self._current.config
        if config.role is Role.TARGET and sharing is not None:
            records, kv_budget = self._presence.records(), self._quotas.total_bytes
            await supply_draft_model(loaded, lambda: sharing.drafter.fetched, records, kv_budget, config.memory)

    def _go_on(self, phase: NodePhase, stop: asyncio.Event) -> None:
        """Enter `phase`, unless the node has been stopped or paused."""
        if stop.is_set() or self._is_stopping:
            self._status.phase = NodePhase.STOPPED
        else:
            self._status.phase = NodePhase.PAUSED if self._status.pause else phase
            stop.set()  # A stop signal while the next span loads should end the process immediately.

    async def _rest(self, unloaded: _Unloaded) -> None:
        """Keep this node's place without a span, until a request or a move needs one."""
        await asyncio.to_thread(release_memory)
        await unloaded.stage.add_to(self._late)
        self._presence.keep_place()  # A move that has failed may have replaced the record.
        self._status.report_unloaded()
        stop = stop_signal()
        change = await first_of(self._stay(NodePhase.UNLOADED, unloaded.costs, stop), unloaded.stage.is_wanted.wait())
        unloaded.stage.refusal = ""
        if isinstance(change, Move):
            self._begin(change)
        elif stop.is_set() or self._status.pause or isinstance(change, Leave):
            await self._leave(change, stop)
        self._go_on(NodePhase.MOVING if isinstance(change, Move) else NodePhase.WAKING, stop)

    def _context_tokens(self, loaded: Loaded) -> int:
        """Return the context length that clients get. It is the plan's, unless less memory has turned out to be free."""
        granted = context_length(loaded.scheduler.span, self._quotas.budget, stranger=False)
        return min(granted, loaded.plan.source.shape.max_positions)

    def _remember(self, loaded: Loaded, records: Sequence[PeerRecord]) -> None:
        """Save what the node serves, so that a restart serves the same. Runs in a thread."""
        data_dir, source = self._config.data_dir, self._current.plan.source
        plan, span = loaded.plan, loaded.scheduler.span
        if self._presence.mover:
            others = contexts_of_other_stages(plan, span.layers, records)
            write_placed_span(data_dir, plan, span, self._context_tokens(loaded), others)
        elif self._config.draft_head == AUTO and self._status.phase is not NodePhase.WAKING:
            announce_price_of_head(plan, span.layers)
        if self._status.phase is NodePhase.MOVING or self._current.has_switched:
            write_pin(data_dir, source.name, source.revision)

    # -- move ----------------------------------------------------------------------------------------------------------

    async def _stay(self, phase: NodePhase, costs: PassCosts, stop: asyncio.Event) -> Move | Leave | bool:
        """Enter `phase`, and wait for a move or the owner's request. A stop signal or a pause returns True."""
        mover = self._presence.mover

        async def enter() -> None:
            if mover and self._status.phase is NodePhase.MOVING:
                await mover.wait_for_neighbours()
            self._status.phase = phase

        async with in_background(enter()):
            moves = [mover.next_move(costs)] if mover else []
            return await first_of(stop.wait(), self._status.pausing.wait(), *moves, self._requests.next())

    def _begin(self, move: Move) -> None:
        """Make `move` the current one, and announce it."""
        if move.cause is Cause.IDLE:
            self._presence.keep_place()
        else:
            self._earlier = self._current.as_move(move.cause)
            self._loader.keep_downloads()
            self._presence.begin(self._current, move)

    async def _leave(self, request: object, stop: asyncio.Event) -> None:
        """Let the peers take over, on the owner's `request`, a stop signal or a pause, and say that it leaves."""
        self._status.phase = NodePhase.LEAVING
        if isinstance(request, Leave):
            self._is_stopping = True
            await self._requests.confirm_leave()
            await first_of(self._presence.hand_over(self._current.plan, request.seconds), _after(stop, 0.0))
        elif stop.is_set():
            if was_interrupted():
                log.info("stopping once peers have taken over and requests have ended; Ctrl-C stops at once")
            await self._presence.hand_over(self._current.plan, SIGNAL_HAND_OVER_SECONDS)
        else:
            handing_over = self._presence.hand_over(self._current.plan, self._pauses.hand_over_seconds, is_pause=True)
            await first_of(handing_over, self._pauses.until_cut_short(), _after(stop, 0.0))
        if stop.is_set() or self._is_stopping:
            self._status.pause = None  # Peers would take its relay to be running.
        await self._presence.leave()


def _drain_seconds(cause: Cause) -> float:
    return {Cause.SPLIT: MOVE_DRAIN_SECONDS, Cause.DEMAND: DRAIN_SECONDS, Cause.DAMAGE: 0.0}.get(cause, SWITCH_DRAIN_SECONDS)


async def _after(event: asyncio.Event, seconds: float) -> None:
    await event.wait()
    await asyncio.sleep(seconds)


async def drain(service: StageService, health: HealthService, seconds: float = DRAIN_SECONDS, *, reloads: bool = False) -> None:
    """Stop admitting sessions, and wait up to `seconds` for the active ones to end or to migrate."""
    log.info("draining; open sessions have %.0f s to migrate", seconds)
    await health.drain()
    try:
        async with asyncio.timeout(seconds):
            await service.sessions.drain(reloads=reloads)
    except TimeoutError:
        level = logging.WARNING if seconds >= DRAIN_SECONDS else logging.INFO  # After a move, clients reopen them here.
        log.log(level, "draining timed out; closing the remaining sessions")
