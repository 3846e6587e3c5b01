"""One life of a node: it listens, chooses what to serve, loads that and serves it, and hands its sessions over."""

import asyncio
import gc
import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

import grpc.aio
from grpc_health.v1 import health_pb2_grpc

from dsd_core import embedded
from dsd_core.address import Address
from dsd_core.chains.needs import wanted_model
from dsd_core.errors import InvalidSpan, NoPeers
from dsd_core.llama.process import SPIN_ALONE, SPIN_SHARED, SPIN_VARIABLE
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.model.find import pinnable
from dsd_core.model.interface import Model, Span
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_core.tasks import cancel_all, first_of
from dsd_core.wire.v1 import drafter_pb2_grpc, peer_pb2_grpc, stage_pb2_grpc
from dsd_node.admission import Admission
from dsd_node.calibration import calibrate, recalibrate_when_idle
from dsd_node.directory_lock import DirectoryLock
from dsd_node.draft_service import DraftService
from dsd_node.engine import Engine
from dsd_node.health_service import HealthService
from dsd_node.late_services import DRAFT_SERVICE, HEALTH_SERVICE, STAGE_SERVICE, LateServices
from dsd_node.listening import addresses_of, bind
from dsd_node.membership.layer_choice import needed_elsewhere
from dsd_node.membership.own_record import OwnRecord, joining_record, serving_record
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.serving_plan import ServingPlan, plan_serving
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.quotas import Limits, Quotas
from dsd_node.revision_pin import read_pin, write_pin
from dsd_node.service import StageService, session_bytes

log = logging.getLogger(__name__)

GRACE_SECONDS = 2.0
"""Seconds that calls may still take when the server stops."""
DRAIN_SECONDS = 30.0
"""Seconds that clients have to move their sessions elsewhere, at most, before the node ends."""
SEED_ROUNDS = 30.0
"""Rounds of gossip that a node waits for the peers that were named, which may say what to serve. They may still be starting."""
LAN_ROUNDS = 3.0
"""The same for peers on the LAN. There may be none, and then the first node of a swarm waits in vain."""
REVISION_ROUNDS = 5.0
"""Rounds of gossip that a node waits for named peers if it needs only the model's revision from them."""

Load: TypeAlias = Callable[[ServingPlan, range], Span]
"""Gets the layers of a model. It runs in a thread."""

