"""Tells a record with news from one that only extends its predecessor's lifetime and updates its timings."""

import math
from dataclasses import replace

from dsd_core.membership.record import PeerRecord

JITTER_SHARE, JITTER_SECONDS = 0.1, 0.0005
"""A round-trip time counts as unchanged within either of these."""
CALM_SPEED_SHARE = 0.25
"""A calm node keeps a smaller change of its speed until its next renewal. Every health check changes that a little."""


def is_renewal(old: PeerRecord, new: PeerRecord) -> bool:
    return _without_timings(old) == _without_timings(new)


def is_worth_publishing(old: PeerRecord, new: PeerRecord, *, is_calm: bool) -> bool:
    """Return whether a node should replace its record before the renewal is due."""
    if not is_renewal(old, new) or old.placement.is_spare != new.placement.is_spare:
        return True
    if is_calm:
        return not math.isclose(old.placement.layer_seconds, new.placement.layer_seconds, rel_tol=CALM_SPEED_SHARE)
    has_same_round_trips = all(
        math.isclose(seconds, old.round_trips.get(handle, math.inf), rel_tol=JITTER_SHARE, abs_tol=JITTER_SECONDS)
        for handle, seconds in new.round_trips.items()
    )
    return not has_same_round_trips or (old.capacity, old.placement) != (new.capacity, new.placement)


def _without_timings(record: PeerRecord) -> PeerRecord:
    traffic = replace(record.placement.traffic, row_seconds={}, usual_row_seconds=0.0) if record.placement.traffic else None
    # Which of two replicas is the spare follows from the timings, and changes with their noise.
    placement = replace(record.placement, layer_seconds=0.0, head_seconds=0.0, profile=None, traffic=traffic, is_spare=False)
    capacity = replace(record.capacity, frame_seconds=0.0, node_seconds=0.0)
    return replace(record, sequence=0, ttl_seconds=0, round_trips={}, capacity=capacity, placement=placement)
