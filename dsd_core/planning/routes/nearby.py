"""Finds the members near a client from measured round trips, without coordinates or a database of places.

    client --measured--> landmarks --their records--> neighbours <--their own records-- further nodes

Only a landmark speaks for other nodes, and the client has measured that one itself. Any other node can at most claim to be
near, so no false record joins two continents.

By lying about its round trips, a node can get into the near half of any client's sample. Many liars, or a lying landmark, can
fill that half. Three rules limit their gain. The client routes by the round trips that it has measured, and a hop between two
stages counts as at least the difference between the client's round trips to them. The other half of the sample is drawn by the
client's key. Auditors and saved seeds come only from that half.

No outside service is asked for a location, and only the addresses in members' signed records are dialled.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence, Set
from typing import TypeVar

from dsd_core.membership.ids import Handle
from dsd_core.membership.record import PeerRecord

Peer = TypeVar("Peer", bound=Hashable)

NEAR_SECONDS = 0.06
"""The longest round trip between near machines. Most within a continent are shorter, and all across an ocean are longer."""
AS_NEAR_SECONDS = NEAR_SECONDS / 2
"""A peer whose round trip exceeds the shortest by at most this counts as equally near. A slow access link adds to both."""
MAX_LANDMARKS = 4
"""The landmarks of one client. With several, a node that has just started, and has measured little, does no harm."""


def choose_landmarks(round_trips: Mapping[Peer, float]) -> list[Peer]:
    """Return the nearest few of the measured peers, without those that are much farther than the first."""
    nearest = sorted(round_trips, key=round_trips.__getitem__)[:MAX_LANDMARKS]
    return [peer for peer in nearest if round_trips[peer] <= round_trips[nearest[0]] + AS_NEAR_SECONDS]


def records_near(records: Sequence[PeerRecord], landmarks: Set[Handle]) -> list[PeerRecord]:
    """Return the records of the landmarks, of their neighbours, and of the nodes that name any of those as a neighbour."""
    centre: set[Handle] = set()
    for record in records:
        if record.handle in landmarks:
            centre.update([record.handle], _neighbours(record))
    return [record for record in records if record.handle in centre or not centre.isdisjoint(_neighbours(record))]


def plausible_round_trips(
    stated: Mapping[tuple[Peer, Peer], float], own: Mapping[Peer, float]
) -> dict[tuple[Peer, Peer], float]:
    """Raise each stated RTT to the difference of the client's `own` RTTs to its two ends (the triangle inequality).

    Otherwise a distant node could get into the middle of a pipeline, where only the stated times count.
    """
    return {(one, other): max(seconds, abs(own[one] - own[other])) for (one, other), seconds in stated.items()}


def _neighbours(record: PeerRecord) -> Iterable[Handle]:
    return (handle for handle, seconds in record.round_trips.items() if seconds <= NEAR_SECONDS)
