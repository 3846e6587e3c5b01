"""A node in its swarm's switches of model: it passes orders on, follows them, and gives them if it is the founder."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from dsd_core.errors import DsdError
from dsd_core.membership.orders import PUBLIC_PROOF, Order, OrderedModel
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.network.access.founder import is_restored, next_sequence, sign_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_core.waiting import reason_to_wait
from dsd_core.wire.v1 import switch_pb2_grpc
from dsd_engine.loader.find import may_name_local_files
from dsd_engine.loader.shared_models import peer_file_of
from dsd_engine.model.interface import Model
from dsd_engine.weights.sharing.peer_weights import vouched_for
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import CurrentModel
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.rpc.late_services import LateServices
from dsd_node.serving_history import ordered_model_of, read_last_layers
from dsd_node.sharing.weight_sharing import WeightSharing
from dsd_node.span_loader import SpanLoader
from dsd_node.switching.coordinator import Coordinator
from dsd_node.switching.demand import SwitchService
from dsd_node.switching.fit import most_memory
from dsd_node.switching.follower import Follower
from dsd_node.switching.hosting import agrees_to_follow, follows_host
from dsd_node.switching.order_book import OrderBook

Planner = Callable[[str | OrderedModel], ServingPlan]
"""A function that finds a model and plans it for this machine. It is called in a worker thread."""


class Participation:
    """Decides which parts of a switch one node takes."""

    def __init__(
        self, config: NodeConfig, seeds: Seeds, identity: Identity, membership: SwarmMembership, sharing: WeightSharing
    ) -> None:
        self._book = OrderBook(membership.gossiper, config.data_dir)
        self._anchor = seeds.anchor
        self._is_public = seeds.anchor is None
        self.follower: Follower | None = None
        self._config = config
        self._membership = membership
        self._identity = identity
        self._sharing = sharing
        proof = PUBLIC_PROOF if self._is_public and seeds.host == identity.peer_id else seeds.founder_proof
        self._proof = proof if config.role is Role.TARGET else None
        access = membership.gossiper.access
        self._service = SwitchService(config.data_dir, config.round_seconds, access, is_founder=self._proof is not None)
        self._resumes_order = self._proof is not None and not config.model and is_restored(config.data_dir, self._proof)
        """Whether this is a restored founder, whose saved model may be outdated, or a path on the lost machine."""
        is_free = config.model is None or self._proof is not None
        self._is_volunteer = self._is_public and self._proof is None
        self._follows = is_free and config.layers is None and config.role is Role.TARGET
        if self._is_volunteer:
            self._follows = follows_host(config)
        self._failed_order: Order | None = None
        """The order whose model this volunteer could not start with."""

    def latest_order(self) -> Order | None:
        return self._book.latest()

    def last_error(self) -> str:
        return self.follower.last_error if self.follower else ""

    def add_to(self, services: LateServices) -> None:
        if self._is_public:  # Strangers may neither list a machine's models nor ask for one.
            return
        switch_pb2_grpc.add_SwitchServiceServicer_to_server(self._service, services)  # type: ignore[arg-type]

    def first_model(self) -> str | OrderedModel | None:
        """Return the model to start with, or None to take the one that most peers serve."""
        order = self._book.latest()
        if self._is_volunteer:
            return self._config.model or self._volunteers_model(order)
        if order and self._resumes_order:
            return order.current
        if self._proof and self.follower:  # It resumes after a pause, and may have switched since it was given its model.
            return self._membership.model
        if self._config.model or not self._follows:
            return self._config.model
        if self._proof and self._membership.model:
            return self._membership.model
        if order is None or (order.is_public and not order.switched_by):  # The host's options have forgotten that model.
            return None
        return order.current

    def _volunteers_model(self, order: Order | None) -> str | OrderedModel | None:
        """Return the host's model, unless the volunteer keeps the one that it served last."""
        if self._config.role is not Role.TARGET:
            return None
        has_failed = order is not None and order == self._failed_order
        if self._membership.model and (has_failed or not self._starts_with_swarms_model()):
            return self._membership.model
        if order is None:
            return None
        is_own_file = self._sharing.is_on_one_machine and may_name_local_files(order.current.name)
        return None if is_own_file else order.current

    def _starts_with_swarms_model(self) -> bool:
        """Fixed layers suit one model, so their node takes another only at a start that names the swarm again."""
        config = self._config
        return self._follows or (bool(config.join) and agrees_to_follow(config.follow, config.data_dir))

    def stays_behind(self, model: str | OrderedModel | None, error: DsdError) -> bool:
        """Note that the start with `model` has failed, and return whether `first_model` now has the earlier one instead.

        A returning volunteer then idles as if it had been running at the switch, and is there for the next.
        """
        if not (self._is_volunteer and isinstance(model, OrderedModel) and self._membership.model) or reason_to_wait(error):
            return False
        self._failed_order = self._book.latest()
        return True

    def order_first(self, plan: ServingPlan) -> None:
        """Sign a new swarm's first order, before its founder claims layers.

        A machine that has only the join code learns from the order who the founder is, and so whose weights to trust.
        """
        if self._proof and not self._resumes_order and self._book.latest() is None:
            sequence = next_sequence(0, supersedes_unknown=True)
            order = Order(self._identity.peer_id, self._proof, sequence, ordered_model_of(plan, ""))
            self._book.add(sign_order(self._identity, order))

    def jobs(
        self, choice: LayerChoice, current: CurrentModel, loader: SpanLoader, planner: Planner, status: NodeStatus
    ) -> list[Coroutine[Any, Any, None]]:
        """Create the follower, and return what must run for as long as the node does. It has not loaded anything yet."""
        coordinator = None

        def plan_later(model: str | OrderedModel) -> ServingPlan:
            self._sharing.offer(current.plan.source)  # or models that were only considered would displace it
            known = coordinator.plan_of(model) if coordinator and isinstance(model, OrderedModel) else None
            plan = known or planner(model)
            last = read_last_layers(self._config.data_dir, plan.source.shape.files_hash)
            return replace(plan, last_layers=last, banned=current.first.banned, is_public=self._is_public)

        self._service.memory_bytes = lambda: most_memory(current.config.memory, current.plan)
        jobs = [self._book.run(self._config.round_seconds)]
        if self._proof:
            coordinator = Coordinator(
                identity=self._identity,
                proof=self._proof,
                choice=choice,
                book=self._book,
                current=current,
                demand=self._service,
                resolve=plan_later,
                root_of=self._sharing.root_of,
                hashed_percent=self._sharing.hashed_percent,
                on_switched=status.report_switch,
            )
            was_paused = self.follower is not None
            jobs.append(coordinator.run(self._config.data_dir, resumes_order=self._resumes_order or was_paused))
        if self._follows:

            def newer() -> str | None:
                return newer_root(current.plan.source, choice.known_records, self._anchor)

            self._sharing.is_outdated = lambda: newer() is not None
            self.follower = Follower(choice, self._membership.gossiper, self._book, current, loader, plan_later, newer)
            jobs.append(self.follower.run())
        return jobs


def newer_root(model: Model, records: Sequence[PeerRecord], anchor: Anchor | None) -> str | None:
    """Return the root that has replaced that of `model`, "" while the founder hashes its file, or None if it is current.

    An edit that the fingerprint does not sample leaves a model's identity as it was, so no switch is ordered. Only the root
    of its hash list changes.
    """
    file = peer_file_of(model)
    if file is None or file.listed.origin:  # The list of a hub model grows, but its weights stay.
        return None
    info = vouched_for(model.shape, records, anchor, None)
    if not info.root:
        return "" if info.is_hashing else None
    return None if info.root == file.model.root else info.root
