"""The addresses at which a node has reached its peers. A record may lack the only one that works from here."""

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.table import MAX_MEMBERS
from dsd_core.network.links.paths import Paths, RelayAddress


class ReachedAddresses:
    """Remembers each peer's last working address until the peer moves. The least recently reached peers are evicted."""

    def __init__(self) -> None:
        self._reached: dict[PeerId, tuple[Address, Paths]] = {}
        """The address that worked, and those that the peer advertised at the time."""

    def add(self, peer: PeerId, address: Address, advertised: Paths) -> None:
        """Record a successful call. A relay's address belongs to the relay, and a loopback one is useless to other peers."""
        if isinstance(address, RelayAddress) or address.is_loopback:
            return
        self._reached.pop(peer, None)
        self._reached[peer] = address, advertised
        if len(self._reached) > MAX_MEMBERS:
            del self._reached[next(iter(self._reached))]

    def of(self, peer: PeerId, advertised: Paths) -> Paths:
        """Return the `advertised` addresses of a peer, followed by the one that has reached it."""
        address, before = self._reached.get(peer, (None, ()))
        has_moved = bool(before and advertised) and set(before).isdisjoint(advertised)
        return advertised if address is None or address in advertised or has_moved else (*advertised, address)
