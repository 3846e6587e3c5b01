"""Routing inputs taken from peer records: round-trip times, compute times and free KV capacity."""

from collections.abc import Hashable, Mapping
from typing import TypeVar

from dsd_core.membership.ids import handle_of
from dsd_core.membership.record import PeerRecord, State
from dsd_core.planning.routes.routing import USUAL_ACCEPTANCE

Place = TypeVar("Place", bound=Hashable)

TYPICAL_FRAME_TOKENS = 4
"""The number of tree tokens in a typical frame."""


def advertised_round_trips(records: Mapping[Place, PeerRecord]) -> dict[tuple[Place, Place], float]:
    """Return the advertised RTT in seconds for pairs of keys of `records`, as measured by the first peer of each pair."""
    places = {handle_of(record.peer): place for place, record in records.items()}
    return {
        (place, places[handle]): seconds
        for place, record in records.items()
        for handle, seconds in record.round_trips.items()
        if handle in places
    }


def stage_seconds(record: PeerRecord) -> float:
    """Return the peer's compute time for a typical frame in seconds, or 0 if it has not measured it yet.

    Stages that are placed to overlap (`partition/overlap.py`) count only in part, so that clients prefer the same pipeline.
    """
    seconds = record.capacity.frame_seconds + TYPICAL_FRAME_TOKENS * record.capacity.node_seconds
    if not record.placement.draft_layers:
        return seconds
    return seconds * (1 - USUAL_ACCEPTANCE * (1 - len(record.holding.span) / record.holding.num_layers))


def may_be_moving(record: PeerRecord) -> bool:
    """Return whether a peer that says that it is loading may be moving to other layers, together with its neighbours.

    Its record then says so, or is older than the move and still says that it serves.
    """
    return record.placement.next_span is not None or (bool(record.placement.reach) and record.state is State.SERVING)
