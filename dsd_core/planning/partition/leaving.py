"""Whether a swarm can do without a node that is about to stop, and whether the others have taken over its layers."""

from collections.abc import Iterable, Sequence, Set

from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.planning.absence import is_worth_waiting
from dsd_core.planning.partition.absent_stages import REBOOT_SECONDS, AbsentStages
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.gaps import can_split
from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.joint_move import JointMove
from dsd_core.planning.partition.members import SpanHolder, members_of, without_speed_noise
from dsd_core.planning.partition.placement import uncovered_layers
from dsd_core.planning.partition.shortfall import MAX_LAYERS
from dsd_core.planning.partition.split_choice import choose_split
from dsd_core.planning.partition.splits import MAX_SEARCHED, SplitSearch

HAND_OVER_SECONDS = 45.0
"""How long a stopping node serves on by default while others take over its layers."""


def can_do_without(records: Iterable[PeerRecord], peer: str) -> bool:
    """Return whether the other nodes can hold the model of `peer`, perhaps after moving. It is true if `peer` holds none."""
    active = [record for record in records if record.is_active_target]
    held = next((record.holding for record in active if record.peer == peer), None)
    if held is None:
        return True
    same = (record for record in active if is_same_model(record.holding, held) and record.holding.num_layers == held.num_layers)
    others = [each for each in members_of(same) if each.peer != peer and not each.is_leaving]
    return _can_cover(others, held.num_layers)


def awaits_hand_over(members: Sequence[SpanHolder], peer: str, num_layers: int, refused: Set[range] = frozenset()) -> bool:
    """Return whether the leaving node `peer` should serve on: the others do not serve the model yet, but are going to."""
    others = [each for each in members if each.peer != peer and not each.is_leaving]
    if _form_pipeline([each for each in others if each.is_serving], num_layers):
        return False
    return _can_cover(others, num_layers, refused)


def is_waited_for(members: Sequence[SpanHolder], peer: str, num_layers: int, refused: Set[range] = frozenset()) -> bool:
    """Return whether the others would rather wait for the stopping node `peer` than take over its layers now."""
    others = [each for each in members if each.peer != peer and not each.is_leaving]
    if not 0 < len(others) <= MAX_SEARCHED or _form_pipeline(others, num_layers):
        return False
    planned = tuple(without_speed_noise(with_traffic(others)))
    split = choose_split(planned, num_layers, frozenset(refused), balances=False, is_public=False)
    if split is None:
        return False
    absent = AbsentStages(num_layers)
    stages = DisjointPipelines.of(members, num_layers).pipeline_of(peer)
    absent.observe(members, {stage.peer for stage in stages}, {}, frozenset(), 0.0)
    movers = JointMove.of(split, others).movers
    return not absent.are_spares(movers) and is_worth_waiting(REBOOT_SECONDS, absent.price_of(split, movers).total)


def _can_cover(members: Sequence[SpanHolder], num_layers: int, refused: Set[range] = frozenset()) -> bool:
    if _form_pipeline(members, num_layers):
        return True
    return num_layers <= MAX_LAYERS and can_split(members, SplitSearch(num_layers, refused))


def _form_pipeline(members: Sequence[SpanHolder], num_layers: int) -> bool:
    return not uncovered_layers(num_layers, [member.holding(member.span, num_layers) for member in members])
