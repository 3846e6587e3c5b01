"""The transfer of hidden states between stages: their format, and the time that a row takes on each link.

All of it follows from the stages' descriptions, so a lane's formats can be derived again from its stages.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from statistics import median

from dsd_client.swarm.peers.stage import Stage, coarsest_dtype
from dsd_core.activations.choice import (
    AMPLE_BANDWIDTH,
    LAN_ROUND_TRIP,
    MIN_ROW_SECONDS,
    UNQUANTISED_BITS,
    USUAL_LAN_ROUND_TRIP,
    coarsest_format,
    likely_bandwidth,
    link_format,
)
from dsd_core.activations.formats import Activations, most_precise
from dsd_core.membership.ids import public_bytes_of
from dsd_core.membership.links import are_neighbours
from dsd_core.membership.record import PeerRecord, Reachability
from dsd_core.planning.routes.ways import advertised_round_trips
from dsd_core.wire.activations import activations_from_wire
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.hidden import DType


def follows_links(stages: Sequence[Stage]) -> bool:
    """Return whether each hop's format is chosen for its link: the weights allow it, and no stage has a fixed format."""
    said = (stage.description for stage in stages)
    return all(each.follows_link and each.weight_bits for each in said)


def activations_of(stages: Sequence[Stage]) -> Activations:
    """Return the format of a pipeline that does not follow its links. A stage that advertises none counts as uncompressed."""
    agreed = most_precise(activations_from_wire(stage.description.activations, Activations.FP32) for stage in stages)
    saves_nothing = len(stages) == 1 or (agreed is Activations.BF16 and stages[0].dtype.itemsize == 2)
    return Activations.FP32 if saves_nothing else agreed


def hop_formats(stages: Sequence[Stage]) -> tuple[Activations, ...]:
    """Return the format of each hop of a pipeline."""
    if not follows_links(stages):
        return (activations_of(stages),) * (len(stages) - 1)
    bandwidths = [likely_bandwidth(_measured_bandwidth(*ends), _round_trip(*ends)) for ends in pairwise(stages)]
    floor = coarsest_format(_weight_bits(stages), hops=sum(map(math.isfinite, bandwidths)))
    compute_seconds = max(stage.prefill_row_seconds for stage in stages)
    return tuple(
        link_format(bandwidth, _width(sender), sender.dtype, floor, compute_seconds)
        for sender, bandwidth in zip(stages, bandwidths, strict=False)
    )


def coarsest_possible(stages: Sequence[Stage]) -> Activations:
    """Return the coarsest format that may have shaped a pipeline's output. A cached prefix may date from a slower link."""
    if len(stages) == 1 or not follows_links(stages):
        return activations_of(stages)
    return Activations.FP32 if _rounds_nothing(stages) else coarsest_format(_weight_bits(stages), hops=1)


def _rounds_nothing(stages: Sequence[Stage]) -> bool:
    """Return whether unquantised weights are computed and sent in fp32 on every hop, which allows the strictest audits."""
    is_precise = _weight_bits(stages) == UNQUANTISED_BITS and coarsest_dtype(stages) is DType.FLOAT32
    return is_precise and set(hop_formats(stages)) == {Activations.FP32}


def image_format(stages: Sequence[Stage]) -> Activations:
    """Return the format of image embeddings. This client's uplink is not measured, so they get the finest rotated code."""
    is_near = stages[0].address.is_loopback or stages[0].round_trip < LAN_ROUND_TRIP
    return Activations.ROT8 if follows_links(stages) and not is_near else Activations.FP32


def needs_exact_prefixes(stage: Stage, stages: Sequence[Stage]) -> bool:
    """Return whether a pipeline counts as uncompressed, while `stage` may have cached prefixes from one that was not."""
    if follows_links(stages):
        return _rounds_nothing(stages)
    return bool(stage.description.weight_bits) and activations_of(stages) is Activations.FP32


