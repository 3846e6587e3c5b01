"""A node's weight sharing: it finds models with the help of peers, and offers its own to them."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from dsd_core.cli.events import Events
from dsd_core.errors import ModelNotFound
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Holding, PeerRecord, Role, SharingInfo
from dsd_core.model_settings import read_template, split_name
from dsd_core.network.access.founder import latest_order
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Transport
from dsd_core.planning.needs import SwarmModel, held_models, ordered_model
from dsd_core.system.tasks import in_background
from dsd_core.wire.v1 import weights_pb2_grpc
from dsd_engine.loader.find import (
    by_precedence,
    find_pinned,
    find_wanted,
    may_name_local_files,
    not_available_here,
    with_settings,
)
from dsd_engine.loader.shared_models import PeerModels, root_of, served_as
from dsd_engine.loader.siblings import AUTO
from dsd_engine.model.interface import Model, Span
from dsd_engine.weights.sharing.offer import FileRange
from dsd_engine.weights.sharing.peer_weights import PeerWeights
from dsd_node.node_config import NodeConfig
from dsd_node.placement.last_stage import expects_head
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.user_round import user_round
from dsd_node.rpc.late_services import LateServices
from dsd_node.serving_history import read_root, served_before, write_root
from dsd_node.sharing.copy_check import CopyCheck
from dsd_node.sharing.drafter_sizes import Sizes
from dsd_node.sharing.gateway_drafter import DrafterRequest, GatewayDrafter
from dsd_node.sharing.offers import Offers
from dsd_node.sharing.service import WeightService

HASHING_WAIT_SECONDS = 3600.0
"""How long a node waits for progress of its founder's hashing."""
BUSY_CHECK_SECONDS = 0.1
TRANSFER_GAP_SECONDS = 5.0


