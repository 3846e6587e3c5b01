"""The links from this node to members in other homes: which those are, and the best that each has recently carried."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.membership.ids import Handle, PeerId
from dsd_core.membership.links import Adapter, are_neighbours
from dsd_core.membership.record import PeerRecord
from dsd_core.membership.traffic import MAX_DISTANT_PEERS
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from dsd_core.planning.partition.recent_minimum import RecentMinimum

BANDWIDTH_ROUNDS = 5400.0
"""How long a link's estimate must stay low to count. This outlasts one bad probe of an unused link, which is hourly."""


@dataclass(slots=True)
class DistantLink:
    record: PeerRecord
    round_trip: float = 0.0
    """The lowest recent round-trip time in seconds; 0 until one is known."""
    bandwidth: float | None = None
    """The highest recent estimate in bytes per second; None until measured."""
    _round_trips: RecentMinimum = field(default_factory=lambda: RecentMinimum(SLOWDOWN_ROUNDS))
    _byte_seconds: RecentMinimum = field(default_factory=lambda: RecentMinimum(BANDWIDTH_ROUNDS))

    def observe(self, round_trips: Iterable[float | None], bandwidth: float | None, now: float, awake: float) -> None:
        if known := [seconds for seconds in round_trips if seconds]:
            self.round_trip = self._round_trips.add(min(known), awake)
        if bandwidth:
            self.bandwidth = 1 / self._byte_seconds.add(1 / bandwidth, now)


class DistantLinks:
    """The view of the node `handle`. Call `observe` in every gossip round."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._links: dict[PeerId, DistantLink] = {}
        self._awake_rounds = 0
        """The clock by which round trips age. A calm node takes hardly any new ones, so a few late answers would pass for a
        lasting delay, and make a near link worth a probe of megabytes."""

    @property
    def nearest(self) -> list[DistantLink]:
        """The links to the distant members that this node would most likely send to."""
        distant = (link for link in self._links.values() if link.round_trip >= LAN_ROUND_TRIP)
        return sorted(distant, key=lambda link: link.round_trip)[:MAX_DISTANT_PEERS]

    @property
    def is_unsurveyed(self) -> bool:
        """Whether there are distant members, and the figures that a split needs are still missing. It is never so on a LAN."""
        nearest, links = self.nearest, self._links.values()
        lacks_delay = len(links) <= MAX_DISTANT_PEERS and not all(link.round_trip for link in links)
        return bool(nearest) and (lacks_delay or not any(link.bandwidth for link in nearest))

    def observe(
        self,
        members: Iterable[PeerRecord],
        adapters: Sequence[Adapter],
        round_trips: Mapping[Handle, float],
        bandwidths: Mapping[PeerId, float],
        now: float,
        *,
        is_calm: bool,
    ) -> None:
        """Note the other `members`, and this node's adapters and latest measurements. `now` is in gossip rounds."""
        self._awake_rounds += not is_calm
        earlier, self._links = self._links, {}
        for record in members:
            if are_neighbours(adapters, self._handle, record.adapters, record.handle) or record.addresses[0].is_loopback:
                continue
            link = self._links[record.peer] = earlier.get(record.peer) or DistantLink(record)
            link.record = record
            both_ways = round_trips.get(record.handle), record.round_trips.get(self._handle)
            link.observe(both_ways, bandwidths.get(record.peer), now, self._awake_rounds)
