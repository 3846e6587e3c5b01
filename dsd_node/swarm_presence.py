"""The swarm half of a node: gossip, its relay, its reachability, shared weights, and its part in placement and switches."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

import grpc.aio

from dsd_core.activations.choice import AUTO, fixed_format
from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import OrderedModel, SwitchInfo
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.membership.relays import sole_relay
from dsd_core.model_settings import split_name
from dsd_core.network.access.voucher import vouch_for
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import RELAYED_SERVER_OPTIONS
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.planning.needs import wanted_model
from dsd_core.system.tasks import first_of, in_background
from dsd_core.wire.activations import Activations
from dsd_core.wire.v1 import peer_pb2_grpc
from dsd_engine.loader.find import pinnable
from dsd_engine.weights.hub.names import announced_name
from dsd_node.draft_head import OFF
from dsd_node.forecast.resources import resources_of
from dsd_node.limits.quotas import Quotas
from dsd_node.listening import bind
from dsd_node.membership.activations_choice import ActivationsChoice
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.machine_report import MachineReport
from dsd_node.membership.own_record import OwnRecord, joining_record, relay_record, serving_record
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.membership.usefulness import UsefulnessWatch
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import CurrentModel, Move
from dsd_node.placement.hand_over import hand_over
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.model_choice import choose_model
from dsd_node.placement.moves import Mover
from dsd_node.placement.second_model import served_name
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.shortfall_message import warn_of_shortfall_before_download
from dsd_node.placement.speed_test import measure_speed
from dsd_node.placement.traffic_report import TrafficReport
from dsd_node.presence import Presence
from dsd_node.reachability.address_watch import watch_address
from dsd_node.reachability.monitor import ReachabilityMonitor, RelaysFull
from dsd_node.reachability.system_firewall import watch_local_network
from dsd_node.rebalance_order import RebalanceOrder
from dsd_node.relay.server import Relay
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import LateServices
from dsd_node.serving_history import read_last_layers
from dsd_node.sharing.weight_sharing import WeightSharing
from dsd_node.span_loader import SpanLoader
from dsd_node.span_services import Loaded
from dsd_node.switching.participation import Participation, Planner

SEED_ROUNDS = 30.0
"""Gossip rounds that a node waits to learn the swarm's model and layers from its seeds, which may still be starting."""
LAN_ROUNDS = 3.0
"""Gossip rounds that a node waits to discover LAN peers. The wait is short because the first node of a swarm finds none."""
REVISION_ROUNDS = 5.0
"""Rounds of gossip that a node waits for named peers if it needs only the model's revision from them."""
DEPENDANTS_ROUNDS = 5.0
"""Gossip rounds between two checks of who needs this relay. It changes only when machines join or leave."""
LEAVE_ROUNDS = 2.0
"""Gossip rounds for which a paused node's last record stands. Peers learn from it which layers have gone, and why."""