Life: TypeAlias = tuple[NodeConfig, Seeds]
"""What a node begins with, and what it goes on with when it takes other layers."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """Layers of a model, and what answers for them."""

    plan: ServingPlan
    engine: Engine
    service: StageService
    health: HealthService


class Node:
    """Serves one span of one model. For other layers there is another one, at the same address and with the same key."""

    def __init__(self, config: NodeConfig, seeds: Seeds, ends: Transport, metrics: Metrics) -> None:
        self._config = config
        self._ends = ends
        self._metrics = metrics
        # Without TLS nobody is known, and records of nobody are worth nothing.
        self._membership = (
            SwarmMembership(ends, seeds, config.data_dir, config.round_seconds) if isinstance(ends, Secure) else None
        )
        self._quotas = Quotas(Limits(peer_share=config.peer_share))
        metrics.watch(self._quotas, partial(_records, self._membership))  # not `self`: metrics outlive these layers
        self._admission = Admission(ends, self._quotas, BannedPeers(config.data_dir), metrics)
        self._late = LateServices(DRAFT_SERVICE if config.role is Role.DRAFTER else STAGE_SERVICE, HEALTH_SERVICE)
        self._port = 0
        self._addresses: tuple[Address, ...] = ()
        """Where others reach us, the best first."""
        self._in_swarm: asyncio.Task[None] | None = None
        """Runs as long as we are a member."""

    async def run(self, load: Load, lock: DirectoryLock) -> Life | None:
        """Returns with what to go on, for other layers of the model; or None when told to stop."""
        async with AsyncExitStack() as ending:
            await self._listen(lock, ending)
            plan, layers = await self._choose()
            loaded = await self._answer_for(plan, await asyncio.to_thread(load, plan, layers), ending)
            return await self._serve(loaded)

    # -- listen --------------------------------------------------------------------------------------------------------

    async def _listen(self, lock: DirectoryLock, ending: AsyncExitStack) -> None:
        """Before the layers are there: others are to hear that they will be."""
        # On loopback the whole swarm is on this machine.
        os.environ.setdefault(SPIN_VARIABLE, SPIN_SHARED if self._config.listen.is_loopback else SPIN_ALONE)
        server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[self._admission])
        server.add_generic_rpc_handlers((self._late,))
        if self._membership:
            peer_pb2_grpc.add_PeerServiceServicer_to_server(PeerService(self._membership.gossiper), server)
        self._port = bind(server, self._ends, self._config.listen)
        lock.take()
        self._addresses = addresses_of(self._config, self._port)
        await server.start()
        ending.push_async_callback(server.stop, GRACE_SECONDS)
        if self._membership:
            self._in_swarm = asyncio.create_task(self._membership.run(self._addresses[0], on_lan=self._config.lan))
            ending.push_async_callback(cancel_all, [self._in_swarm])

    # -- choose --------------------------------------------------------------------------------------------------------

    async def _choose(self) -> tuple[ServingPlan, range]:
        """What the options name; what they leave open, as the swarm needs it."""
        config, membership = self._config, self._membership
        if config.role is Role.DRAFTER:
            return await self._choose_drafter()
        records = await membership.layer_choice.look_about(self._patience(membership)) if membership else []
        model = config.model or (membership.model if membership and wanted_model(records) is None else None)
        if config.join and model is None and not records:
            raise NoPeers("nobody that --join names answers and says what to serve; check that they run, or name a --model")
        plan = await asyncio.to_thread(self._plan, model, records)
        if config.deterministic:
            plan = replace(plan, runtime=plan.runtime.deterministic())
        claim = partial(joining_record, config.role, self._addresses, plan)
        if config.layers is not None:
            layers = parse_layers(config.layers)
        else:
            layers = await membership.layer_choice.settle(plan, claim) if membership else plan.layers(self._ends.peer_id)
        if membership:
            membership.model = plan.source.name
            membership.gossiper.say(partial(claim, layers))
        return plan, layers

    async def _choose_drafter(self) -> tuple[ServingPlan, range]:
        """A whole model, whatever the swarm serves. Raises InvalidSpan for a part of one."""
        config = self._config
        model = config.model or embedded.DRAFTER_NAME
        plan = await asyncio.to_thread(self._plan, model, [])
        if config.layers is not None and parse_layers(config.layers) != plan.all_layers:
            raise InvalidSpan(f"a drafter holds a whole model, and {config.layers} is a part of one; leave --layers out")
        if self._membership:
            self._membership.gossiper.say(partial(joining_record, config.role, self._addresses, plan, plan.all_layers))
        return plan, plan.all_layers

    def _plan(self, model: str | None, records: list[PeerRecord]) -> ServingPlan:
        """Find the model at the swarm's or the pinned revision, and pin that. Runs in a thread."""
        config = self._config
        plan = plan_serving(model, config.device, config.dtype, config.memory, records, read_pin(config.data_dir, model))
        write_pin(config.data_dir, plan.source.name, plan.source.revision)
        return plan

    def _patience(self, membership: SwarmMembership) -> float:
        """Rounds of gossip to wait for others before we go on alone."""
        config = self._config
        is_configured = config.model is not None and config.layers is not None
        if is_configured and not pinnable(config.model or ""):
            return 0.0  # nothing hangs on them
        if membership.has_seeds:
            return REVISION_ROUNDS if is_configured else SEED_ROUNDS
        return LAN_ROUNDS if config.lan and not config.listen.is_loopback else 0.0

    # -- serve ---------------------------------------------------------------------------------------------------------

    async def _answer_for(self, plan: ServingPlan, span: Span, ending: AsyncExitStack) -> Loaded:
        """Share out the memory that the layers leave, and open the services that need them."""
        engine = Engine(span, plan.runtime.device)
        ending.callback(engine.close)
        await engine.canary()  # The first pass pages the weights in, so it says little about speed.
        await calibrate(engine)
        free, limit = session_bytes(span, plan.source), self._config.memory
        self._quotas.grant(free if limit is None else max(0, min(free, limit - span.weight_bytes)))
        given = plan.source, engine, self._ends, self._quotas, self._metrics
        service = StageService(*given, keep_seconds=self._config.keep_seconds)
        ending.push_async_callback(service.close)
        health = HealthService(engine)
        ending.push_async_callback(health.drain)
        if self._config.role is Role.DRAFTER:
            drafts = await asyncio.to_thread(DraftService, *given)
            drafter_pb2_grpc.add_DraftServiceServicer_to_server(drafts, self._late)  # type: ignore[arg-type]
        else:
            # It calls two methods of a server, which are there.
            stage_pb2_grpc.add_StageServiceServicer_to_server(service, self._late)  # type: ignore[arg-type]
        health_pb2_grpc.add_HealthServicer_to_server(health.servicer, self._late)
        gc.freeze()  # what is loaded by now stays; looking through it again and again would only cost pauses
        return Loaded(plan, engine, service, health)

    async def _serve(self, loaded: Loaded) -> Life | None:
        """Until we are told to stop, or the swarm needs other layers of us."""
        needed: range | None = None
        try:
            token = self._tell_the_swarm(loaded)
            _say_ready(self._config, loaded.plan.source, loaded.engine.span, self._addresses[0], self._ends.peer_id, token)
            async with asyncio.TaskGroup() as tasks:
                jobs = [loaded.service.close_idle(), loaded.service.tidy(), self._admission.watch_bans(), loaded.health.watch()]
                jobs.append(recalibrate_when_idle(loaded.engine))
                jobs += [_end_of(self._in_swarm)] if self._in_swarm else []
                watching = [tasks.create_task(job) for job in jobs]
                stop = stop_signal()
                needed = await self._stopped_or_needed(stop, loaded)
                await self._hand_over(loaded, needed)
                for task in watching:
                    task.cancel()
        finally:
            if self._membership and needed is None:
                await self._membership.gossiper.leave()
        if self._membership is None or needed is None or stop.is_set():
            return None
        stop.set()  # Told to stop while the next layers load, we end at once.
        here = Address(self._config.listen.host, self._port)
        seeds = Seeds.of(self._membership.token(self._addresses[0]))
        return replace(self._config, model=loaded.plan.source.name, listen=here), seeds

    def _tell_the_swarm(self, loaded: Loaded) -> JoinToken:
        """That we serve. Returns the token with which others join."""
        config, addresses, quotas = self._config, self._addresses, self._quotas
        if self._membership is None:
            return JoinToken(((addresses[0], self._ends.peer_id),))
        source, engine, service = loaded.plan.source, loaded.engine, loaded.service
        membership = self._membership

        def own_record() -> OwnRecord:
            record = serving_record(config.role, addresses, service.state, source, engine, quotas)
            return record.recommending(config.recommend_drafter, _records(membership))

        membership.gossiper.say(own_record)
        return self._membership.token(addresses[0])

    async def _stopped_or_needed(self, stop: asyncio.Event, loaded: Loaded) -> range | None:
        """Returns when we are told to stop, or else the layers that the swarm needs of us instead of these."""
        may_move = self._config.layers is None and self._config.role is Role.TARGET
        if self._membership is None or not may_move:
            await stop.wait()
            return None
        needed = await first_of(
            needed_elsewhere(self._membership.layer_choice, loaded.plan, loaded.engine.span.layers), stop.wait()
        )
        return needed if isinstance(needed, range) else None

    # -- hand over -----------------------------------------------------------------------------------------------------

    async def _hand_over(self, loaded: Loaded, needed: range | None) -> None:
        """Our sessions to others, and with `needed` what we say of ourselves to those layers."""
        if self._membership and needed is not None:
            self._membership.gossiper.say(
                partial(joining_record, self._config.role, self._addresses, loaded.plan, needed)
            )
        elif self._membership:
            await self._membership.gossiper.leave()  # Others come to fill the gap while sessions still move.
        await drain(loaded.service, loaded.health)


