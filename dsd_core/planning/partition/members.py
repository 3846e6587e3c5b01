"""The nodes of one model as placement sees them: their layers, speed, memory, round-trip times and proposals."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.membership.ids import Handle
from dsd_core.membership.names import clean_name
from dsd_core.membership.profile import Profile
from dsd_core.membership.record import PeerRecord, State
from dsd_core.membership.traffic import Traffic
from dsd_core.planning.memory.tiers import relative_time, spill_cost, with_spill_scaled
from dsd_core.planning.needs import DEFAULT_LAYER_SECONDS
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.routes.routing import ROWS_PER_ROUND

MIN_LAYER_SECONDS, MAX_LAYER_SECONDS = 1e-6, 60.0
"""Advertised compute times are clamped to these. No real layer is outside them."""
SPEED_NOISE = 1.15
"""The factor by which the passes of requests may differ between equal machines."""
ESTIMATE_ERROR = 3.2
"""The factor by which a speed test or a synthetic pass may err either way: three, and the rounding of advertised speeds."""
OVERLAP_NOISE = 1.5
"""How much slower a machine may seem and still count as equal, if it would join only to compute at the same time as others.
With half of the layers, a machine that is twice as slow would make every answer slower."""
DEFAULT_BYTES_PER_SECOND, MAX_BYTES_PER_SECOND = 50e6, 500e6
"""The assumed download rate of a node whose link is unknown, which is that of good Wi-Fi, and the most that a disk takes."""
INTERNET_BYTES_PER_SECOND = 100e6 / 8
"""The assumed download rate of a node whose peers are in other homes. Its adapter's rate says nothing about that."""


@dataclass(frozen=True, slots=True)
class Speed:
    """A machine's compute times for one token, in seconds."""

    layer_seconds: float
    head_seconds: float = 0.0

    def seconds(self, span: range, num_layers: int, profile: Profile | None = None) -> float:
        """Return one token's time in `span`. With a `profile`, layers that spill into slower memory take longer."""
        head_seconds = self.head_seconds if span.stop == num_layers else 0.0
        return relative_time(profile, span, num_layers) * self.layer_seconds + head_seconds

    def scaled(self, factor: float) -> "Speed":
        return Speed(self.layer_seconds * factor, self.head_seconds * factor)


