"""The local links from this machine to each peer, and what is known about whether they work.

A record's addresses lead with the default route, which is often Wi-Fi, and omit self-assigned ones. Its adapters name them all.
"""

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import dataclass, field

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.links import Adapter, Link, link_rank, shared_links
from dsd_core.membership.nat_report import MAX_REPORTED_PEERS
from dsd_core.membership.record import PeerRecord
from dsd_core.membership.table import MAX_MEMBERS
from dsd_core.network.links.interfaces import local_adapters
from dsd_core.network.links.paths import Paths, advertised_paths
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.punching.puncher import Puncher

REFRESH_SECONDS = 0.5
"""How long the list of this machine's adapters is kept. Reading it takes tens of milliseconds on Windows."""
RETRY_SECONDS = 10.0
"""How long a link that has failed to connect is left alone."""


@dataclass(slots=True)
class _Peer:
    record: PeerRecord
    has_worked: dict[Address, bool] = field(default_factory=dict)
    failed_at: dict[Address, float] = field(default_factory=dict)


class LinkTable:
    """One process's view of its links. The least recently learnt peers are evicted."""

    def __init__(self) -> None:
        self.own: tuple[Adapter, ...] = ()
        """This machine's adapters as of the last `refresh`."""
        self.puncher = Puncher()
        self.is_relayed: dict[PeerId, bool] = {}
        """Whether the last call took a relay, for the peers behind NAT that were called most recently."""
        self._refreshed_at = -math.inf
        self._peers: dict[PeerId, _Peer] = {}

    def learn(self, record: PeerRecord) -> None:
        """Note the adapters in a verified record. If their addresses have changed, earlier attempts are forgotten."""
        known = self._peers.pop(record.peer, None)
        if known and (record.sequence < known.record.sequence or not record.adapters):  # A full record omits them.
            record = known.record
        if known is None or _addresses(known.record) != _addresses(record):
            known = _Peer(record)
        known.record, self._peers[record.peer] = record, known
        if len(self._peers) > MAX_MEMBERS:
            del self._peers[next(iter(self._peers))]

    async def refresh(self) -> None:
        if time.monotonic() - self._refreshed_at >= REFRESH_SECONDS:
            with suppress(OSError):  # The old list stays, since an empty one would close the sessions on every link.
                self.own = await asyncio.to_thread(local_adapters)
            self._refreshed_at = time.monotonic()

    def shared(self, peer: PeerId) -> dict[Address, Link]:
        """Return the peer's addresses on this machine's networks, the fastest first."""
        return shared_links(self.own, self._peers[peer].record.adapters) if peer in self._peers else {}

    def faster_hosts(self, peer: PeerId, host: str) -> list[str]:
        """Return the peer's hosts on faster links than that of `host`. Any link beats a host that is on none."""
        ranks = {address.host: link_rank(link) for address, link in self.shared(peer).items()}
        return [other for other, rank in ranks.items() if host not in ranks or rank < ranks[host]]

    def paths_to(self, peer: PeerId) -> Paths:
        """Return the paths in a peer's record, or none for an unknown peer."""
        return advertised_paths(self._peers[peer].record) if peer in self._peers else ()

    async def preferred(self, peer: PeerId) -> list[Address]:
        """Return the addresses to try before the advertised ones, in order. A peer with one, advertised adapter has none."""
        record = self._peers[peer].record if peer in self._peers else None
        if record is None or (len(record.adapters) <= 1 and _addresses(record) <= set(record.addresses)):
            return []
        await self.refresh()
        return [address for address in self.shared(peer) if not self._has_just_failed(peer, address)]

    def inside_addresses(self, relay: Address) -> list[Address]:
        """Return a relay's private addresses, by the record of the node that has its host.

        Many routers do not forward their public address back into the LAN, so the relay's own home needs these.
        """
        records = (known.record for known in self._peers.values())
        owner = next((record for record in records if any(own.host == relay.host for own in record.addresses)), None)
        hosts = [own.host for own in owner.addresses if own.host != relay.host] if owner else []
        return [Address(host, relay.port) for host in hosts if scope_of(host) is Scope.PRIVATE]

    def has_worked(self, peer: PeerId, address: Address) -> bool | None:
        """Return the outcome of the last attempt to connect, or None if it is unknown."""
        return self._peers[peer].has_worked.get(address) if peer in self._peers else None

    def is_lost(self, peer: PeerId, address: Address) -> bool:
        """Return whether a link has been unplugged at either end, or no longer connects."""
        return peer in self._peers and (address not in self.shared(peer) or self._has_just_failed(peer, address))

    def note(self, peer: PeerId, address: Address, *, works: bool) -> None:
        if known := self._peers.get(peer):
            known.has_worked[address] = works
            known.failed_at[address] = -math.inf if works else time.monotonic()

    def note_nat_path(self, peer: PeerId, *, is_relayed: bool) -> None:
        self.is_relayed.pop(peer, None)
        self.is_relayed[peer] = is_relayed
        if len(self.is_relayed) > MAX_REPORTED_PEERS:
            del self.is_relayed[next(iter(self.is_relayed))]

    def doubt(self, peer: PeerId, address: Address) -> None:
        """Note that a call on a link has failed. The peer may only be busy, so sessions stay on it until a handshake fails."""
        if known := self._peers.get(peer):
            known.has_worked.pop(address, None)

    def _has_just_failed(self, peer: PeerId, address: Address) -> bool:
        return time.monotonic() - self._peers[peer].failed_at.get(address, -math.inf) < RETRY_SECONDS


def _addresses(record: PeerRecord) -> set[Address]:
    return {adapter.address for adapter in record.adapters}
