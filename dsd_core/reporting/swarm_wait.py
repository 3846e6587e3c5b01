"""Find the reason why a swarm cannot serve a request yet, from its nodes' records."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dsd_core.membership.departures import Departure
from dsd_core.membership.record import PeerRecord, State, is_same_model
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS, has_same_dimensions
from dsd_core.planning.needs import SwarmModel, served_models
from dsd_core.reporting.missing_machines import describe_incompatible, describe_needed_upgrade, describe_outage
from dsd_core.waiting import Reason

MAX_NAMED_GAPS = 4


@dataclass(frozen=True, slots=True)
class SwarmWait:
    """Why a client cannot open yet, and what it knows of the swarm meanwhile."""

    reason: Reason
    message: str
    model: str | None = None
    """The name that the nodes give their model. It is a peer's text."""
    records: tuple[PeerRecord, ...] = ()
    """The live target nodes of all models, including those that are loading."""
    is_outage: bool = False
    """Whether `message` names a machine that has left."""
    holds_requests: bool = False
    """Whether a gateway lets requests wait, because a machine has only just left."""


def what_is_missing(records: Sequence[PeerRecord], departed: Sequence[Departure] = ()) -> SwarmWait | None:
    """Return what the most complete model of a swarm lacks, or None if nodes serve all layers of some model."""
    waits = [wait_for(model, tuple(records), departed) for model in served_models(records)]
    if not waits and (upgrade := describe_incompatible(records)):
        return SwarmWait(Reason.UPGRADE, upgrade)
    if not waits:
        message = "no node of the swarm has a model yet; if none is starting, start one with --model"
        return SwarmWait(Reason.PEERS, message, None, tuple(records))
    return waits[0] if all(waits) else None


def wait_for(model: SwarmModel, records: tuple[PeerRecord, ...], departed: Sequence[Departure] = ()) -> SwarmWait | None:
    """Return what `model` lacks, or None if nodes serve all of its layers."""
    holders = [record for record in records if is_same_model(record.holding, model) and record.state is not State.DRAINING]
    name = model.names[0][:MAX_NAME_CHARACTERS]
    upgrade = describe_needed_upgrade(model, records, departed)
    records = tuple(record for record in records if not record.is_incompatible)
    if upgrade:
        return SwarmWait(Reason.UPGRADE, upgrade, name, records)
    if outage := describe_outage(model, records, departed):
        return SwarmWait(Reason.LAYERS, outage, name, records, is_outage=True)
    if not holders:
        return SwarmWait(Reason.LAYERS, f"no node holds {name!r}; add a machine", name, records)
    first = holders[0].holding
    if gaps := _gaps(holders, first.num_layers):
        message = f"no node holds layers {gaps} of {name!r}; add a machine"
        others = (record for record in records if not is_same_model(record.holding, model))
        if variant := next((record for record in others if has_same_dimensions(record.holding, first)), None):
            message += f", or give the node at {variant.addresses[0]} the same model and quantisation"
        return SwarmWait(Reason.LAYERS, message, name, records)
    if gaps := _gaps([record for record in holders if record.state is State.SERVING], first.num_layers):
        return SwarmWait(Reason.LOADING, f"layers {gaps} of {name!r} are still loading", name, records)
    return None


def _gaps(records: Sequence[PeerRecord], num_layers: int) -> str:
    """Return the first few ranges of layers that no record holds, as in "0:4, 9:12"."""
    gaps = gaps_between((record.holding.span for record in records), num_layers)
    return ", ".join(f"{gap.start}:{gap.stop}" for gap in gaps[:MAX_NAMED_GAPS])


def gaps_between(spans: Iterable[range], num_layers: int) -> list[range]:
    """Return the ranges of a model's layers that are in none of `spans`."""
    gaps, end = [], 0
    for span in [*sorted(spans, key=lambda span: span.start), range(num_layers, 0)]:
        if span.start > end:
            gaps.append(range(end, span.start))
        end = max(end, span.stop)
    return gaps