def _records(membership: SwarmMembership | None) -> list[PeerRecord]:
    return [signed.record for signed in membership.gossiper.records] if membership else []


async def _end_of(task: "asyncio.Task[None]") -> None:
    await task


def _say_ready(
    config: NodeConfig, source: Model, span: Span, address: Address, peer: PeerId, join: JoinToken
) -> None:
    """On one line, with what others need to join: the address, and a token that says who must answer there."""
    token = join.encode()
    layers = [span.layers.start, span.layers.stop]
    if config.json:
        says = {"address": str(address), "peer_id": peer, "join": token, "model": source.name, "layers": layers}
        print(json.dumps({"event": "ready", **says}), flush=True)
    else:
        what = "drafting with" if config.role is Role.DRAFTER else f"layers {layers[0]}:{layers[1]} of"
        quantisation = f" ({source.shape.quantisation})" if source.shape.quantisation else ""
        print(f"ready: {what} {source.name}{quantisation} on {address}", file=sys.stderr)
        print(f"join with --join {token}", file=sys.stderr, flush=True)


def stop_signal() -> asyncio.Event:
    """Set at SIGTERM. A second one cancels the task that calls this, as the first does for every other command."""
    told, task = asyncio.Event(), asyncio.current_task()
    assert task is not None
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: task.cancel() if told.is_set() else told.set())
    return told


async def drain(service: StageService, health: HealthService) -> None:
    """Take no more sessions, and wait until the others have moved elsewhere, but not for ever."""
    log.info("serving ends; sessions that are open have %.0f s to move elsewhere", DRAIN_SECONDS)
    await health.drain()
    try:
        async with asyncio.timeout(DRAIN_SECONDS):
            await service.drain()
    except TimeoutError:
        log.warning("some sessions have not moved; they end now")