@dataclass(frozen=True, slots=True)
class SpanHolder:
    """A node that serves a span of the model, or has claimed one."""

    peer: str
    span: range
    """The node's layers; empty before its first claim."""
    speed: Speed
    reach: bytes = b""
    """The number of layers that fit in the node's memory, from each layer on; empty if the node keeps its span."""
    is_serving: bool = True
    next_span: range | None = None
    """The span that the node proposes to move to. It equals `span` while the node reloads for that move."""
    is_ready: bool = False
    """The weights of `next_span` are on the node's disk."""
    round_trips: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The round-trip times that the node has measured to other members, in seconds."""
    profile: Profile | None = None
    """The speed and the context of the spans within `reach`. `speed` is that of the node's fastest memory."""
    gpu: str = ""
    """The GPUs that the node computes on; "" on a CPU."""
    is_estimated: bool = False
    """`speed` is an estimate: too few requests have been timed on `span`."""
    is_leaving: bool = False
    layer_bytes: float = 0.0
    """The mean size of a layer's weights."""
    bytes_per_second: float = DEFAULT_BYTES_PER_SECOND
    """The rate at which the node would download layers."""
    row_seconds: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The time to send one row of hidden states to each distant member."""
    usual_row_seconds: float = 0.0
    """A row's transfer time to a distant member that is not listed."""
    cache_seconds: float = 0.0
    """The time to prefill again what the node has cached, all of which a move loses."""
    has_user: bool = False
    user_seconds: float | None = None
    """The mean one-way delay to the members that have users; None on a LAN. `hops.with_traffic` sets it."""
    user_drafts: bool = False
    """Whether a user has a draft model. `hops.with_traffic` sets it."""
    draft_layers: float = 0.0
    has_drafter: bool = False
    drafts_ahead: bool = False
    """`PlacementInfo` explains these three fields."""
    overlaps: bool = False
    """Whether splits are planned for stages that work on one answer at once. `overlap.with_overlap` sets it."""
    awaits_order: bool = field(default=False, compare=False)
    """The node would move to a better split if an owner ordered the pause. No split depends on it."""
    loaded_share: float = field(default=0.0, compare=False)
    """The progress of its load, from 0 to 1. It is left out of comparisons, since a changed member starts a new search."""

    @property
    def send_seconds(self) -> float:
        """The time per round that the node's uplink is busy unless it is the last stage; 0 on a LAN."""
        return ROWS_PER_ROUND * self.usual_row_seconds if self.row_seconds else 0.0

    @property
    def target(self) -> range:
        """The span that the node will serve if its proposal goes through."""
        return self.next_span or self.span

    def download_seconds(self, num_layers: int) -> float:
        """Return the time in which the node is expected to download that many layers."""
        rate = min(self.bytes_per_second, INTERNET_BYTES_PER_SECOND) if self.row_seconds else self.bytes_per_second
        return num_layers * self.layer_bytes / rate

    def pinned(self, span: range) -> "SpanHolder":
        """Return a member that serves `span` and no other."""
        return replace(self, span=span, reach=b"", next_span=None)

    def holding(self, span: range, num_layers: int) -> HeldSpan:
        seconds = self.speed.seconds(span, num_layers, self.profile)
        return HeldSpan(span, 1 / max(seconds, self.send_seconds if span.stop < num_layers else 0.0))

    def carrying(self, traffic: Traffic | None, peers: Mapping[Handle, str]) -> "SpanHolder":
        """Return the member with its advertised `traffic`. `peers` are the ids of all members."""
        if traffic is None:
            return self
        row_seconds = {peers[handle]: seconds for handle, seconds in traffic.row_seconds.items() if handle in peers}
        return replace(
            self,
            row_seconds=row_seconds,
            usual_row_seconds=traffic.usual_row_seconds,
            cache_seconds=traffic.cache_seconds,
            has_user=traffic.has_user,
        )


def members_of(records: Iterable[PeerRecord]) -> list[SpanHolder]:
    """Describe the nodes of `records`, which must all hold one model, in the order of their peer ids.

    A node that advertises no speed gets the median of the others.
    """
    records = sorted(records, key=lambda record: record.peer)
    peers = {record.handle: record.peer for record in records}
    speeds = {record.peer: speed for record in records if (speed := _advertised_speed(record))}
    usual = _median(list(speeds.values()))
    return [_member_of(record, speeds.get(record.peer, usual), peers) for record in records]


def _member_of(record: PeerRecord, speed: Speed, peers: Mapping[Handle, str]) -> SpanHolder:
    return SpanHolder(
        peer=record.peer,
        span=record.holding.span,
        speed=speed,
        reach=record.placement.reach,
        is_serving=record.state is State.SERVING,
        next_span=record.placement.next_span,
        is_ready=record.placement.is_ready,
        round_trips={peers[handle]: seconds for handle, seconds in record.round_trips.items() if handle in peers},
        profile=record.placement.profile,
        gpu=clean_name(record.machine.gpu),  # as peers read it, also in the node's own record
        is_estimated=record.placement.is_estimated,
        is_leaving=record.placement.is_leaving,
        layer_bytes=record.placement.model_bytes / record.holding.num_layers,
        bytes_per_second=_download_rate(record),
        draft_layers=record.placement.draft_layers,
        has_drafter=record.placement.has_drafter,
        drafts_ahead=record.placement.drafts_ahead,
        awaits_order=record.placement.better_split is not None,
        loaded_share=record.machine.loaded_share,
    ).carrying(record.placement.traffic, peers)


