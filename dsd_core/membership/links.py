"""The local networks that two machines share, and which of them is the fastest, from the adapters in their records."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Interface

from dsd_core.address import Address
from dsd_core.membership.ids import Handle

MAX_ADAPTERS, MAX_ADAPTER_PEERS = 4, 7
"""The most adapters in a record, and the most peers that one of them names: all the others of a small swarm."""


class LinkKind(StrEnum):
    """The medium that connects two machines. Of two equally fast links the earlier kind wins, since fewer machines share it."""

    THUNDERBOLT = "Thunderbolt"
    DIRECT = "direct cable"
    """A cable with self-assigned addresses, and so without a router."""
    ETHERNET = "Ethernet"
    LAN = "LAN"
    """An adapter that reveals neither its kind nor its speed."""
    WIFI = "Wi-Fi"


ASSUMED_MEGABITS = {LinkKind.THUNDERBOLT: 10_000, LinkKind.DIRECT: 1000, LinkKind.ETHERNET: 1000}
"""The speed of a cable whose adapter does not report one."""
WIRELESS_MEGABITS = 400
"""The bandwidth of good Wi-Fi between two machines. Its adapters report up to ten times as much."""


@dataclass(frozen=True, slots=True)
class Link:
    """A connection between two machines, or one end of it."""

    kind: LinkKind
    megabits: int = 0
    """The negotiated speed in Mbit/s; 0 if unknown."""

    @property
    def expected_megabits(self) -> int:
        if self.kind in ASSUMED_MEGABITS:
            return self.megabits or ASSUMED_MEGABITS[self.kind]
        return min(self.megabits or WIRELESS_MEGABITS, WIRELESS_MEGABITS)

    def describe(self) -> str:
        """Return a phrase such as "Ethernet, 2.5 Gbit/s"."""
        if not self.megabits:
            return self.kind.value
        speed = f"{self.megabits / 1000:g} Gbit/s" if self.megabits >= 1000 else f"{self.megabits} Mbit/s"
        return f"{self.kind}, {speed}"


@dataclass(frozen=True, slots=True)
class Adapter:
    """A machine's connected IPv4 interface on a local network."""

    interface: IPv4Interface
    link: Link
    port: int = 0
    """The port at which the node listens there."""
    peers: tuple[Handle, ...] = ()
    """The peers that the node calls through it."""

    @property
    def address(self) -> Address:
        return Address(str(self.interface.ip), self.port)

    def reaches(self, other: "Adapter") -> bool:
        """Return whether `other` is another address of the same subnet. Only a connection proves that it is the same wire."""
        return self.interface.network == other.interface.network and self.interface.ip != other.interface.ip


def link_rank(link: Link) -> tuple[int, int]:
    """Return a sort key that puts the best link first."""
    return -link.expected_megabits, list(LinkKind).index(link.kind)


def shared_links(own: Sequence[Adapter], theirs: Sequence[Adapter]) -> dict[Address, Link]:
    """Return a peer's addresses on the networks that this machine is on too, the fastest first. A link is its slower end."""
    if {each.interface for each in theirs} <= {each.interface for each in own}:
        return {}  # The peer runs on this machine.
    links = {}
    for adapter in theirs:
        if ends := [each.link for each in own if each.reaches(adapter)]:
            links[adapter.address] = max(min(ends, key=link_rank), adapter.link, key=link_rank)
    return dict(sorted(links.items(), key=lambda item: link_rank(item[1])))


def link_in_use(own: Iterable[Adapter], own_handle: Handle, theirs: Iterable[Adapter], their_handle: Handle) -> Link | None:
    """Return the link over which one node calls another, or None if that is not a local network of both."""
    near = next((each for each in own if their_handle in each.peers), None)
    ends = [each for each in theirs if near and near.reaches(each)]
    far = min(ends, key=lambda each: (own_handle not in each.peers, link_rank(each.link)), default=None)
    return max(near.link, far.link, key=link_rank) if near and far else None


def are_neighbours(own: Iterable[Adapter], own_handle: Handle, theirs: Iterable[Adapter], their_handle: Handle) -> bool:
    """Return whether either node calls the other within a subnet. That is a LAN, however late a busy machine answers."""
    return any(their_handle in each.peers for each in own) or any(own_handle in each.peers for each in theirs)
