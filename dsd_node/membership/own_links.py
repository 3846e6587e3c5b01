"""The adapters that a node advertises, each with the peers that it calls through it, and its paths through NATs."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Address

from dsd_core.address import Address
from dsd_core.membership.ids import Handle, handle_of
from dsd_core.membership.links import MAX_ADAPTER_PEERS, Adapter
from dsd_core.membership.nat_report import NatReport, Saturation
from dsd_core.network.links.link_table import LinkTable
from dsd_core.network.links.paths import RelayAddress


class OwnLinks:
    """Follows this machine's adapters as cables are plugged in and pulled. Call `refresh` in every gossip round."""

    def __init__(self, table: LinkTable) -> None:
        self.port = 0
        """The port at which the node listens on all its addresses. With 0 it advertises no adapters."""
        self.adapters: tuple[Adapter, ...] = ()
        self.nat = NatReport()
        self.saturation: Callable[[], Saturation | None] = lambda: None
        """Returns whether this node's relay has lately been at its limit."""
        self._table = table
        self._called_at: dict[Handle, IPv4Address] = {}
        self._addresses: set[Address] | None = None
        self._changed = asyncio.Event()

    def note_call(self, peer: Handle, address: Address) -> None:
        self.forget(peer)
        if address.is_ipv4 and not isinstance(address, RelayAddress):
            ip = IPv4Address(address.host)
            if any(ip in each.interface.network and ip != each.interface.ip for each in self._table.own):
                self._called_at[peer] = ip

    def forget(self, peer: Handle) -> None:
        self._called_at.pop(peer, None)

    async def refresh(self) -> bool:
        """Read the adapters and paths again, and return whether the node's record has to change."""
        paths = sorted((handle_of(peer), is_relayed) for peer, is_relayed in self._table.is_relayed.items())
        direct = tuple(peer for peer, is_relayed in paths if not is_relayed)
        relayed = tuple(peer for peer, is_relayed in paths if is_relayed)
        before, self.nat = self.nat, NatReport(direct, relayed, self.saturation())
        return await self._refresh_adapters() or self.nat != before

    async def _refresh_adapters(self) -> bool:
        if not self.port:
            return False
        await self._table.refresh()
        before, adapters, unassigned = self.adapters, [], dict(sorted(self._called_at.items()))
        for adapter in self._table.own:  # Of two on one subnet, the system prefers the faster, which comes first.
            peers = [peer for peer, ip in unassigned.items() if ip in adapter.interface.network]
            unassigned = {peer: ip for peer, ip in unassigned.items() if peer not in peers}
            adapters.append(replace(adapter, port=self.port, peers=tuple(peers[:MAX_ADAPTER_PEERS])))
        self.adapters = tuple(adapters)
        addresses = {each.address for each in adapters}
        if self._addresses not in (None, addresses):
            self._changed.set()
        self._addresses = addresses
        return self.adapters != before

    async def wait_for_change(self) -> None:
        """Return when an adapter has appeared or gone."""
        await self._changed.wait()
        self._changed.clear()
