"""Keeps a node announced on the LAN while its addresses change, and introduces the peers that mDNS finds."""

import asyncio
import logging

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.network.seeds import Seeds
from dsd_core.system.tasks import first_of
from dsd_node.membership.blocked_peers import BlockedPeers
from dsd_node.membership.gossip import Gossiper

log = logging.getLogger(__name__)

RETRY_SECONDS = 10.0
"""The pause after mDNS has failed to open its sockets, as happens while an interface is coming up."""


class LanDiscovery:
    """Runs mDNS for a node whenever it has an IP address that other machines can dial."""

    def __init__(self, peer: PeerId, seeds: Seeds, gossiper: Gossiper) -> None:
        self._peer = peer
        self._seeds = seeds
        self._gossiper = gossiper
        self._addresses: tuple[Address, ...] = ()
        self._changed = asyncio.Event()
        self.blocked = BlockedPeers()

    def announce(self, addresses: tuple[Address, ...]) -> None:
        """Announce the node at `addresses` from now on, and search the LAN again."""
        self._addresses = tuple(address for address in addresses if address.is_ip and not address.is_loopback)
        self._changed.set()

    async def run(self) -> None:
        try:
            while True:
                self._changed.clear()
                await first_of(self._changed.wait(), self._gossiper.links.wait_for_change(), self._run_mdns())
        finally:
            await self.blocked.close()

    def _introduce(self, peer: PeerId, addresses: tuple[Address, ...]) -> None:
        self._gossiper.introduce(peer, addresses)
        self.blocked.note(peer, addresses)

    async def _run_mdns(self) -> None:
        if not self._addresses:
            await self._changed.wait()
            return
        from dsd_core.network.joining import mdns  # imported lazily: loopback nodes do not need zeroconf

        level = logging.WARNING
        while True:
            try:
                await mdns.announce_and_search(self._peer, self._addresses, self._seeds, self._introduce)
            except OSError as error:
                log.log(level, "multicast is unavailable, so other machines need this one's address in --join: %s", error)
            level = logging.DEBUG
            await asyncio.sleep(RETRY_SECONDS)
