"""Reports which links between nodes are direct or relayed, and which relays are saturated, according to the peers' records."""

from collections.abc import Collection, Iterable

from dsd_core.address import Address
from dsd_core.membership.record import PeerRecord

DIRECT, RELAYED = "direct", "relayed"


def nat_paths(record: PeerRecord, others: Iterable[PeerRecord]) -> dict[str, str]:
    """Return how a peer last reached each of the `others` that are behind NAT, by peer id."""
    paths = dict.fromkeys(record.nat.direct, DIRECT) | dict.fromkeys(record.nat.relayed, RELAYED)
    return {other.peer: paths[other.handle] for other in others if other.relays and other.handle in paths}


def saturated_relays(relays: Collection[str], records: Iterable[PeerRecord]) -> dict[str, float]:
    """Return the limit in Mbit/s of each of `relays` that reports having reached it, by address."""
    limits = {
        str(Address(address.host, saturation.port)): saturation.megabits
        for record in records
        if (saturation := record.nat.saturation)
        for address in record.addresses
    }
    return {relay: limits[relay] for relay in relays if relay in limits}