def round_trip(one: SpanHolder, other: SpanHolder) -> float:
    """Return the seconds of a round trip between two members. Records list only the nearest peers, so others are farther."""
    if known := [seconds for seconds in (one.round_trips.get(other.peer), other.round_trips.get(one.peer)) if seconds]:
        return min(known)
    return max([0.0, *one.round_trips.values(), *other.round_trips.values()])


def among(members: Sequence[SpanHolder]) -> list[SpanHolder]:
    """Describe some members of a larger swarm by their links to each other, also those that no record lists."""
    described = []
    for member in members:
        others = [other for other in members if other is not member]
        round_trips = {other.peer: seconds for other in others if (seconds := round_trip(member, other))}
        distant = (peer for peer, seconds in round_trips.items() if member.row_seconds and seconds >= LAN_ROUND_TRIP)
        row_seconds = {peer: member.row_seconds.get(peer, member.usual_row_seconds) for peer in distant}
        described.append(replace(member, round_trips=round_trips, row_seconds=row_seconds))
    return described


def without_speed_noise(members: Sequence[SpanHolder]) -> list[SpanHolder]:
    """Give machines that may be equal the same speed, so that they split evenly and have no reason to swap layers.

    A measured speed counts before an estimate, and then the fastest, since load only ever adds time.
    """
    distinct: list[SpanHolder] = []
    equalised: dict[str, SpanHolder] = {}
    for member in sorted(members, key=lambda each: (each.is_estimated, each.speed.layer_seconds)):
        if (profile := member.profile) is None:
            continue
        if equal := next((each for each in distinct if _may_be_equal(each, member)), None):
            own, other = spill_cost(profile), spill_cost(equal.profile or profile)
            if min(own, other) > SPEED_NOISE - 1:  # The cost of spilling comes from speed tests too.
                profile = with_spill_scaled(profile, other / own)
            equalised[member.peer] = replace(member, speed=equal.speed, profile=profile)
        else:
            distinct.append(member)
    return [equalised.get(member.peer, member) for member in members]


def _may_be_equal(one: SpanHolder, other: SpanHolder) -> bool:
    """Two GPUs of one name are equal unless one is far slower. Their passes also differ by depth and by spilling."""
    faster, slower = sorted(each.speed.layer_seconds for each in (one, other))
    if other.overlaps and other.speed.layer_seconds > OVERLAP_NOISE * one.speed.layer_seconds:
        return False
    doubtful = sum(each.is_estimated or bool(each.gpu) for each in (one, other))
    return one.gpu == other.gpu and slower <= max(SPEED_NOISE, ESTIMATE_ERROR**doubtful) * faster


def median_speed(members: Iterable[SpanHolder]) -> Speed:
    return _median([member.speed for member in members])


def _median(speeds: Sequence[Speed]) -> Speed:
    return Speed(median(speed.layer_seconds for speed in speeds) if speeds else DEFAULT_LAYER_SECONDS)


def _download_rate(record: PeerRecord) -> float:
    """Return the bytes per second of the fastest link over which a node calls any peer."""
    rates = (1e6 / 8 * adapter.link.expected_megabits for adapter in record.adapters if adapter.peers)
    return min(max(rates, default=DEFAULT_BYTES_PER_SECOND), MAX_BYTES_PER_SECOND)


def _advertised_speed(record: PeerRecord) -> Speed | None:
    """Return a node's speed. Nodes with fixed layers advertise only the time of their whole span."""
    layer, head = record.placement.layer_seconds, record.placement.head_seconds
    if not layer:
        layer, head = (record.capacity.frame_seconds + record.capacity.node_seconds) / len(record.holding.span), 0.0
    return Speed(min(max(layer, MIN_LAYER_SECONDS), MAX_LAYER_SECONDS), min(head, MAX_LAYER_SECONDS)) if layer else None


def credible(members: Sequence[SpanHolder]) -> Sequence[SpanHolder]:
    """Remove the noise of estimates. If all speeds are measured, they stay as they are."""
    return without_speed_noise(members) if any(each.is_estimated for each in members) else members
