"""What a node is to serve: the model that its swarm serves, and of that the layers which the swarm lacks."""

from collections.abc import Iterable
from dataclasses import dataclass

from dsd_core.chains.needs import claims, held_models, layer_seconds
from dsd_core.chains.placement import LayerClaim, Machine, ModelSize, better_span, binding, choose_span
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model.find import TRIED_NAMES as TRIED_NAMES
from dsd_core.model.find import find_pinned, find_wanted
from dsd_core.model.interface import Model, Runtime

SESSIONS = 4
SESSION_POSITIONS = 4096
"""Sessions, and positions of each, that a span leaves memory for beside its weights. With more, a node that is short of memory
would take fewer layers."""


@dataclass(frozen=True, slots=True)
class ServingPlan:
    """A model, and what this machine has for it."""

    source: Model
    runtime: Runtime
    size: ModelSize
    memory: int
    """Bytes."""

    @property
    def all_layers(self) -> range:
        return range(self.source.shape.num_layers)

    def layers(
        self, peer: PeerId, records: Iterable[PeerRecord] = (), elders: frozenset[PeerId] = frozenset()
    ) -> range:
        """The layers that the swarm of these records needs of us, `peer`. Raises OutOfCapacity if no layer fits."""
        of_it = self._of_it(records)
        return choose_span(self._machine(peer, of_it), self.size, binding(self._claims(of_it), peer, elders))

    def better_layers(self, peer: PeerId, layers: range, records: Iterable[PeerRecord]) -> range | None:
        """The layers that a swarm needs of us much more than those which we serve, if there are any."""
        of_it = self._of_it(records)
        others = [claim.held for claim in self._claims(of_it) if claim.peer != peer]
        machine = self._machine(peer, of_it)
        return better_span(machine, self.size, machine.holding(layers), others)

    def _of_it(self, records: Iterable[PeerRecord]) -> list[PeerRecord]:
        return [record for record in records if is_same_model(record.holding, self.source.shape)]

    def _claims(self, records: Iterable[PeerRecord]) -> list[LayerClaim]:
        return claims(records, self.source.shape.manifest_hash, self.source.shape.num_layers)

    def _machine(self, peer: PeerId, records: Iterable[PeerRecord]) -> Machine:
        """As fast as the others: only who is far from them would choose otherwise."""
        return Machine(peer, self.memory, layer_seconds(records))


def plan_serving(
    model: str | None, device: str, dtype: str, memory: int | None, records: Iterable[PeerRecord], last_commit: str = ""
) -> ServingPlan:
    """`model` of None is the one that the swarm serves, or the embedded one; `memory` of None is what is free, with headroom.
    `last_commit` is the hub commit at which this node served `model` before.

    Downloads headers, no weights. Raises ModelNotFound, UnsupportedModel, InvalidWeights or UsageError.
    """
    held = held_models(records)
    wanted = held[0] if held else None
    source = find_pinned(model, held, last_commit) if model else find_wanted(wanted)
    joins = wanted is not None and is_same_model(wanted, source.shape)
    runtime = source.runtime(device, wanted.dtype if wanted and joins and dtype == "auto" else dtype)
    size = runtime.size(SESSIONS * min(source.shape.max_positions, SESSION_POSITIONS))
    usable = runtime.usable_bytes() if memory is None else memory
    enough = size.span_bytes(range(source.shape.num_layers))
    return ServingPlan(source, runtime, size, enough if usable is None else usable)
