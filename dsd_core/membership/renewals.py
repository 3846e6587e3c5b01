"""Tells a record with news from one that only extends its predecessor's lifetime."""

import math
from dataclasses import replace

from dsd_core.membership.record import PeerRecord

JITTER_SHARE, JITTER_SECONDS = 0.1, 0.0005
"""A round-trip time counts as unchanged within either of these."""


def is_renewal(old: PeerRecord, new: PeerRecord) -> bool:
    """Return whether two records say the same, apart from round-trip times, which differ with every measurement."""
    return replace(new, sequence=old.sequence, ttl_seconds=old.ttl_seconds, round_trips=old.round_trips) == old


def has_new_round_trips(old: PeerRecord, new: PeerRecord) -> bool:
    return not all(
        math.isclose(seconds, old.round_trips.get(handle, math.inf), rel_tol=JITTER_SHARE, abs_tol=JITTER_SECONDS)
        for handle, seconds in new.round_trips.items()
    )
