"""The peer record that a node advertises about itself."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Protocol

from dsd_core.address import Address
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import NO_HOLDING, Capacity, Holding, PeerRecord, PlacementInfo, Reachability, Role, State
from dsd_core.planning.routes.ways import TYPICAL_FRAME_TOKENS
from dsd_core.wire.hidden import DType
from dsd_core.wire.records import MAX_MODEL_CHARACTERS
from dsd_engine.model.interface import Model, Runtime, tokens_within
from dsd_engine.weights.hub.names import is_commit
from dsd_node.kv_capacity import cache_tokens, context_length
from dsd_node.limits.quotas import Quotas
from dsd_node.stage.scheduler import Scheduler


@dataclass(frozen=True, slots=True)
class OwnRecord:
    """A node's current status. The gossiper adds the identity, sequence number and lifetime to make a peer record."""

    addresses: tuple[Address, ...]
    role: Role
    state: State
    holding: Holding
    capacity: Capacity
    reachability: Reachability = Reachability.UNTESTED
    relays: tuple[Address, ...] = ()
    relay_round_trip: float = 0.0
    placement: PlacementInfo = field(default_factory=PlacementInfo)

    def recommending(self, drafter: str | None, records: Iterable[PeerRecord]) -> "OwnRecord":
        """Add the operator's recommended `drafter`, or else the one that `records` recommend."""
        inherited = "" if drafter else recommended_drafter(records, self.holding)
        return replace(self, holding=replace(self.holding, drafter=drafter or inherited, drafter_is_inherited=bool(inherited)))


class PlannedModel(Protocol):
    """A model, and the runtime that will load it."""

    @property
    def source(self) -> Model: ...

    @property
    def runtime(self) -> Runtime: ...


def serving_record(
    role: Role, addresses: tuple[Address, ...], state: State, source: Model, scheduler: Scheduler, quotas: Quotas
) -> OwnRecord:
    """Build the record of a node that has loaded its span. A drafter's span is a whole model."""
    span = scheduler.span
    holding = _holding(source, span.layers, span.states)
    return OwnRecord(addresses, role, state, holding, _capacity(scheduler, quotas))


def joining_record(role: Role, addresses: tuple[Address, ...], plan: PlannedModel, layers: range) -> OwnRecord:
    """Build the record of a node that is about to load `layers`."""
    holding = _holding(plan.source, layers, plan.runtime.dtype)
    return OwnRecord(addresses, role, State.JOINING, holding, Capacity(0, 0))


def relay_record(addresses: tuple[Address, ...]) -> OwnRecord:
    """Build the record of a peer without a model."""
    return OwnRecord(addresses, Role.RELAY, State.SERVING, NO_HOLDING, Capacity(0, 0))


def _holding(source: Model, layers: range, dtype: DType) -> Holding:
    shape = source.shape
    return Holding(
        model="".join(filter(str.isprintable, source.name))[:MAX_MODEL_CHARACTERS],
        manifest_hash=shape.manifest_hash,
        dtype=dtype.value,
        span=layers,
        num_layers=shape.num_layers,
        hidden_size=shape.hidden_size,
        vocab_size=shape.vocab_size,
        max_positions=shape.max_positions,
        fingerprint=shape.fingerprint,
        revision=source.revision if is_commit(source.revision) else "",
        settings=str(shape.settings),
    )


def _capacity(scheduler: Scheduler, quotas: Quotas) -> Capacity:
    # Records carry only a linear cost model: the line through the costs of a single token and of a typical frame.
    curve = scheduler.costs.curve()
    single, typical = (curve.seconds(1), curve.seconds(TYPICAL_FRAME_TOKENS)) if curve else (0.0, 0.0)
    per_row = min(single, max(0.0, typical - single) / (TYPICAL_FRAME_TOKENS - 1))
    total = cache_tokens(scheduler.span, quotas.budget, is_private=quotas.is_private)
    return Capacity(
        free_positions=min(total, tokens_within(scheduler.span, quotas.free_bytes)),
        total_positions=total,
        context_tokens=context_length(scheduler.span, quotas.budget, stranger=False),
        frame_seconds=single - per_row,
        node_seconds=per_row,
    )
