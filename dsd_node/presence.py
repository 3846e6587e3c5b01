"""A node's presence on the network beside its stage. Without TLS that is only an address: there are no signed records."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from dsd_core.activations.choice import AUTO, fixed_format
from dsd_core.errors import DsdError
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import PeerRecord, Reachability
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.transport import Transport
from dsd_core.wire.activations import Activations
from dsd_node.listening import addresses_of
from dsd_node.membership.endpoints import Endpoints
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import CurrentModel, Move
from dsd_node.placement.model_choice import choose_model
from dsd_node.placement.moves import Mover
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.rebalance_order import RebalanceOrder
from dsd_node.sharing.weight_sharing import WeightSharing
from dsd_node.span_loader import SpanLoader
from dsd_node.span_services import Loaded
from dsd_node.switching.participation import Planner
from dsd_node.weight_check import WeightCheck


class Presence:
    """A node without peers. `SwarmPresence` adds gossip, placement and switches. The methods are in the order of their use."""

    def __init__(self, config: NodeConfig, transport: Transport, status: NodeStatus) -> None:
        self._config = config
        self._peer = transport.peer_id
        self._status = status
        self._port = 0
        self.weight_check = WeightCheck()
        self.sharing: WeightSharing | None = None
        self.mover: Mover | None = None
        """Present if the swarm chooses this node's layers."""
        self.rebalance_order: RebalanceOrder | None = None
        """Present if the node can have peers."""

    @property
    def endpoints(self) -> Endpoints:
        return Endpoints(Reachability.UNTESTED, addresses_of(self._config, self._port))

    @property
    def is_switching(self) -> bool:
        """Whether the node is preparing to serve another model."""
        return False

    @property
    def has_seeds(self) -> bool:
        """Whether the node was told of a swarm, now or at an earlier start."""
        return False

    @property
    def has_served_before(self) -> bool:
        """Whether an earlier start has served a model in a swarm."""
        return False

    def is_reachable(self) -> bool:
        return self.endpoints.reachability is not Reachability.UNREACHABLE

    def records(self) -> list[PeerRecord]:
        """Return the records of the live members, this node's included."""
        return []

    def activations(self) -> Activations | None:
        """Return the node's fixed format of hidden states, or None if that follows the link."""
        return fixed_format(self._config.activations or AUTO)

    async def join(self, port: int, cleanup: AsyncExitStack) -> None:
        """Become known, now that the server listens on `port`."""
        self._port = port

    async def require_reachable(self) -> None:
        """Wait for a path by which peers can reach this node. Raises NoPeers if there is none."""

    async def choose_model(self) -> tuple[str | OrderedModel | None, list[PeerRecord]]:
        """Return the model to start with, and the peers' records. None is the swarm's model, or else the toy model."""
        return await choose_model(self._config, None, None, self._status, 0.0)

    def stays_behind(self, model: str | OrderedModel | None, error: DsdError) -> bool:
        """Note that the start with `model` has failed, and return whether `choose_model` now has another."""
        return False

    async def claim_layers(self, plan: ServingPlan, records: list[PeerRecord]) -> tuple[ServingPlan, range]:
        """Return the plan with what was measured for it, and the layers to start with. Raises OutOfCapacity or InvalidSpan."""
        return plan, plan.layers(self._peer) if self._config.layers is None else parse_layers(self._config.layers)

    def claim_drafter(self, plan: ServingPlan) -> None:
        """Announce that this node is loading a draft model."""

    async def follow(self, current: CurrentModel, loader: SpanLoader, planner: Planner, cleanup: AsyncExitStack) -> None:
        """Take part in placement and in switches from now on."""

    def offer_weights(self, plan: ServingPlan) -> None:
        """Let peers download what this machine has of the plan's model."""

    def announce_serving(self, current: CurrentModel, loaded: Loaded, layout: str) -> JoinToken:
        """Announce that this node is serving, and return its join token."""
        return JoinToken(((self.endpoints.addresses[0], self._peer),))

    async def measure_links(self, loaded: Loaded) -> None:
        """Keep the bandwidths of the stage's links current, until cancelled."""
        await loaded.service.links.run(dict, loaded.service.sessions.is_idle)

    def keep_place(self) -> None:
        """Go on announcing the span as it is now, although it is about to be unloaded."""

    def begin(self, current: CurrentModel, move: Move) -> None:
        """Make `move` the current one, and announce that the node is reloading."""
        current.begin(move)

    def go_back(self, current: CurrentModel, earlier: Move, error: DsdError) -> None:
        """Begin `earlier`, because the current span did not load."""
        self.begin(current, earlier)

    async def hand_over(self, plan: ServingPlan, seconds: float, *, is_pause: bool = False) -> None:
        """Wait up to `seconds` until the peers serve the model without this node, if they can."""

    async def leave(self) -> None:
        """Announce that the node is draining."""

    def withhold_traffic(self, *, is_withheld: bool) -> None:
        """Stop or resume relaying and sending weights, which a paused node otherwise goes on with."""

    @asynccontextmanager
    async def only_relaying(self) -> AsyncIterator[None]:
        """Forget the span, and be a member without a model. After the block the node starts again with `choose_model`."""
        yield
