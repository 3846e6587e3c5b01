"""The wire form of a stage's measured bandwidths. They are only hints, so malformed ones are ignored."""

from collections.abc import Mapping

from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.wire.v1 import stage_pb2

MAX_LINKS = 16
"""The maximum number of links that a stage measures and advertises."""


def bandwidths_to_wire(bandwidths: Mapping[PeerId, float]) -> tuple[list[bytes], list[int]]:
    """Return the columns `downstream_peers` and `downstream_bandwidths`."""
    return list(map(public_bytes_of, bandwidths)), [min(int(rate), 2**32 - 1) for rate in bandwidths.values()]


def bandwidths_from_wire(description: stage_pb2.DescribeResponse) -> dict[bytes, int]:
    """Return the advertised bytes per second, by the receiver's public key."""
    peers, rates = description.downstream_peers, description.downstream_bandwidths
    if len(peers) != len(rates) or len(peers) > MAX_LINKS:
        return {}
    return {peer: rate for peer, rate in zip(peers, rates, strict=True) if rate}
