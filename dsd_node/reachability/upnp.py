"""A UPnP Internet Gateway Device (IGD), through async-upnp-client. Only this module needs the `upnp` extra."""

import asyncio
import logging
import math
import time
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip

from dsd_core.errors import AddressInUse, Refused
from dsd_node.reachability.router import EqualPortsRequired

log = logging.getLogger(__name__)

GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
"""The SSDP search target. Later versions of the device answer to it too."""
CONNECTIONS = ("urn:schemas-upnp-org:service:WANIPConnection:", "urn:schemas-upnp-org:service:WANPPPConnection:")
SEARCHES, SEARCH_SECONDS = 2, 1.2
"""Devices answer a search within a second. It is repeated, because Wi-Fi loses multicast packets."""
MAX_DEVICES = 4
LEASE_SECONDS = 1200
"""The lifetime of a mapping that is not renewed, as after a crash."""
REPLACE_SECONDS = 300
"""How long before its expiry a mapping that the router will not renew is replaced. It spans several attempts to renew."""

INVALID_ARGUMENTS, CONFLICT, EQUAL_PORTS_REQUIRED, ONLY_PERMANENT_LEASES = 402, 718, 724, 725
"""UPnP error codes. Some routers send the first instead of the last."""


class UpnpRouter:
    """The WAN connection service of a router.

    Firmware sends all kinds of malformed XML, for which the library raises more than its own errors. None may stop the node.
    """

    def __init__(self, service: UpnpService, host: str) -> None:
        self._service = service
        self._host = host
        self._expiries: dict[int, float] = {}
        """The monotonic time at which the lease of each external port ends."""

    @classmethod
    async def discover(cls, host: str) -> "UpnpRouter":
        """Search the LAN from the local address `host`, which may be 0.0.0.0. Raises Refused if no router is usable."""
        for location in await _search(host):
            try:
                device = await UpnpFactory(AiohttpRequester(), non_strict=True).async_create_device(location)
                services = [service for service in device.all_services if service.service_type.startswith(CONNECTIONS)]
                for service in services:
                    # DSL routers list both an IP and a PPP connection, and use one.
                    if len(services) == 1 or await _is_connected(service):
                        return cls(service, get_local_ip(location) if host == "0.0.0.0" else host)
            except Exception as error:
                log.debug("the UPnP device at %r is unusable: %r", location, error)
        raise Refused("no router offers UPnP")

    async def add(self, external: int, internal: int) -> None:
        code = await self._lease(external, internal)
        # Some routers report a conflict even with our own mapping. It keeps working, but its lease is not extended.
        if code == CONFLICT and await self._is_ours(external, internal):
            if self._expiries.get(external, -math.inf) - time.monotonic() > REPLACE_SECONDS:
                return
            if await self._call("DeletePortMapping", NewExternalPort=external):
                return  # It stays, and the next renewal after its expiry restores it.
            code = await self._lease(external, internal)
        if code == CONFLICT:
            self._expiries.pop(external, None)
            raise AddressInUse(f"the router's port {external} is taken")
        if code == EQUAL_PORTS_REQUIRED:
            raise EqualPortsRequired(f"the router refused a port mapping with UPnP error {code}")
        if code:
            raise Refused(f"the router refused a port mapping with UPnP error {code}")

    async def remove(self, external: int) -> None:
        self._expiries.pop(external, None)
        if code := await self._call("DeletePortMapping", NewExternalPort=external):
            raise Refused(f"the router refused to remove a port mapping with UPnP error {code}")

    async def external_host(self) -> str:
        try:
            host = (await self._service.action("GetExternalIPAddress").async_call())["NewExternalIPAddress"]
            if host and not ip_address(host).is_unspecified:
                return str(ip_address(host))
            if await _is_connected(self._service):
                return ""
        except Exception as error:
            log.debug("the router does not tell its address: %r", error)
        raise Refused("the router is offline, or does not tell its address")

    async def _lease(self, external: int, internal: int) -> int:
        """Request a mapping that expires, or else a permanent one. Return the UPnP error code, or 0."""
        for seconds in (LEASE_SECONDS, 0):
            code = await self._call(
                "AddPortMapping",
                NewExternalPort=external,
                NewInternalPort=internal,
                NewInternalClient=self._host,
                NewEnabled=True,
                NewPortMappingDescription="dsd-node",
                NewLeaseDuration=seconds,
            )
            if not code:
                self._expiries[external] = time.monotonic() + (seconds or math.inf)
            if code not in (ONLY_PERMANENT_LEASES, INVALID_ARGUMENTS):
                break
        return code

    async def _is_ours(self, external: int, internal: int) -> bool:
        """Return whether the router maps `external` to our port or, if it does not tell, whether it granted us that."""
        try:
            action = self._service.action("GetSpecificPortMappingEntry")
            entry = await action.async_call(NewRemoteHost="", NewProtocol="TCP", NewExternalPort=external)
            return (entry["NewInternalClient"], int(entry["NewInternalPort"])) == (self._host, internal)
        except Exception as error:
            log.debug("the router does not tell who has port %d: %r", external, error)
            return external in self._expiries

    async def _call(self, action: str, **arguments: Any) -> int:
        """Invoke an action on a TCP mapping, and return its UPnP error code, or 0. Raises Refused without a valid reply."""
        try:
            await self._service.action(action).async_call(NewRemoteHost="", NewProtocol="TCP", **arguments)
        except Exception as error:
            if isinstance(error, UpnpActionError) and error.error_code:
                return error.error_code
            raise Refused(f"the router's UPnP service failed with {type(error).__name__}") from None
        return 0


async def _search(host: str) -> list[str]:
    """Return the description URLs of the gateways that answer an SSDP search."""
    locations: list[str] = []

    def on_response(headers: CaseInsensitiveDict) -> None:
        location = headers.get("location", "")
        if len(locations) < MAX_DEVICES and location not in locations and _is_on(location, headers.get("_host")):
            locations.append(location)

    listener = SsdpSearchListener(callback=on_response, source=(host, 0), timeout=1, search_target=GATEWAY)
    try:
        await listener.async_start()
        for _ in range(SEARCHES):
            listener.async_search()
            await asyncio.sleep(SEARCH_SECONDS)
            if locations:
                break
    except Exception as error:
        log.debug("the SSDP search failed: %r", error)
    finally:
        listener.async_stop()
    return locations


def _is_on(url: str, host: str | None) -> bool:
    """Return whether `url` is on `host`. Any device on the LAN can answer a search, but may describe only itself."""
    try:
        return urlsplit(url).hostname == host
    except ValueError:
        return False


async def _is_connected(service: UpnpService) -> bool:
    try:
        status = await service.action("GetStatusInfo").async_call()
    except UpnpActionError:
        return False
    return status.get("NewConnectionStatus") in ("Connected", "Up")
