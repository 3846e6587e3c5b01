"""Port mappings on the home router: their choice, renewal and removal.

A node asks for the same ports at every start. After a crash, its mappings expire with their lease, unless the router supports
only permanent ones. Some routers require the same port inside and outside, so a second node there needs another --listen port.
"""

import asyncio
import logging
import zlib

from dsd_core.errors import AddressInUse, DsdError, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_node.reachability.router import EqualPortsRequired, Router

log = logging.getLogger(__name__)

EXTERNAL_PORTS = range(20000, 32000)
"""The ports to ask for. They lie below the ephemeral range, which the router uses for outgoing connections."""
MAX_CONFLICTS = 4
MAP_SECONDS = 10.0
UNMAP_SECONDS = 3.0


async def find_router(host: str) -> Router:
    """Discover the router from the local address `host`. Raises Refused if there is none, or if the extra is missing."""
    try:
        from dsd_node.reachability.upnp import UpnpRouter
    except ImportError:
        raise Refused("port mapping needs DSD's upnp extra") from None
    return await UpnpRouter.discover(host)


async def router_host() -> str | None:
    """Return `Router.external_host` of this LAN's router, or None if none tells."""
    try:
        async with asyncio.timeout(MAP_SECONDS):
            return await (await find_router("0.0.0.0")).external_host()
    except (DsdError, TimeoutError):
        return None


class PortMapper:
    """Holds a node's port mappings until `unmap`. A mapping is only the router's claim until a peer has dialled it."""

    def __init__(self, peer: PeerId, host: str) -> None:
        self._peer = peer
        self._host = host
        self._router: Router | None = None
        self._external: dict[int, int] = {}
        """The external port of each mapped internal port."""

    async def map(self, port: int) -> int:
        """Create or renew the mapping to `port`, and return its external port. Raises DsdError if the router does not."""
        try:
            async with asyncio.timeout(MAP_SECONDS):
                self._router = self._router or await find_router(self._host)
                return await self._add(self._router, port)
        except TimeoutError:
            raise TimedOut("the router did not answer in time") from None

    async def unmap(self) -> None:
        """Remove all mappings and forget the router."""
        if self._router is not None:
            await asyncio.gather(*(self._remove(self._router, external) for external in self._external.values()))
        self._router = None
        self._external.clear()

    async def _add(self, router: Router, port: int) -> int:
        for attempt in range(MAX_CONFLICTS):
            # Derived from the key: nodes in one home differ, join tokens stay valid, and a restart adopts a leftover mapping.
            derived = EXTERNAL_PORTS[zlib.crc32(f"{self._peer} {port} {attempt}".encode()) % len(EXTERNAL_PORTS)]
            try:
                return await self._request(router, self._external.get(port, derived), port)
            except AddressInUse:
                continue
            except EqualPortsRequired:
                return await self._request(router, port, port)
        raise Refused("the router has no free port")

    async def _request(self, router: Router, external: int, port: int) -> int:
        self._external[port] = external  # Recorded first, because the router may act on a request that we cancel.
        try:
            await router.add(external, port)
        except (AddressInUse, EqualPortsRequired):
            del self._external[port]
            raise
        return external

    async def _remove(self, router: Router, external: int) -> None:
        try:
            async with asyncio.timeout(UNMAP_SECONDS):
                await router.remove(external)
        except (DsdError, TimeoutError):
            log.info("the router did not confirm the removal of port %d", external)
