"""Reads the state of a model switch from the peer records: who takes part, and whether they can hold the new model."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from dsd_core.membership.orders import Order, SwitchInfo
from dsd_core.membership.record import ModelIdentity, PeerRecord, PlacementInfo, State, is_same_model
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.needs import DEFAULT_LAYER_SECONDS
from dsd_core.planning.partition.members import SpanHolder, members_of
from dsd_core.planning.partition.placement import uncovered_layers
from dsd_core.planning.partition.splits import MAX_SEARCHED, SplitSearch

ANSWER_ROUNDS = 120.0
"""How long a switch waits for a node to read the new model's header. A later one follows on its own."""


def holders(records: Iterable[PeerRecord], model: ModelIdentity) -> list[PeerRecord]:
    """Return the nodes that serve or load `model`."""
    return [record for record in records if record.is_active_target and is_same_model(record.holding, model)]


def followers_to_move(records: Iterable[PeerRecord], model: ModelIdentity) -> list[PeerRecord]:
    """Return the nodes that follow the founder's orders, and hold another model than `model`."""
    following = (record for record in records if record.is_active_target and record.switch is not None)
    return [record for record in following if not is_same_model(record.holding, model)]


def answers(records: Iterable[PeerRecord], order: Order) -> list[tuple[PeerRecord, SwitchInfo]]:
    """Return the nodes that have yet to move and have answered `order`, each with its answer."""
    moving = followers_to_move(records, order.wanted)
    return [(record, record.switch) for record in moving if record.switch and record.switch.sequence == order.sequence]


def have_all_answered(records: Sequence[PeerRecord], order: Order) -> bool:
    return len(answers(records, order)) == len(followers_to_move(records, order.wanted))


def prospective_members(records: Sequence[PeerRecord], order: Order, num_layers: int) -> list[SpanHolder]:
    """Describe the nodes that the ordered model would have. Those that hold it already keep their layers."""
    held = (record for record in holders(records, order.wanted) if record.holding.num_layers == num_layers)
    prospects = [replace(record, placement=replace(record.placement, reach=b"", next_span=None)) for record in held]
    for record, answer in answers(records, order):
        if len(answer.reach) == num_layers and any(answer.reach):
            layer_seconds = answer.layer_seconds or DEFAULT_LAYER_SECONDS
            offer = PlacementInfo(layer_seconds, answer.head_seconds, answer.reach, profile=answer.profile)
            # An answer does not say how reliable its speed is, so that of the present model stands in.
            offer = replace(offer, is_estimated=record.placement.is_estimated)
            if traffic := record.placement.traffic:  # The present model's rows still say which links are slow.
                offer = replace(offer, traffic=replace(traffic, cache_seconds=0.0))
            holding = replace(record.holding, span=answer.span)
            prospects.append(replace(record, state=State.JOINING, holding=holding, placement=offer))
    return members_of(prospects)


def form_pipeline(members: Iterable[SpanHolder], num_layers: int) -> bool:
    """Return whether the members' spans connect the first layer to the last."""
    return not uncovered_layers(num_layers, [member.holding(member.span, num_layers) for member in members if member.span])


def can_hold(members: Sequence[SpanHolder], size: ModelSize) -> bool:
    """Return whether the members can split the model among them. For a large swarm, a greedy split has to exist."""
    num_layers = len(size.layers)
    if form_pipeline(members, num_layers):
        return True
    if len(members) <= MAX_SEARCHED:
        return SplitSearch(num_layers, size.refused).fastest(members) is not None
    return layers_held(members, num_layers) == num_layers


def layers_held(members: Iterable[SpanHolder], num_layers: int) -> int:
    """Return how many layers the members hold if, from the first layer on, the one that fits the most goes next."""
    reaches, end = [member.reach for member in members if member.reach], 0
    while reaches and end < num_layers:
        widest = max(reaches, key=lambda reach: reach[end])
        reaches.remove(widest)
        end += widest[end]
    return min(end, num_layers)
