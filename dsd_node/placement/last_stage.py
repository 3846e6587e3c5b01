"""Whether a pipeline's last stage loads the draft head, as far as the peer records tell."""

from collections.abc import Iterable, Iterator

from dsd_core.membership.profile import Profile
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_node.placement.serving_plan import ServingPlan


def expects_head(plan: ServingPlan, records: Iterable[PeerRecord]) -> bool:
    """Return whether the model has a draft head, unless all nodes that claim its last layer say that they do without."""
    if plan.with_head is None:
        return False
    heads = list(_heads_of_last_stages(plan, records))
    return any(heads) or not heads


def _heads_of_last_stages(plan: ServingPlan, records: Iterable[PeerRecord]) -> Iterator[bool]:
    for record in records:
        span, profile = _claim_of(record, plan)
        if span and span.stop == len(plan.all_layers) and not record.placement.is_spare:
            is_refused = record.machine.resources is not None and not record.machine.resources.wants_head
            lacks_memory = profile is not None and len(span) in profile.headless_lengths
            yield not (is_refused or lacks_memory)


def _claim_of(record: PeerRecord, plan: ServingPlan) -> tuple[range, Profile | None]:
    """Return the layers of the plan's model that a node is going to serve, and its profile for that model."""
    if record.role is not Role.TARGET or record.state is State.DRAINING:
        return range(0), None
    if is_same_model(record.holding, plan.source.shape):
        placement = record.placement
        next_span = placement.next_span if placement.is_ready else None
        return next_span or record.holding.span, placement.profile
    if record.switch is not None:  # It has yet to follow a switch.
        return record.switch.span, record.switch.profile
    return range(0), None
