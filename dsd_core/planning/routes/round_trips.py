"""Estimates of the round-trip time (RTT) to each peer, from recent responses."""

from collections import defaultdict, deque
from collections.abc import Hashable, Mapping
from typing import Generic, TypeVar

Peer = TypeVar("Peer", bound=Hashable)

RTT_SAMPLES = 4
"""The number of RTT samples kept per peer. It is small so that a link that slows down is noticed quickly."""


class RoundTrips(Generic[Peer]):
    """Estimates each peer's RTT as the minimum of its recent samples, which filters out brief load at either end."""

    def __init__(self) -> None:
        self._seconds: defaultdict[Peer, deque[float]] = defaultdict(lambda: deque(maxlen=RTT_SAMPLES))

    def add(self, peer: Peer, seconds: float) -> None:
        self._seconds[peer].append(seconds)

    def forget(self, peer: Peer) -> None:
        self._seconds.pop(peer, None)

    def seconds(self) -> Mapping[Peer, float]:
        return {peer: min(seconds) for peer, seconds in self._seconds.items()}
