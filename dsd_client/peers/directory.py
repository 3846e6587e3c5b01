"""Who there is in a swarm, by what this client was told. It dials nobody, and has no clock."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Set

from dsd_client.peers.contact import Contact
from dsd_client.peers.peer_list import PeerList, few_of_each_span
from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, State

Records = Mapping[PeerId, PeerRecord]


class Directory:
    """The peers that were named, which stay, and those that others know of, as long as what they say of themselves holds."""

    def __init__(self, named: Iterable[tuple[Address, PeerId | None]]) -> None:
        self.named = [Contact(address, peer) for address, peer in named]
        self.serving: Records = {}
        self.aside: Records = {}
        """Peers that load, leave or are suspected: in no chain, and looked at where somebody wants to see all peers."""
        self._earlier: Mapping[PeerId, tuple[PeerRecord, float]] = {}
        """Peers that served by an earlier list, and when: a node that has just come back knows nobody yet."""
        self._suspected: Mapping[PeerId, Address] = {}
        self._disputed: Set[Address] = frozenset()
        """Addresses that more than one peer claims."""
        self._heard_at = -math.inf

    def hear(self, found: PeerList, now: float) -> None:
        """Somebody has told whom it knows."""
        earlier = {**self._earlier, **{peer: (record, self._heard_at) for peer, record in self.serving.items()}}
        self._earlier = {peer: (record, at) for peer, (record, at) in earlier.items() if now - at <= record.ttl_seconds}
        self._heard_at = now
        others = [record for record in found.alive if record.state is not State.SERVING]
        self.serving = _by_peer(few_of_each_span(record for record in found.alive if record.state is State.SERVING))
        self.aside = _by_peer(few_of_each_span([*others, *found.suspected]))
        self._suspected = {record.peer: record.addresses[0] for record in found.suspected}
        claims = Counter(record.addresses[0] for record in (*found.alive, *found.suspected))
        self._disputed = {address for address, count in claims.items() if count > 1}

    def forget_expired(self, now: float) -> None:
        """Nobody tells anything any more, and what peers said of themselves holds for a time."""
        age = now - self._heard_at
        self.serving = {peer: record for peer, record in self.serving.items() if age <= record.ttl_seconds}

    @property
    def candidates(self) -> list[Contact]:
        """Who may serve."""
        return [*self.named, *map(Contact.of, self.serving.values())]

    @property
    def late_candidates(self) -> list[Contact]:
        """Who was not said to serve and may do so by now: what we were told may be old."""
        return [Contact.of(record) for record in (*self.aside.values(), *(record for record, _ in self._earlier.values()))]

    @property
    def everybody(self) -> list[Contact]:
        return [*self.candidates, *map(Contact.of, self.aside.values())]

    @property
    def records(self) -> Records:
        return {**self.aside, **self.serving}

    def is_suspected(self, peer: PeerId | Address | None) -> bool:
        """Whether others say that it does not answer. Whoever answers us is not to be suspected."""
        return peer in self._suspected or peer in self._suspected.values()

    def lasting(self, answered: Collection[Contact]) -> list[Contact]:
        """Who serves, to be asked first another time: whoever has `answered`. At an address where nobody has, it is who was
        named there, or who alone is said to be there."""
        held = {contact.address for contact in answered}
        named = {contact.address for contact in self.named if contact.peer}
        return [
            contact
            for contact in map(Contact.of, self.serving.values())
            if contact in answered
            or (contact.address not in held and (contact in self.named or contact.address not in named | self._disputed))
        ]


def _by_peer(records: Iterable[PeerRecord]) -> Records:
    return {record.peer: record for record in records}