class SwarmPresence(Presence):
    """A node with an identity. All of this keeps running while the node moves to other layers or models."""

    sharing: WeightSharing
    rebalance_order: RebalanceOrder

    def __init__(
        self,
        config: NodeConfig,
        transport: Secure,
        status: NodeStatus,
        *,
        seeds: Seeds,
        late: LateServices,
        admission: Admission,
        quotas: Quotas,
        banned: BannedPeers,
        metrics: Metrics,
        is_busy: Callable[[], bool],
    ) -> None:
        config = config.for_swarm(is_private=seeds.anchor is not None)
        super().__init__(config, transport, status)
        self._transport = transport
        self._seeds = seeds
        self._late = late
        self._admission = admission
        self._quotas = quotas
        self._banned = banned
        self._metrics = metrics
        self._membership = membership = SwarmMembership(transport, seeds, config.data_dir, config.round_seconds)
        membership.gossiper.calls.on_exchanged = metrics.on_gossip
        self._choice = LayerChoice(transport.peer_id, membership.gossiper, config.round_seconds)
        status.records, status.departed = self.records, lambda: membership.gossiper.departed
        self._report = MachineReport(config, status, membership.gossiper, is_private=seeds.anchor is not None, metrics=metrics)
        self._voucher = vouch_for(transport.peer_id, Identity.load_or_create(config.beside)) if config.beside else b""
        self._traffic = TrafficReport(config, transport, membership.gossiper, self._choice)
        self._choice.survey = self._traffic.wait_for_survey
        admission.on_session = self._traffic.on_session
        self.sharing = WeightSharing(config, transport, seeds, self.records, is_busy)
        self._switching = Participation(config, seeds, transport.identity, membership, self.sharing)
        self._activations: ActivationsChoice | None = None
        self._serving_record: Callable[[], OwnRecord] | None = None
        self.rebalance_order = RebalanceOrder(self._choice, self._switching.latest_order)
        self._kept_record: Callable[[], OwnRecord]
        """The record of the span that was last unloaded for lack of requests."""
        self._reachability: ReachabilityMonitor
        """The monitor exists once `join` has returned."""

    @property
    def endpoints(self) -> Endpoints:
        return self._reachability.endpoints

    @property
    def is_switching(self) -> bool:
        return bool(self._switching.follower and self._switching.follower.is_preparing)

    @property
    def has_served_before(self) -> bool:
        return bool(self._membership.earlier_model)

    @property
    def has_seeds(self) -> bool:
        return self._membership.has_seeds or self._membership.has_code

    def records(self) -> list[PeerRecord]:
        return self._choice.all_records

    def _is_private_member(self, peer: PeerId) -> bool:
        """Return whether the swarm is private, and `peer` is one of its nodes that is neither revoked nor banned."""
        access = self._transport.access
        if not access.is_private or peer in self._banned:
            return False
        return any(record.peer == peer and access.admits_node(record) for record in self._choice.known_records)

    def activations(self) -> Activations | None:
        return fixed_format(self._activations.current() or AUTO) if self._activations else super().activations()

    def _advertised_activations(self) -> str | None:
        setting = self._activations.current() if self._activations else None
        # Planners take "fp32" as uncompressed, and joining nodes do not adopt it.
        return Activations.FP32 if setting == AUTO and self._config.deterministic else setting

    # -- join ----------------------------------------------------------------------------------------------------------

    async def join(self, port: int, cleanup: AsyncExitStack) -> None:
        self._port = port
        config, membership, transport = self._config, self._membership, self._transport
        relay = self._relay = Relay(transport, membership.swarm, config.relay, self._metrics, membership.is_diallable)
        relay.add_to(self._late)  # type: ignore[arg-type]
        peers = PeerService(membership.gossiper, self.weight_check.is_damaged)
        peer_pb2_grpc.add_PeerServiceServicer_to_server(peers, self._late)  # type: ignore[arg-type]
        self.sharing.add_to(self._late)
        self._switching.add_to(self._late)
        membership.gossiper.sharing = self.sharing.info
        await cleanup.enter_async_context(self.sharing.running())
        # Relayed connections need other timeouts, which gRPC sets per server.
        server = grpc.aio.server(options=RELAYED_SERVER_OPTIONS, interceptors=[self._admission], handlers=[self._late])
        relayed = Address("127.0.0.1", bind(server, transport, Address("127.0.0.1", 0)))
        await server.start()
        cleanup.push_async_callback(server.stop, None)  # Its tunnels have ended by then.
        await cleanup.enter_async_context(relay.beside(Address(config.listen.host, port)))
        self._reachability = ReachabilityMonitor(config, transport, membership, port, relay, relayed)
        await cleanup.enter_async_context(in_background(self._stay_in_swarm()))
        await cleanup.enter_async_context(in_background(watch_address(config, transport, membership.gossiper, self._status)))
        await cleanup.enter_async_context(in_background(watch_local_network(config, self._status)))
        cleanup.push_async_callback(self._traffic.close)
        address = self.endpoints.addresses[0]
        self._status.report_listening(address, transport.peer_id, membership.token(address))
        watch = UsefulnessWatch(config, self._seeds.peers, transport, membership, self._status)
        watch.order = self._switching.latest_order
        watch.last_error = self._switching.last_error
        await cleanup.enter_async_context(watch.running())

    async def _stay_in_swarm(self) -> None:
        gossip = self._membership.run(self.endpoints.addresses[0], on_lan=self._config.lan)
        await first_of(gossip, self._reachability.run(), self._report.run(), self._watch_dependants())

    async def _watch_dependants(self) -> None:
        """Report whether this is the swarm's only relay, so that its owner is warned when stopping it."""
        was_sole = False
        while True:
            await asyncio.sleep(DEPENDANTS_ROUNDS * self._config.round_seconds)
            sole = sole_relay(self.records())
            if (sole is not None and sole[0].peer == self._peer) != was_sole:
                was_sole = not was_sole
                self._status.report_sole_relay(is_sole=was_sole)

    async def require_reachable(self) -> None:
        await self._status.retry(self._reachability.require_reachable, always_after=(RelaysFull,))

    # -- choose --------------------------------------------------------------------------------------------------------

    async def choose_model(self) -> tuple[str | OrderedModel | None, list[PeerRecord]]:
        config, membership, rounds = self._config, self._membership, self._discovery_rounds()
        (name, asked), (earlier_name, earlier) = split_name(config.model or ""), split_name(membership.earlier_model)
        is_restart = config.layers is not None and name != "" and announced_name(name) == earlier_name
        if is_restart and not (self._seeds.anchor or pinnable(name)):  # Only a running seed can have newer settings.
            await first_of(membership.wait_for_gossip(rounds), membership.until_a_seed_fails())
            rounds = 0.0
        model, records = await choose_model(config, membership, self._choice, self._status, rounds)
        if is_restart and not wanted_model(records):
            model = f"{name}{asked.over(earlier)}"
        ordered = self._switching.first_model()
        if ordered:
            self._status.fell_back_to_toy = False
        return ordered or model, records

    def stays_behind(self, model: str | OrderedModel | None, error: DsdError) -> bool:
        return self._switching.stays_behind(model, error)

    def _discovery_rounds(self) -> float:
        """Return how many gossip rounds to wait for peers before starting alone."""
        config, membership = self._config, self._membership
        is_configured = config.model is not None and config.layers is not None
        if is_configured and not pinnable(split_name(config.model or "")[0]):
            # Only the model's settings depend on other peers, and a private swarm's founder vouches for the weights.
            is_vouched = self._seeds.anchor and not self._seeds.founder_proof and membership.has_seeds
            return LAN_ROUNDS if is_vouched or (config.join and not self._seeds.founder_proof) else 0.0
        if membership.has_code and (config.model or membership.model):
            return LAN_ROUNDS  # It may be the founder, or restart at the same time as its peers, which then have no record.
        if membership.has_seeds or membership.has_code:
            return REVISION_ROUNDS if is_configured else SEED_ROUNDS
        return LAN_ROUNDS if config.lan and not config.listen.is_loopback else 0.0

    async def claim_layers(self, plan: ServingPlan, records: list[PeerRecord]) -> tuple[ServingPlan, range]:
        config, membership = self._config, self._membership
        self._activations = ActivationsChoice(config.activations, plan.source.shape, self.records, joins=membership.has_seeds)
        membership.gossiper.activations = self._advertised_activations
        self._report.pair(served_name(plan.sizing.second_model), self._voucher)
        self._report.offer(resources_of(plan, wants_head=config.draft_head != OFF))
        self._report.use(plan.runtime.gpus, plan.memory)  # Peers compare their GPUs while they claim layers.
        self._switching.order_first(plan)
        claim = partial(self._claim, plan)
        self._traffic.begin(plan.source.shape)
        if config.layers is not None:
            layers = parse_layers(config.layers)
        else:
            is_alone = not plan.members(records)
            plan = await asyncio.to_thread(self._measured, plan, is_alone=is_alone)
            if plan.last_layers is None and is_alone and self._seeds.anchor:
                self._traffic.use.presume_user()
            layers = await self._choice.settle(plan, claim)
            await asyncio.to_thread(warn_of_shortfall_before_download, plan, layers, self.records())
        membership.model = f"{plan.source.name}{plan.source.shape.settings}"
        self._choice.announce(partial(claim, layers), **plan.sizes())
        return plan, layers

    def claim_drafter(self, plan: ServingPlan) -> None:
        self._report.use(plan.runtime.gpus, plan.memory)
        self._membership.gossiper.announce(partial(self._claim, plan, plan.all_layers))

    def _claim(self, plan: ServingPlan, layers: range) -> OwnRecord:
        return joining_record(self._config.role, self.endpoints.addresses, plan, layers)

    def _measured(self, plan: ServingPlan, *, is_alone: bool) -> ServingPlan:
        """Add this machine's speed, its earlier layers and its bans to `plan`. Runs in a thread."""
        # Alone and with nothing to download, a node has timed its real layers before any peer needs to know its speed.
        speed = None if is_alone and plan.runtime.is_at_hand(plan.all_layers) else measure_speed(plan)
        last = read_last_layers(self._config.data_dir, plan.source.shape.files_hash)
        return replace(plan, speed=speed, last_layers=last, banned=self._banned, is_public=not self._seeds.anchor)

    # -- serve and move ------------------------------------------------------------------------------------------------

    async def follow(self, current: CurrentModel, loader: SpanLoader, planner: Planner, cleanup: AsyncExitStack) -> None:
        for job in self._switching.jobs(self._choice, current, loader, planner, self._status):
            await cleanup.enter_async_context(in_background(job))
        if self._config.role is Role.TARGET and self._config.layers is None:
            self.mover = Mover(
                self._choice,
                current,
                loader.download,
                lambda span: self._claim(current.plan, span),
                self._switching.follower,
                self._traffic.quiet_rounds,
                self.rebalance_order.is_given,
            )
            cleanup.push_async_callback(self.mover.close)
        cleanup.push_async_callback(self._membership.gossiper.leave)

    def offer_weights(self, plan: ServingPlan) -> None:
        self.sharing.offer(plan.source)

    def announce_serving(self, current: CurrentModel, loaded: Loaded, layout: str) -> JoinToken:
        config, addresses = self._config, self.endpoints.addresses
        source, scheduler, service = loaded.plan.source, loaded.scheduler, loaded.service
        drafter = None if current.has_switched else current.config.recommend_drafter
        if config.role is Role.TARGET:  # A restart would take a draft model for the swarm's.
            self._membership.model = f"{source.name}{source.shape.settings}"
        links = service.worker_links
        links.enable(self._port, self._is_private_member)
        self._report.link_problem = lambda: links.problem
        self.sharing.supply_drafter(loaded.plan, scheduler.span)
        self._report.pair(served_name(loaded.plan.sizing.second_model), self._voucher)
        self._report.offer(resources_of(current.plan, wants_head=config.draft_head != OFF))
        self._report.use(loaded.plan.runtime.gpus, loaded.plan.memory, layout)

        def own_record() -> OwnRecord:
            record = serving_record(config.role, addresses, service.sessions.state, source, scheduler, self._quotas)
            return record.recommending(drafter, self.records())

        if self.mover:
            self.mover.note_speed(scheduler.span.layers, scheduler.costs)
        self._choice.announce(own_record, next_span=None, is_ready=False)
        self._serving_record = own_record
        return self._membership.token(addresses[0])

    async def measure_links(self, loaded: Loaded) -> None:
        if self._config.role is Role.TARGET:
            await self._traffic.while_serving(loaded.plan.source.shape, loaded.scheduler, loaded.service)

    def keep_place(self) -> None:
        if self._serving_record:
            record = self._serving_record()
            self._serving_record, self._kept_record = None, lambda: record
        self._choice.announce(self._kept_record, next_span=None, is_ready=False)

    def begin(self, current: CurrentModel, move: Move) -> None:
        self._serving_record = None  # It refers to the span.
        if self.mover:
            self.mover.begin(move)
        else:
            current.begin(move)
            self._choice.announce(partial(self._claim, move.plan, move.layers), **move.plan.sizes())

    def go_back(self, current: CurrentModel, earlier: Move, error: DsdError) -> None:
        if self.mover:
            self.mover.go_back(earlier, error)
        else:
            self.begin(current, earlier)

    async def hand_over(self, plan: ServingPlan, seconds: float, *, is_pause: bool = False) -> None:
        if self._config.role is Role.TARGET and seconds > 0:
            await hand_over(self._choice, plan, seconds, may_be_awaited=bool(self._seeds.anchor) and not is_pause)

    async def leave(self) -> None:
        self._choice.advertise(next_span=None, is_ready=False)
        self._report.publish()  # The last record says why.
        await self._choice.leave()  # Peers can fill the gap while sessions are migrating.

    def withhold_traffic(self, *, is_withheld: bool) -> None:
        self._relay.withhold(is_withheld=is_withheld)
        self.sharing.withhold(is_withheld=is_withheld)

    @asynccontextmanager
    async def only_relaying(self) -> AsyncIterator[None]:
        gossiper = self._membership.gossiper
        await self._traffic.close()
        self.mover = self._serving_record = None
        self._choice.withdraw()
        self.sharing.pause()
        self._report.offer(None)
        self._report.use((), 0)
        if any(record.peer == self._peer for record in self.records()):
            await gossiper.leave()
            await asyncio.sleep(LEAVE_ROUNDS * self._config.round_seconds)
        if self._switching.follower:
            gossiper.answer_order(SwitchInfo())
        gossiper.announce(partial(relay_record, self.endpoints.addresses))
        try:
            yield
        except asyncio.CancelledError:
            await gossiper.leave()
            raise
