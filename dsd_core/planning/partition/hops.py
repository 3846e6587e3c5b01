"""The network's share of a round: the delay of each hop, the transfer of hidden states, and the ways to and from the user.

    user -> first stage -> ... -> last stage -> user

Only the hops between stages carry hidden states, so the slowest uplink belongs last. Transfers and users count only where
members are distant from each other. On a LAN the user is assumed to be beside the first stage, and the hops form a ring.
A member with the whole model decodes ahead, which hides some or all of its way to the user (`routes/decode_ahead.py`).

A user's machine is one that founded the swarm, or that regularly gets requests from its own LAN. Links measure noisily, so a
swarm may keep the order in which its homes arrived.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

import numpy as np
from numpy.typing import NDArray

from dsd_core.activations.choice import USUAL_LAN_ROUND_TRIP
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.overlap import with_overlap
from dsd_core.planning.routes.decode_ahead import expected_ahead
from dsd_core.planning.routes.routing import ROWS_PER_ROUND
from dsd_core.planning.token_rate import STAGE_SECONDS

LOADING_RTT_SECONDS = 0.05
"""The part of a LAN's round trip to a joining node that may be due to its start and its download, and so does not count."""
LINK_NOISE = 2.0
"""The factor by which two measurements of one link may differ. Loss and other traffic easily halve what TCP carries."""
WAY_IN_WEIGHT = 0.1
"""The weight of the way from the user to the first stage, beyond its time. A round takes as long if the user's machine is the
last stage, so this only decides between about equal splits: for the one in which prompts enter at the user's own machine."""

Seconds = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Hops:
    """The seconds per round of the hops among some members, each of shape [sender, receiver]."""

    delays: Seconds
    transfers: Seconds
    closing: Seconds
    """The time from the last stage to the user, and on to the first. The diagonal is for a member with the whole model."""
    way_in: Seconds
    """The second part of that, shape [receiver]; zero on a LAN."""

    @classmethod
    def among(cls, members: Sequence[SpanHolder], num_layers: int) -> "Hops":
        delays = _delays(members)
        rows = np.array([[_row_seconds(sender, receiver) for receiver in members] for sender in members])
        way_in = np.array([member.user_seconds or 0.0 for member in members])
        has_users = any(member.user_seconds is not None for member in members)
        if not has_users:
            return cls(delays, ROWS_PER_ROUND * rows, delays, way_in)
        closing = way_in[:, None] + way_in
        np.fill_diagonal(closing, [_unhidden_seconds(member, num_layers) for member in members])
        return cls(delays, ROWS_PER_ROUND * rows, closing, way_in)


def with_traffic(members: Sequence[SpanHolder]) -> list[SpanHolder]:
    """Give all the members of a small swarm their distances from the users. Searches over some of them then agree."""
    members = with_overlap(members)
    users = [index for index, member in enumerate(members) if member.has_user]
    if not users or not any(member.row_seconds for member in members):
        return list(members)
    distances = _delays(members)[users].mean(axis=0)
    user_drafts = any(members[index].has_drafter for index in users)
    placed = zip(members, distances, strict=True)
    return [replace(member, user_seconds=float(seconds), user_drafts=user_drafts) for member, seconds in placed]


def transfer_noise(present: Sequence[float], other: Sequence[float]) -> float:
    """Return how much of the transfer time that the hops `other` save over `present` may be an error of measurement."""
    slowest_first = zip(sorted(present, reverse=True), [*sorted(other, reverse=True), *[0.0] * len(present)], strict=False)
    return sum(max(0.0, before - max(after, before / LINK_NOISE)) for before, after in slowest_first)


def _unhidden_seconds(member: SpanHolder, num_layers: int) -> float:
    """Return what the way to the user and back adds to the round of a member that holds the whole model.

    It is never negative, although the member's own drafts may gain more: a pipeline beside the user gains as much from drafts.
    """
    round_trip = 2 * (member.user_seconds or 0.0)
    pass_seconds = STAGE_SECONDS + member.speed.seconds(range(num_layers), num_layers, member.profile)
    if not math.isfinite(pass_seconds):
        return round_trip
    ahead = expected_ahead(pass_seconds, node_drafts=member.drafts_ahead, client_drafts=member.user_drafts)
    return max(0.0, ahead.round_seconds(pass_seconds, round_trip) - pass_seconds)


def _are_distant(one: SpanHolder, other: SpanHolder) -> bool:
    return other.peer in one.row_seconds or one.peer in other.row_seconds


def _row_seconds(sender: SpanHolder, receiver: SpanHolder) -> float:
    if not _are_distant(sender, receiver):
        return 0.0
    return sender.row_seconds.get(receiver.peer, sender.usual_row_seconds or receiver.usual_row_seconds)


def _delays(members: Sequence[SpanHolder]) -> Seconds:
    """Return one-way delays, shape [sender, receiver]. Of two measurements the lower counts: load only adds time."""
    measured = [seconds for member in members for seconds in member.round_trips.values()]
    usual = median(measured) if measured else USUAL_LAN_ROUND_TRIP
    delays = np.zeros((len(members), len(members)))
    for row, one in enumerate(members):
        for column, other in enumerate(members[:row]):
            claims = [seconds for seconds in (one.round_trips.get(other.peer), other.round_trips.get(one.peer)) if seconds]
            round_trip = min(claims, default=usual)
            if not _are_distant(one, other) and not all(each.is_serving or each.is_ready for each in (one, other)):
                round_trip = max(USUAL_LAN_ROUND_TRIP, round_trip - LOADING_RTT_SECONDS)
            delays[row, column] = delays[column, row] = round_trip / 2
    return delays
