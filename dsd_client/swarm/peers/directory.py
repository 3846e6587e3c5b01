"""The client's view of swarm membership, built from peer lists. It does no I/O and reads no clock."""

import math
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Set
from itertools import chain, zip_longest

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS, PeerList
from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, State
from dsd_core.wire.records import MAX_LISTED_RELAYS

Records = Mapping[PeerId, PeerRecord]

MAX_PEERS_PER_SPAN = 8
"""The maximum number of peers with the same span that are probed."""
MAX_FOUND = 64
"""The maximum number of contacts from mDNS. A long-lived client sees its peers at ever new addresses."""
MAX_UNLISTED_SECONDS = 120.0
"""How long a peer that is no longer listed is still tried. Its record may be valid for hours."""


class PeerDirectory:
    """The known peers: seed peers, which never expire, and discovered peers, which expire with their records."""

    def __init__(self, named: Iterable[tuple[Address, PeerId | None]]) -> None:
        self.named = [Contact(address, peer) for address, peer in named]
        self._given = len(self.named)
        self.serving: Records = {}
        self.not_serving: Records = {}
        """Peers that are loading, draining or suspected. They are probed only for status listings or as a last resort."""
        self.relays: list[Contact] = []
        """The relays of the last peer list, except paused nodes that need one themselves."""
        self._relays_heard: Mapping[PeerId, tuple[PeerRecord, float]] = {}
        """The dedicated relays of this and earlier lists, with the time last listed, oldest first."""
        self._earlier: Mapping[PeerId, tuple[PeerRecord, float]] = {}
        """Serving peers from earlier lists. A node that has just restarted or woken lists no others yet.

        Each has the time at which its list was replaced, since an idle client may have got that list long before.
        """
        self._drawn: Set[PeerId] | None = None
        """The peers of the last list that are not there for their nearness. It is None while nearness has chosen nobody."""
        self._suspected: Mapping[PeerId, Address] = {}
        self._disputed: Set[Address] = frozenset()
        """Addresses that more than one peer claims."""
        self._heard_at, self._is_unlisted = -math.inf, False

    def add_seed(self, contact: Contact) -> None:
        """Add a peer that was found on the LAN, or was saved. Beyond MAX_FOUND, the one that was found first is dropped."""
        if contact not in self.named:
            self.named.append(contact)
        if len(self.named) > self._given + MAX_FOUND:
            del self.named[self._given]

    def update_from(self, found: PeerList, now: float, kept: Collection[PeerId] = ()) -> None:
        """Update the directory from a peer list received at time `now`. Among many replicas, the `kept` peers are preferred."""
        earlier = {**self._earlier, **{peer: (record, now) for peer, record in self.serving.items()}}
        self._earlier = {peer: (record, at) for peer, (record, at) in earlier.items() if now - at <= _lifetime(record)}
        self.confirm(now)
        self.relays = [Contact.of(record) for record in found.relays if not record.relays]
        self._remember_relays(found.relays, now)
        others = [record for record in found.alive if record.state is not State.SERVING]
        serving = [record for record in found.alive if record.state is State.SERVING]
        # Each half is cut down by itself, so that replicas which claim to be near displace no drawn ones.
        drawn = sample_per_span((record for record in serving if record.peer not in found.nearby), kept)
        nearby = sample_per_span((record for record in serving if record.peer in found.nearby), kept)
        self.serving = _by_peer([*drawn, *nearby])
        knows_nearby = found.nearby or (found.omitted and self._drawn is not None)  # Those of earlier lists may be probed.
        self._drawn = {record.peer for record in found.drawn} if knows_nearby else None
        self.not_serving = _by_peer(sample_per_span([*others, *found.suspected]))
        self._suspected = {record.peer: record.addresses[0] for record in found.suspected}
        claims = Counter(record.addresses[0] for record in (*found.alive, *found.suspected))
        self._disputed = {address for address, count in claims.items() if count > 1}

    def confirm(self, now: float) -> None:
        """Note that the last peer list is still current."""
        self._heard_at, self._is_unlisted = now, False

    def _remember_relays(self, relays: Iterable[PeerRecord], now: float) -> None:
        heard = {**self._relays_heard, **{record.peer: (record, now) for record in relays}}
        recent = [(record, at) for record, at in heard.values() if now - at <= record.ttl_seconds]
        recent.sort(key=lambda entry: entry[1])
        self._relays_heard = {record.peer: (record, at) for record, at in recent[-2 * MAX_LISTED_RELAYS :]}

    @property
    def recent_relays(self) -> list[Contact]:
        """The relays to ask for peers. One that the last list lacks may have restarted, and be the only way in by now."""
        return [Contact.of(record) for record, _ in self._relays_heard.values()]

    def note_unlisted(self, now: float) -> None:
        """Note that a query has brought no list. Peers expire from the first such query, since an idle client asks nobody."""
        if not self._is_unlisted:
            self._heard_at, self._is_unlisted = now, True
        self.forget_expired(now)

    def forget_expired(self, now: float) -> None:
        """Drop the serving peers that no peer list has confirmed for too long."""
        age = now - self._heard_at
        self.serving = {peer: record for peer, record in self.serving.items() if age <= _lifetime(record)}

    @property
    def candidates(self) -> list[Contact]:
        """The contacts to probe for a pipeline: the seed peers and the peers listed as serving."""
        return [*self.named, *map(Contact.of, self.serving.values())]

    @property
    def queryable(self) -> list[Contact]:
        """The contacts to ask for a peer list. A node that lies about its place could list only its accomplices."""
        drawn = (record for record in self.serving.values() if self.is_drawn(record.peer))
        return [*self.named, *map(Contact.of, drawn), *self.recent_relays]

    @property
    def nearby(self) -> list[Contact]:
        """The serving peers that are listed only for their nearness."""
        return [Contact.of(record) for record in self.serving.values() if not self.is_drawn(record.peer)]

    @property
    def on_this_machine(self) -> list[Contact]:
        """The seed peers at loopback addresses, such as the node beside the gateway of `dsd up`."""
        return [seed for seed in self.named if seed.address.is_loopback]

    @property
    def late_candidates(self) -> list[Contact]:
        """Fallback contacts that are not listed as serving, but may be serving by now if the list is stale."""
        earlier = [record for record, _ in self._earlier.values()]
        return [Contact.of(record) for record in (*self.not_serving.values(), *earlier)]

    @property
    def all_contacts(self) -> list[Contact]:
        return [*self.candidates, *map(Contact.of, self.not_serving.values())]

    @property
    def records(self) -> Records:
        return {**self.not_serving, **self.serving}

    def is_drawn(self, peer: PeerId) -> bool:
        """Return False if a claim of nearness may be why this client knows the peer."""
        return self._drawn is None or peer in self._drawn

    def is_suspected(self, peer: PeerId | Address | None) -> bool:
        """Test whether other peers report a peer as unresponsive. Callers should trust a direct response over this report."""
        return peer in self._suspected or peer in self._suspected.values()

    def seeds_to_save(self, answered: Collection[Contact]) -> list[Contact]:
        """Return the serving peers and dedicated relays to save as seeds for the next run.

        These are the contacts in `answered` and, at an address where no peer responded, the seed peer or the only peer claiming
        it. A relayed peer is no seed unless it was named, because its address works only in its own network. Neither is a
        nearby one, because seeds are asked for lists.

        Each is followed by the peer's other addresses, or preceded by them if only they have responded.
        """
        held = {contact.address for contact in answered}
        named = {contact.address for contact in self.named if contact.peer}
        given = {contact.address for contact in self.named}
        suitable = [
            record
            for record in self.serving.values()
            if given & set(record.addresses) or (not record.relays and self.is_drawn(record.peer))
        ]
        records = {**self.serving, **{peer: record for peer, (record, _) in self._relays_heard.items()}}
        seeds: list[Contact] = []
        for contact in (*map(Contact.of, suitable), *self.relays):
            reached = [each for each in answered if each.peer == contact.peer and not each.address.is_loopback]
            is_free = contact.address not in held and (contact in self.named or contact.address not in named | self._disputed)
            if contact.peer and (contact in answered or is_free):
                advertised = [Contact(address, contact.peer) for address in records[contact.peer].addresses]
                seeds += [*advertised, *reached] if contact in answered else [*reached, *advertised]
            else:
                seeds += reached
        return list(dict.fromkeys(seeds))


def _lifetime(record: PeerRecord) -> float:
    return min(record.ttl_seconds, MAX_UNLISTED_SECONDS)


def sample_per_span(records: Iterable[PeerRecord], kept: Collection[PeerId] = ()) -> list[PeerRecord]:
    """Return a bounded random sample of records to probe, taking one peer of each span before a second of any.

    Within a span, the `kept` peers come first.
    """
    by_span: defaultdict[range, list[PeerRecord]] = defaultdict(list)
    for record in records:
        by_span[record.holding.span].append(record)
    shuffled = (random.sample(replicas, len(replicas)) for replicas in by_span.values())
    chosen = [sorted(replicas, key=lambda record: record.peer not in kept)[:MAX_PEERS_PER_SPAN] for replicas in shuffled]
    random.shuffle(chosen)
    in_turn = chain.from_iterable(zip_longest(*chosen))
    return [record for record in in_turn if record is not None][:MAX_PROBED_PEERS]


def _by_peer(records: Iterable[PeerRecord]) -> Records:
    return {record.peer: record for record in records}
