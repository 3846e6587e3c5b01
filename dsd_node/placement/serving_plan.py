"""Selection of the model and the layers that a node serves, from its memory budget and the swarm's needs."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from dsd_core.backends.find import find_pinned, find_wanted
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import PeerRecord, PlacementInfo, Role, State, is_same_model
from dsd_core.model.host_memory import usable_bytes
from dsd_core.model.interface import Model, Runtime
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.pipelines.members import Member, Speed, median_speed, members_of
from dsd_core.pipelines.needs import SwarmModel, held_models, ordered_model
from dsd_core.pipelines.placement import ModelSize
from dsd_core.pipelines.rebalancing import Rebalancer
from dsd_core.pipelines.splits import reach_of
from dsd_core.wire.orders import MAX_REACH_LAYERS
from dsd_node.sizing import DEFAULT_SIZING, SESSION_POSITIONS, SESSIONS, Sizing

__all__ = ["SESSIONS", "SESSION_POSITIONS", "ServingPlan", "plan_serving"]


@dataclass(frozen=True, slots=True)
class ServingPlan:
    """A model, with the runtime and the memory budget that this machine has for it."""

    source: Model
    runtime: Runtime
    size: ModelSize
    memory: int
    """The memory budget for weights and KV cache, in bytes."""
    host_memory: int | None = None
    """The budget for what a span needs of the host's memory at its peak; None if `memory` is the only limit."""
    speed: Speed | None = None
    """The result of the speed test; None for the swarm's median."""
    last_layers: range | None = None
    """The span that the node served before it was restarted."""
    banned: BannedPeers = field(default_factory=lambda: BannedPeers(None))
    """The peers that this node refuses, and so cannot form a pipeline with."""
    weight_bytes: int = 0
    """The whole model's weights, on the device and beside it."""

    @property
    def all_layers(self) -> range:
        return range(self.source.shape.num_layers)

    def layers(
        self, peer: PeerId, records: Iterable[PeerRecord] = (), elders: frozenset[PeerId] = frozenset()
    ) -> range:
        """Return the span that `peer` should load, given the swarm's `records`. Raises OutOfCapacity if no layer fits."""
        members = {member.peer: member for member in self.members(records)}
        claimed = members.pop(peer, None) or Member(peer, range(0), Speed(0.0), is_serving=False)
        members[peer] = replace(claimed, speed=self.speed or median_speed(members.values()), reach=self.offer().reach)
        ordered = [members[each] for each in sorted(members)]
        return self.rebalancer(peer).first_span(ordered, elders, self.last_layers, on_gpu=self.runtime.device != "cpu")

    def members(self, records: Iterable[PeerRecord]) -> list[Member]:
        """Describe the nodes with which this one can form a pipeline."""
        shape = self.source.shape
        targets = (record for record in records if record.role is Role.TARGET and record.state is not State.DRAINING)
        same = (record for record in targets if is_same_model(record.holding, shape) and record.peer not in self.banned)
        kind = shape.num_layers, self.runtime.dtype.value
        return members_of(record for record in same if (record.holding.num_layers, record.holding.dtype) == kind)

    def rebalancer(self, peer: PeerId) -> Rebalancer:
        return Rebalancer(peer, self.size, self.memory, self.host_memory)

    def sizes(self) -> dict[str, Any]:
        """Return the fields of `PlacementInfo` from which clients tell how much memory the swarm lacks."""
        size = self.size
        end_bytes = max(size.embedding, size.head) + size.buffers
        return {"layer_bytes": max(size.layers), "end_bytes": end_bytes, "model_bytes": self.weight_bytes}

    def offer(self) -> PlacementInfo:
        """Return what a node with automatic placement advertises: its speed, and the spans that fit."""
        speed = self.speed or Speed(0.0)
        reach = reach_of(self.size, self.memory, self.host_memory) if len(self.all_layers) <= MAX_REACH_LAYERS else b""
        return PlacementInfo(speed.layer_seconds, speed.head_seconds, reach)


class PeerSource(Protocol):
    """Finds models whose weights may come from peers. The methods block."""

    def find(self, name: str | None, held: Sequence[SwarmModel], last_commit: str = "") -> Model: ...

    def find_served(self, wanted: SwarmModel, root: str = "") -> Model: ...


def plan_serving(
    model: str | OrderedModel | None,
    device: str,
    dtype: str,
    memory: int | None,
    records: Iterable[PeerRecord],
    last_commit: str = "",
    sizing: Sizing = DEFAULT_SIZING,
    peers: PeerSource | None = None,
) -> ServingPlan:
    """Resolve the model, runtime and memory budget of a node. This downloads headers but no weights.

    `model=None` selects the swarm's model, or else the embedded one. `memory=None` uses the free memory, less some headroom.
    `last_commit` is the hub commit at which this node last served `model`.

    Raises ModelNotFound, UnsupportedModel, InvalidWeights or UsageError.
    """
    held = [ordered_model(model)] if isinstance(model, OrderedModel) else held_models(records)
    wanted = held[0] if held else None
    if isinstance(model, OrderedModel):
        source = peers.find_served(held[0], model.weights_root) if peers else find_wanted(wanted)
    elif peers:
        source = peers.find(model, held, last_commit)
    else:
        source = find_pinned(model, held, last_commit) if model else find_wanted(wanted)
    joins = wanted is not None and is_same_model(wanted, source.shape)
    runtime = source.runtime(device, wanted.dtype if wanted and joins and dtype == "auto" else dtype)
    runtime = runtime.with_memory(replace(sizing.options, budget=memory))
    size = runtime.size(min(source.shape.max_positions, sizing.context_length), sizing.sessions)
    host_memory = None if memory is not None and size.is_in_host else usable_bytes()
    usable = runtime.usable_bytes() if memory is None else memory
    enough = size.span_bytes(range(source.shape.num_layers))
    bare = runtime.size(0)
    weights = sum(part.span_bytes(range(len(part.layers))) - part.buffers for part in (bare, bare.host) if part)
    return ServingPlan(source, runtime, size, enough if usable is None else usable, host_memory, weight_bytes=weights)
