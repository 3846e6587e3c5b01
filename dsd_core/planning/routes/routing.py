"""Routing: find the pipeline of peers that covers the model with the lowest predicted latency.

    client -> first stage -> ... -> last stage -> client        half a round trip for each arrow, and each stage's own time

A session enters a stage at its first layer and leaves after its last, so a pipeline is a path over layer boundaries.
A hop between stages also takes the time to transmit hidden states. The client sends and receives only token ids.
A node that holds the whole model may decode ahead instead, and then counts as a shorter round (`decode_ahead.py`).
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Generic, TypeVar

from dsd_core.errors import NotCovered
from dsd_core.planning.routes.decode_ahead import Ahead

Peer = TypeVar("Peer", bound=Hashable)

DEFAULT_RTT_SECONDS = 0.15
"""The assumed RTT to an unmeasured peer, in seconds: high enough to favour measured peers without ruling it out."""
ROWS_PER_ROUND = 12
"""The rows that a link carries per decode round: a frame of 4, and a prompt of 512 tokens spread over 64 rounds."""
USUAL_ACCEPTANCE = 0.7
"""The share of a small sibling's first drafts that are right. SmolLM2's has 0.57 in chat, and 0.98 in code."""
MAX_MIGRATION_RATIO = 0.75
"""A session migrates only to a pipeline whose latency is below this fraction of its current latency."""
MIN_MIGRATION_GAIN_SECONDS = 0.005
"""The minimum latency in seconds that a migration must save. It costs a prefill, and sessions would otherwise flap between
nearly equal pipelines."""


@dataclass(frozen=True, slots=True)
class Offer:
    """A stage that a session could use."""

    span: range
    seconds: float = 0.0
    """The stage's compute time per frame, in seconds."""
    is_taken: bool = False
    """The stage already serves this request. A pipeline has as few taken stages as its strikes allow."""
    ahead: Ahead | None = None
    """The stage's speed in decoding ahead, if it holds the whole model and this request allows that."""

    def hidden_seconds(self, round_trip: float) -> float:
        """Return by how much decoding ahead shortens the round that the stage counts as."""
        return self.seconds + round_trip - self.ahead.round_seconds(self.seconds, round_trip) if self.ahead else 0.0

    def is_faster_ahead(self, round_trip: float) -> bool:
        return self.hidden_seconds(round_trip) > 0


@dataclass(frozen=True, slots=True)
class Links(Generic[Peer]):
    """Round-trip times in seconds: those that the client measured, and those that peers advertise for each other."""

    own: Mapping[Peer, float] = field(default_factory=dict)
    stated: Mapping[tuple[Peer, Peer], float] = field(default_factory=dict)
    """An infinite value means that the first peer cannot dial the second."""
    row_seconds: Mapping[tuple[Peer, Peer], float] = field(default_factory=dict)
    """The time to transmit one row from the first peer to the second; absent if the bandwidth is ample or unknown."""

    def to(self, peer: Peer) -> float:
        """Return the RTT between the client and `peer`, in seconds."""
        return self.own.get(peer, DEFAULT_RTT_SECONDS)

    def between(self, one: Peer, other: Peer) -> float:
        """Return the RTT between two peers, in seconds.

        The larger of their advertised values counts, so that one peer cannot understate it. If neither advertises one, use the
        RTT via the client, which the direct route rarely exceeds.
        """
        stated = [self.stated[ends] for ends in ((one, other), (other, one)) if ends in self.stated]
        return max(stated, default=self.to(one) + self.to(other))

    def hop(self, sender: Peer, receiver: Peer) -> float:
        """Return the seconds per round that the hop between two stages takes: latency and transmission."""
        return self.between(sender, receiver) / 2 + ROWS_PER_ROUND * self.row_seconds.get((sender, receiver), 0.0)


