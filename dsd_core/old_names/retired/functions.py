"""Released functions, and the getters of released properties."""

from collections.abc import Iterable, Sequence
from typing import Any

from dsd_core.decoding.ids import TreeTokenId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.lookahead.estimates import MIN_SHARING, Estimates


def are_here(stages: Sequence[Any]) -> bool:
    """Test whether all of a client's stages have loopback addresses."""
    return all(stage.address.is_loopback for stage in stages)


def hear(lane: Lane, committed: Iterable[TreeTokenId]) -> bool:
    """Record verdicts for committed tokens, by lane-local id, and return whether the lane has made progress."""
    before = lane._latest
    lane._latest = max([before, *committed])
    return lane._latest > before


def frames_share(estimates: Estimates) -> bool:
    """Test whether concurrent frames slow each other down."""
    return estimates.measurements().stage_sharing >= MIN_SHARING


def careful_node_seconds(estimates: Estimates) -> float:
    """Return a conservative estimate of the seconds that one more row adds to a round trip."""
    return max(estimates.measurements().pipeline_row_seconds, estimates.round_trip(2) - estimates.round_trip(1))
