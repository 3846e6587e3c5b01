"""Selection of the model and the layers that a node serves, from its memory budget and the swarm's needs."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from dsd_core.backends.find import find_pinned, find_wanted
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model.host_memory import usable_bytes
from dsd_core.model.interface import Model, Runtime
from dsd_core.pipelines.needs import claims, held_models, layer_seconds
from dsd_core.pipelines.placement import LayerClaim, Machine, ModelSize, better_span, choose_span, fixed_spans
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

    @property
    def all_layers(self) -> range:
        return range(self.source.shape.num_layers)

    def layers(
        self, peer: PeerId, records: Iterable[PeerRecord] = (), elders: frozenset[PeerId] = frozenset()
    ) -> range:
        """Return the span that `peer` should load, given the swarm's `records`. Raises OutOfCapacity if no layer fits."""
        matching = self._same_model(records)
        return choose_span(self._machine(peer, matching), self.size, fixed_spans(self._claims(matching), peer, elders))

    def better_layers(self, peer: PeerId, layers: range, records: Iterable[PeerRecord]) -> range | None:
        """Return a span that the swarm needs much more than the current `layers`, or None."""
        matching = self._same_model(records)
        others = [claim.held for claim in self._claims(matching) if claim.peer != peer]
        machine = self._machine(peer, matching)
        return better_span(machine, self.size, machine.holding(layers), others)

    def _same_model(self, records: Iterable[PeerRecord]) -> list[PeerRecord]:
        return [record for record in records if is_same_model(record.holding, self.source.shape)]

    def _claims(self, records: Iterable[PeerRecord]) -> list[LayerClaim]:
        return claims(records, self.source.shape.manifest_hash, self.source.shape.num_layers)

    def _machine(self, peer: PeerId, records: Iterable[PeerRecord]) -> Machine:
        """Describe this machine with the swarm's median speed. Only a large difference would change the placement."""
        return Machine(peer, self.memory, layer_seconds(records), self.host_memory)


def plan_serving(
    model: str | None,
    device: str,
    dtype: str,
    memory: int | None,
    records: Iterable[PeerRecord],
    last_commit: str = "",
    sizing: Sizing = DEFAULT_SIZING,
) -> ServingPlan:
    """Resolve the model, runtime and memory budget of a node. This downloads headers but no weights.

    `model=None` selects the swarm's model, or else the embedded one. `memory=None` uses the free memory, less some headroom.
    `last_commit` is the hub commit at which this node last served `model`.

    Raises ModelNotFound, UnsupportedModel, InvalidWeights or UsageError.
    """
    held = held_models(records)
    wanted = held[0] if held else None
    source = find_pinned(model, held, last_commit) if model else find_wanted(wanted)
    joins = wanted is not None and is_same_model(wanted, source.shape)
    runtime = source.runtime(device, wanted.dtype if wanted and joins and dtype == "auto" else dtype)
    runtime = runtime.with_memory(replace(sizing.options, budget=memory))
    size = runtime.size(min(source.shape.max_positions, sizing.context_length), sizing.sessions)
    host_memory = None if memory is not None and size.is_in_host else usable_bytes()
    usable = runtime.usable_bytes() if memory is None else memory
    enough = size.span_bytes(range(source.shape.num_layers))
    return ServingPlan(source, runtime, size, enough if usable is None else usable, host_memory)