@dataclass(frozen=True, slots=True)
class _Route(Generic[Peer]):
    """A partial pipeline that starts at layer 0, with its predicted latency."""

    seconds: float
    peers: tuple[Peer, ...]
    struck: int = 0
    """The weight of the strikes that lie wholly on it."""
    doubted: int = 0
    """How many stages and hops it shares with any strike."""
    taken: int = 0

    def rank(self, further_seconds: float = 0.0) -> tuple[int, int, int, float]:
        return self.struck, self.doubted, self.taken, self.seconds + further_seconds

    def then(self, peer: Peer, offer: Offer, seconds: float, strikes: Mapping[tuple[Peer, ...], int]) -> "_Route[Peer]":
        peers = (*self.peers, peer)
        struck = sum(weight for strike, weight in strikes.items() if peers[-len(strike) :] == strike)
        doubted = sum((peer in strike) + (len(peers) > 1 and contains(strike, peers[-2:])) for strike in strikes)
        seconds += self.seconds + offer.seconds
        return _Route(seconds, peers, self.struck + struck, self.doubted + doubted, self.taken + offer.is_taken)


def contains(route: Sequence[Hashable], part: Sequence[Hashable]) -> bool:
    """Return whether `part` is a run of consecutive stages of `route`."""
    return any(route[start : start + len(part)] == part for start in range(len(route) - len(part) + 1))


def fastest_pipeline(
    offers: Mapping[Peer, Offer], num_layers: int, links: Links[Peer], strikes: Mapping[tuple[Peer, ...], int] = {}
) -> tuple[Peer, ...]:
    """Return the peers, in layer order, of the complete pipeline with the lowest predicted latency.

    `strikes` weighs stages, hops and whole pipelines that are only a last resort. Ties go to the peers listed first. Raises
    NotCovered, naming the first unreachable layer.
    """
    routes: defaultdict[int, list[_Route[Peer]]] = defaultdict(list, {0: [_Route(0.0, ())]})
    kept = 1 + sum(len(strike) > 2 for strike in strikes)  # Each struck pipeline may spoil one of the routes to a stage.
    # Spans only go forward, so when stages are visited by first layer, all routes to a stage are already known.
    for peer, offer in sorted(offers.items(), key=lambda item: item[1].span.start):
        arrivals = [
            route.then(peer, offer, links.hop(route.peers[-1], peer) if route.peers else links.to(peer) / 2, strikes)
            for route in (routes[offer.span.start] if offer.span else ())
        ]
        routes[offer.span.stop] += sorted((each for each in arrivals if each.seconds < math.inf), key=_Route.rank)[:kept]
    if not routes[num_layers]:
        furthest = max((boundary for boundary, found in routes.items() if found), default=0)
        error = NotCovered(
            f"no peer continues from layer {furthest} of {num_layers}", f"start a node with --layers {furthest}:{num_layers}"
        )
        error.layers_to_add = range(furthest, num_layers)
        raise error

    def rank(route: _Route[Peer]) -> tuple[int, int, int, float]:
        last = route.peers[-1]
        return route.rank(links.to(last) / 2 - offers[last].hidden_seconds(links.to(last)))

    return min(routes[num_layers], key=rank).peers


def traversal_seconds(peers: Sequence[Peer], offers: Mapping[Peer, Offer], links: Links[Peer]) -> float:
    """Return the predicted seconds for a frame to travel from the client through a pipeline and back.

    For a node that decodes ahead, it is the round that the node counts as.
    """
    hidden = offers[peers[-1]].hidden_seconds(links.to(peers[-1]))
    return sum(_hop_seconds(peers, links)) + sum(offers[peer].seconds for peer in peers) - hidden


def _hop_seconds(peers: Sequence[Peer], links: Links[Peer]) -> list[float]:
    """Return the predicted one-way seconds of each network hop, from the client through a pipeline and back."""
    return [links.to(peers[0]) / 2, *(links.hop(*ends) for ends in pairwise(peers)), links.to(peers[-1]) / 2]


def is_worth_migrating(seconds: float, than: float) -> bool:
    """Return whether a latency of `seconds` justifies migrating a session whose current latency is `than`."""
    return seconds < MAX_MIGRATION_RATIO * than and than - seconds >= MIN_MIGRATION_GAIN_SECONDS