def row_seconds(sender: Stage, receiver: Stage, activations: Activations, extra_bytes: int = 0) -> float:
    """Return the time to transmit one row and `extra_bytes`, or 0 if the bandwidth is ample or unknown."""
    bandwidth = _measured_bandwidth(sender, receiver)
    if bandwidth is None:
        bandwidth = likely_bandwidth(None, _round_trip(sender, receiver)) if follows_links((sender, receiver)) else math.inf
    if bandwidth >= AMPLE_BANDWIDTH:
        return 0.0
    seconds = (activations.row_bytes(_width(sender), sender.dtype) + extra_bytes) / bandwidth
    return seconds if seconds >= MIN_ROW_SECONDS else 0.0


def slow_links(stages: Sequence[Stage]) -> dict[tuple[Stage, Stage], float]:
    """Return the seconds per row for each slow link between consecutive spans, in the format that its two ends agree on."""
    pairs = ((one, other) for one in stages for other in stages if one.description.end_layer == other.description.first_layer)
    return {pair: seconds for pair in pairs if (seconds := row_seconds(*pair, hop_formats(pair)[0]))}


def prefill_seconds(stages: Sequence[Stage], tokens: int) -> float:
    """Predict the time to prefill `tokens` on a pipeline. Its stages and links work at once, so the slowest sets the pace."""
    return tokens * max([*(stage.prefill_row_seconds for stage in stages), *slow_links(stages).values()])


def is_lan_hop(sender: Stage, receiver: Stage) -> bool:
    return _round_trip(sender, receiver) < LAN_ROUND_TRIP


def _measured_bandwidth(sender: Stage, receiver: Stage) -> float | None:
    """Return a link's bytes per second. An unmeasured one counts as the sender's typical slow link, which is its uplink."""
    measured = bandwidths_from_wire(sender.description)
    if bandwidth := measured.get(public_bytes_of(receiver.peer)) if measured else None:
        return bandwidth
    slow = [each for each in measured.values() if each < AMPLE_BANDWIDTH]
    # The uplink says nothing of a neighbour on the LAN, and must not get that hop compressed.
    is_spared = follows_links((sender, receiver)) and is_lan_hop(sender, receiver)
    return median(slow) if slow and not is_spared else None


def _round_trip(sender: Stage, receiver: Stage) -> float:
    """Return the RTT in seconds that tells whether a link is a LAN: as its ends have measured it, or else this client's.

    A busy machine or Wi-Fi answers as late as a distant one, and a home in the same city as soon as a LAN. So the network
    that connects the two decides first.
    """
    records = {stage: stage.record for stage in (sender, receiver) if stage.record is not None}
    ends = list(records.values())
    if (sender.address.is_loopback and receiver.address.is_loopback) or (len(ends) == 2 and _share_a_lan(*ends)):
        return 0.0
    seconds = min(advertised_round_trips(records).values(), default=max(sender.round_trip, receiver.round_trip))
    is_internet = len(ends) == 2 and seconds >= USUAL_LAN_ROUND_TRIP and _has_router_between(*ends)
    return max(seconds, LAN_ROUND_TRIP) if is_internet else seconds


def _share_a_lan(one: PeerRecord, other: PeerRecord) -> bool:
    return are_neighbours(one.adapters, one.handle, other.adapters, other.handle)


def _has_router_between(one: PeerRecord, other: PeerRecord) -> bool:
    """Return whether a NAT separates two nodes that share no LAN. Those that one router maps have the same first address."""
    is_mapped = Reachability.MAPPED in (one.reachability, other.reachability)
    return bool(one.relays or other.relays) or (is_mapped and one.addresses[0].host != other.addresses[0].host)


def _weight_bits(stages: Sequence[Stage]) -> int:
    return max(stage.description.weight_bits for stage in stages)


def _width(stage: Stage) -> int:
    return stage.description.state_width
