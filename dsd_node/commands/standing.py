"""Says what a node's swarm lacks, whether it has a use for the node, and what an unused node awaits."""

from collections.abc import Sequence
from dataclasses import replace

from dsd_core.local_state.node_files import NodeState
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, State, is_same_model
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.planning.needs import SwarmModel, held_models
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.leaving import can_do_without
from dsd_core.reporting.better_split import awaiting_order, describe_better_split
from dsd_core.reporting.swarm_wait import wait_for

DRAFTING_MINUTES = 10
"""How long after its last request a drafter node counts as in use. A chat pauses for minutes between its turns."""


def with_standing(
    state: NodeState, own: PeerRecord | None, records: Sequence[PeerRecord], departed: Sequence[Departure]
) -> NodeState:
    """Return `state` with what the swarm lacks, and whether it needs the node `own`. This may take a tenth of a second."""
    model = next((each for each in held_models(records) if own and is_same_model(each, own.holding)), None)
    if own is None or own.role is not Role.TARGET or model is None:
        return replace(state, model="", is_ready=False, use="", is_used=False, is_needed=False)
    state = _with_model(state, model, own.holding.model, records, departed)
    if not state.is_ready:
        return state

    if better := describe_better_split(_stages_of(model, records)):
        state = replace(state, model=f"{state.model}; {better}")
    others = [each for each in _stages_of(model, records) if each.peer != own.peer]
    serving = Connections(own.holding.num_layers, (each.holding.span for each in others if each.state is State.SERVING))
    if own.holding.span not in serving:
        awaited = _awaited_by(own, others, serving)
        return replace(state, use=f"unused; no pipeline can run through layers {_layers(own.holding.span)}, so {awaited}")
    if not can_do_without(records, own.peer):
        return replace(state, use="needed; the model stops without it", is_used=True, is_needed=True)
    if own.placement.is_spare:
        return replace(state, use="spare; it takes requests when the faster machines are busy or leave", is_used=True)
    return replace(state, use="in a pipeline; the other machines could take over its layers", is_used=True)


def with_drafter_standing(
    state: NodeState,
    target: ModelIdentity | None,
    records: Sequence[PeerRecord],
    departed: Sequence[Departure],
    *,
    has_drafted: bool,
) -> NodeState:
    """Add the standing of a drafter node that suits `target`, if that is known, and `has_drafted` within DRAFTING_MINUTES."""
    held = held_models(records)
    if not held:
        return replace(state, model="no node serves a model", is_ready=False, use="unused until one does", is_used=False)
    own_target = next((each for each in held if target and is_same_model(each, target)), None)
    model = own_target or held[0]
    state = _with_model(state, model, model.names[0], records, departed)
    if not state.is_ready:
        return state
    if has_drafted:
        return replace(state, use=f"in use; a client has used it in the last {DRAFTING_MINUTES} minutes", is_used=True)
    if target and not own_target:
        return replace(state, use="unused; it drafts for a model that the swarm no longer serves, so start it again")
    return replace(state, use="unused; it awaits a client with --drafter swarm, which asks for drafts only if they save time")


def _with_model(
    state: NodeState, model: SwarmModel, name: str, records: Sequence[PeerRecord], departed: Sequence[Departure]
) -> NodeState:
    """Return `state` with the readiness of `model`, for a node that is unused."""
    state = replace(state, use="unused until the model is ready", is_used=False, is_needed=False)
    if wait := wait_for(model, tuple(records), departed):
        return replace(state, model=wait.message, is_ready=False)
    num_layers = _stages_of(model, records)[0].holding.num_layers
    return replace(state, model=f"{name[:MAX_NAME_CHARACTERS]!r} is ready; all {num_layers} layers are served", is_ready=True)


def _awaited_by(own: PeerRecord, others: Sequence[PeerRecord], serving: Connections) -> str:
    """Say what would put an unused node into a pipeline."""
    reach, next_span = own.placement.reach, own.placement.next_span
    if next_span and next_span in serving:
        return f"it is fetching layers {_layers(next_span)}, which one can use"
    staying = (each for each in others if each.state is not State.DRAINING)
    proposed = Connections(own.holding.num_layers, (each.placement.next_span or each.holding.span for each in staying))
    if (next_span or own.holding.span) in proposed:
        return "it awaits other machines, which are loading their layers or will move once they are idle"
    if not reach:
        return "it awaits machines with the layers around its own"
    can_copy = any(len(span) <= reach[span.start] for span in serving.spans)
    if awaiting_order(others):
        return "it awaits `dsd rebalance`, and may copy a stage meanwhile" if can_copy else "it awaits `dsd rebalance`"
    if can_copy:
        return "it will copy a stage within a few minutes if the swarm needs another replica"
    return "it awaits more machines or a better split; no stage fits its memory"


def _stages_of(model: SwarmModel, records: Sequence[PeerRecord]) -> list[PeerRecord]:
    return [each for each in records if each.role is Role.TARGET and is_same_model(each.holding, model)]


def _layers(span: range) -> str:
    return f"{span.start}:{span.stop}"
