"""The one owner of the model that a node holds, and the moves that change it."""

from dataclasses import dataclass
from enum import Enum, auto

from dsd_core.membership.record import ModelIdentity, is_same_model
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan


class Cause(Enum):
    """Why a node loads a span."""

    START = auto()
    SPLIT = auto()
    """The nodes of a small swarm have agreed on another split."""
    DEMAND = auto()
    """A large swarm needs other layers more."""
    SWITCH = auto()
    """The founder has ordered another model."""
    SETTINGS = auto()
    """The owner has changed the memory budget or the sizing."""
    IDLE = auto()
    """The span is unloaded for lack of requests, and loaded again for the next."""
    MEMORY = auto()
    """Another program has returned the GPU's memory."""
    DAMAGE = auto()
    """A span file is damaged, and loading it again repairs it."""


@dataclass(frozen=True, slots=True)
class Move:
    """A span to load in place of the present one."""

    plan: ServingPlan
    layers: range
    cause: Cause
    config: NodeConfig | None = None
    """The settings that `plan` was made with, if they differ from the present ones."""

    @property
    def changes_plan(self) -> bool:
        return self.cause in (Cause.SWITCH, Cause.SETTINGS, Cause.MEMORY)


class CurrentModel:
    """The plan, layers and settings that a node serves or is loading. Only `begin` changes them."""

    def __init__(self, plan: ServingPlan, layers: range, config: NodeConfig) -> None:
        self.first = plan
        """The plan that the node started with."""
        self.measured = plan
        """The latest plan that saw the machine's memory while no model took a part."""
        self._plan, self._layers, self._config = plan, layers, config

    @property
    def plan(self) -> ServingPlan:
        return self._plan

    @property
    def layers(self) -> range:
        return self._layers

    @property
    def config(self) -> NodeConfig:
        return self._config

    @property
    def has_switched(self) -> bool:
        """Whether this is another model than the one that the node's options were given for."""
        return not self.holds(self.first.source.shape)

    def holds(self, model: ModelIdentity) -> bool:
        return is_same_model(self._plan.source.shape, model)

    def as_move(self, cause: Cause) -> Move:
        """Return the move that loads the present span again."""
        return Move(self._plan, self._layers, cause, self._config)

    def begin(self, move: Move) -> None:
        self._plan, self._layers, self._config = move.plan, move.layers, move.config or self._config
