"""Automatic discovery of a swarm's nodes on the LAN, by multicast DNS (mDNS)."""

import asyncio
import ipaddress
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import ifaddr
from zeroconf import Error, InterfaceChoice, IPVersion, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.wire.records import MAX_ADDRESSES

log = logging.getLogger(__name__)

SERVICE = "_dsd._tcp.local."
PEER, SWARM = b"peer", b"swarm"
LOOKUP_MILLIS = 3000
"""The timeout of an mDNS lookup, in milliseconds. Lookups are sequential, so an unanswered one delays the rest by this long."""
MAX_NAMES = 256
"""The maximum number of queued mDNS lookups. Any host on the LAN can announce any number of names; the excess is ignored."""
VIRTUAL_ADAPTERS = ("docker", "br-", "virbr", "veth", "vmnet", "vboxnet", "podman", "cni", "lxc", "lxd")
"""Name prefixes of container and VM networks. Their addresses are advertised last, because other machines cannot use them."""

Introduce = Callable[[PeerId, tuple[Address, ...]], None]
Interfaces = list[str | int | tuple[tuple[str, int, int], int]] | InterfaceChoice


def addresses_of_this_machine(port: int) -> tuple[Address, ...]:
    """Return this machine's non-loopback IPv4 addresses with `port`, or the loopback address if it has none."""
    adapters = sorted(ifaddr.get_adapters(), key=lambda adapter: adapter.nice_name.startswith(VIRTUAL_ADAPTERS))
    found = [ip.ip for adapter in adapters for ip in adapter.ips if isinstance(ip.ip, str)]
    usable = [ip for ip in found if not ipaddress.ip_address(ip).is_loopback]
    return tuple(Address(ip, port) for ip in usable[:MAX_ADDRESSES]) or (Address("127.0.0.1", port),)


@asynccontextmanager
async def lan(
    peer: PeerId, swarm: bytes, address: Address, introduce: Introduce, interfaces: Interfaces = InterfaceChoice.All
) -> AsyncIterator[None]:
    """Advertise this node by mDNS while the context is open, and call `introduce` for each discovered peer of its swarm.

    Announcements are untrusted hints: a peer must still authenticate when it is dialled. Raises OSError without multicast.
    """
    zeroconf = AsyncZeroconf(interfaces=interfaces, ip_version=IPVersion.V4Only)
    finder = _Finder(peer, swarm, introduce)
    looking = asyncio.create_task(finder.look_up(zeroconf.zeroconf))
    browser = AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[finder.on_change])
    try:
        # If an earlier run or another host has taken the name, zeroconf appends a number.
        await zeroconf.async_register_service(_announcement(peer, swarm, address), allow_name_change=True)
        yield
    finally:
        looking.cancel()
        await browser.async_cancel()
        await zeroconf.async_close()
        await asyncio.wait([looking])


class _Finder:
    """Resolves announced mDNS names one at a time, and introduces the peers that belong to this swarm."""

    def __init__(self, peer: PeerId, swarm: bytes, introduce: Introduce) -> None:
        self._peer = peer
        self._swarm = swarm
        self._introduce = introduce
        self._names: asyncio.Queue[str] = asyncio.Queue(MAX_NAMES)

    def on_change(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is not ServiceStateChange.Removed and not self._names.full():
            self._names.put_nowait(name)

    async def look_up(self, zeroconf: Zeroconf) -> None:
        while True:
            name = await self._names.get()
            try:
                info = AsyncServiceInfo(SERVICE, name)
                if await info.async_request(zeroconf, LOOKUP_MILLIS):
                    self._meet(info)
            except Error as error:
                log.debug("%r on the LAN cannot be looked up: %s", name, error)

    def _meet(self, info: AsyncServiceInfo) -> None:
        said = info.properties
        try:
            peer = parse_peer_id((said.get(PEER) or b"").decode("ascii"))
        except (UnicodeDecodeError, UsageError):
            return
        addresses = tuple(Address(host, info.port or 0) for host in info.parsed_addresses(IPVersion.V4Only)[:MAX_ADDRESSES])
        if peer != self._peer and (said.get(SWARM) or b"") == self._swarm.hex().encode() and info.port and addresses:
            log.info("%s is on this LAN, at %s", peer, addresses[0])
            self._introduce(peer, addresses)


def _announcement(peer: PeerId, swarm: bytes, address: Address) -> AsyncServiceInfo:
    return AsyncServiceInfo(
        SERVICE,
        f"{peer[:16]}.{SERVICE}",
        addresses=[socket.inet_aton(address.host)],
        port=address.port,
        properties={PEER: peer.encode(), SWARM: swarm.hex().encode()},
        server=f"{peer[:16]}.local.",
    )