class WeightSharing:
    """`records` and `is_busy` are called on the event loop. The methods that find a model block, and run in a thread."""

    def __init__(
        self,
        config: NodeConfig,
        transport: Transport,
        seeds: Seeds,
        records: Callable[[], Sequence[PeerRecord]],
        is_busy: Callable[[], bool],
    ) -> None:
        async def list_records() -> Sequence[PeerRecord]:
            return records()

        is_wanted = seeds.anchor is not None if config.share_weights is None else config.share_weights
        self._is_on = is_wanted and config.role is Role.TARGET
        self._data_dir, self._seeds, self._joins = config.data_dir, seeds, bool(config.join)
        self._trusts_founder = seeds.anchor is not None or seeds.host == transport.peer_id
        """Whether a path in an order may be read here. A public swarm's host is a stranger to its volunteers."""
        self.is_on_one_machine = all(address.is_loopback for address, _ in Seeds.parse(config.join).peers or seeds.peers)
        """Whether all seeds run on this machine. The paths that its peers serve are then this node's too."""
        self._has_owners_names = config.model is not None or config.role is not Role.TARGET
        """Whether `find` gets the owner's names. If not, it gets the last served model's, which a stranger may have chosen."""
        self._peer, self._records, self._is_busy = transport.peer_id, records, is_busy
        self.is_outdated: Callable[[], bool] = lambda: False
        """Whether the founder may have replaced the weights that this node has from it. Set if the node then renews them."""
        self._was_busy, self._checked_at = False, -math.inf
        self._loop = asyncio.get_running_loop()
        # Saved peers were named by nobody, so none of them stands in for a founder.
        named = replace(seeds, peers=Seeds.parse(config.join).peers)
        peers = PeerWeights(transport, named, list_records, BannedPeers(config.data_dir), is_busy)
        self._fetcher = peers.fetcher
        self._models = PeerModels(peers, HASHING_WAIT_SECONDS, needs_tensors=True)
        self._copy = CopyCheck(self._models)
        self._offers = Offers(config.draft_head, self._was_busy_lately)
        self._service = WeightService(self._offers, transport, config.upload_megabits, is_busy)

        def founder() -> PeerId | None:
            order = latest_order(records(), seeds.anchor)
            return order.founder if order and order.founder != transport.peer_id else None

        def may_download() -> bool:
            order = latest_order(records(), seeds.anchor)
            return order is None or not order.is_stored_only

        events = Events(as_json=config.json and config.wait)
        offers = self._offers if self._is_on else None
        self.drafter = GatewayDrafter(self._models, offers, records, founder, events, may_download, config.data_dir)

    @property
    def is_transferring(self) -> bool:
        """Whether the drafter is being fetched, or a peer is downloading from this node."""
        return self.drafter.is_fetching or time.monotonic() - self._service.read_at < TRANSFER_GAP_SECONDS

    def add_to(self, services: LateServices) -> None:
        services.is_outdated = lambda: self.is_outdated()
        weights_pb2_grpc.add_WeightServiceServicer_to_server(self._service, services)  # type: ignore[arg-type]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._fetcher.attach()
        try:
            async with in_background(self.drafter.run()), in_background(self._copy.run()):
                yield
        finally:
            self._offers.close()
            await self._fetcher.close()

    def info(self, holding: Holding) -> SharingInfo:
        """Return the sharing fields of the record in which this node announces `holding`."""
        return self.drafter.stated_in(self._offers.info(holding), holding) if self._is_on else SharingInfo()

    def find(self, name: str | None, records: Sequence[PeerRecord], last_commit: str = "") -> Model:
        """Find the model `name`, or without one the first of the swarm's, or the embedded one. Raises DsdError.

        The settings that `name` does not state are the swarm's, or else those with which this node served the model last.
        Its own come first for the founder, since a member may have missed its latest order, and for a public swarm's node
        that joins nobody, since any stranger may be among its peers.
        """
        held = held_models(records)
        if not name:
            return self._find_widespread(held[0]) if held else find_wanted(None)
        name, asked = split_name(name)
        try:
            if not (self._trusts_founder or self.is_on_one_machine or self._has_owners_names) and may_name_local_files(name):
                raise not_available_here(name)
            model = find_pinned(name, held, last_commit)
        except ModelNotFound as error:
            model = self._from_peers(name, served_as(name, held), error)
        order, own = latest_order(records, self._seeds.anchor), served_before(self._data_dir)
        of_swarm = by_precedence(ordered_model(order.current) if order else None, held)
        leads = self._seeds.founder_proof or not (self._seeds.anchor or self._joins)
        known = [*own, *of_swarm] if leads else [*of_swarm, *own]
        model = self._models.fetch_template(with_settings(model, asked, known))
        return self._adopt(self._copy.checked(model, may_replace=False))

    def find_served(self, wanted: SwarmModel, root: str = "") -> Model:
        """Find a model of the swarm. `root` is from the founder's order, if that has one. Raises DsdError."""
        if not self._trusts_founder:
            _require_fingerprint(wanted)
        return self._open(wanted, root, reads_paths=self._trusts_founder)

    def _find_widespread(self, wanted: SwarmModel) -> Model:
        """Find the model that most peers serve. In a public swarm they are strangers, even to the host."""
        is_private = self._seeds.anchor is not None
        if not is_private:
            _require_fingerprint(wanted)
        return self._open(wanted, "", reads_paths=is_private or self.is_on_one_machine)

    def _open(self, wanted: SwarmModel, root: str, *, reads_paths: bool) -> Model:
        if root:  # The list of a hub model grows with the founder's layers, and nobody offers the ordered one any more.
            root = self._models.peers.vouched_for(wanted, 0.0).root or root
        model = self._models.find_served(wanted, root, reads_paths=reads_paths)
        return self._adopt(self._copy.checked(model, root, may_replace=True))

    def offer(self, model: Model) -> None:
        """Offer a model in the background. Call it again when more of its layers are on the disk. It is thread-safe."""
        if self._is_on:
            self._offers.add(model)

    def supply_drafter(self, plan: ServingPlan, span: Span) -> None:
        """Fetch the draft model that the plan names, if any, now that `span` is loaded. Call it on the event loop."""
        self._copy.served = plan.source
        choice, device = plan.sizing.drafter, plan.runtime.device.partition(",")[0]
        left = plan.summary(span)["drafter_bytes"]
        lacking, layout = 0 if left else plan.drafter_bytes, plan.layout_of(span)
        loan = str(plan.sizing.options.drafter_loan) if layout and layout.cache_beside_drafter else ""
        is_left_to_head = lacking > 0 and choice == AUTO and expects_head(plan, self._records())  # That is worth no warning.
        if not choice or is_left_to_head:
            self.drafter.follow(None)
        else:
            sizes = Sizes(plan.drafter_family, plan.gpu_bytes_per_second, partial(user_round, plan, self._peer))
            self.drafter.follow(DrafterRequest(plan.source, choice, device, lacking, left, loan, sizes))

    def withhold(self, *, is_withheld: bool) -> None:
        """Stop or resume sending weights to peers."""
        self._service.is_withheld = is_withheld

    def pause(self) -> None:
        """Stop following the served model. Its weights stay on offer, since the peers that take over may need them."""
        self.is_outdated = lambda: False
        self.drafter.last_served = None  # So it still lists the drafter, which keeps that on the disk.
        self.drafter.follow(None)

    async def root_of(self, model: Model) -> str:
        """Offer a model and return its root once it is hashed, or "" if it is not shared."""
        return await asyncio.wrap_future(self._offers.add(model)) if self._is_on else ""

    def offered_ranges(self) -> dict[bytes, FileRange]:
        return self._offers.ranges()

    def hashed_percent(self, model: Model) -> int:
        return self._offers.info(model.shape).hashed_percent

    def _from_peers(self, name: str, wanted: SwarmModel | None, error: ModelNotFound) -> Model:
        """Open a model that only peers have, or else the one that this node last received under that name."""
        try:
            if wanted is None:
                raise error
            return self._models.instead_of(error, wanted, name)
        except ModelNotFound:
            if not (root := read_root(self._data_dir, name)):
                raise
        return self._models.open(name, root)

    def _adopt(self, model: Model) -> Model:
        write_root(self._data_dir, model.name, root_of(model))
        if template := model.shape.settings.template:
            self._offers.add_template(read_template(template))
        return self._models.lan_first(model) if self._is_on else model

    def _was_busy_lately(self) -> bool:
        """Answer for the hashing thread, which may not ask `is_busy` itself."""

        def check() -> None:
            self._was_busy = self._is_busy()

        if time.monotonic() >= self._checked_at + BUSY_CHECK_SECONDS:
            self._checked_at = time.monotonic()
            self._loop.call_soon_threadsafe(check)
        return self._was_busy


def _require_fingerprint(wanted: SwarmModel) -> None:
    """Raise ModelNotFound unless a stranger shows that it has the weights that it names.

    A fine-tune may have its base's manifest, so a name would suffice to make this node serve its owner's private model.
    """
    if not wanted.fingerprint:
        cause = f"the swarm names {wanted.names[0][:100]!r} without the hash of its weights"
        raise ModelNotFound(cause, "name it with --model if you want to serve it")
