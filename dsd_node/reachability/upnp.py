"""A UPnP Internet Gateway Device (IGD), through async-upnp-client. Only this module needs the `upnp` extra."""

import asyncio
import logging
from typing import Any
from urllib.parse import urlsplit

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip

from dsd_core.errors import AddressInUse, Refused

log = logging.getLogger(__name__)

GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
"""The SSDP search target. Later versions of the device answer to it too."""
CONNECTIONS = ("urn:schemas-upnp-org:service:WANIPConnection:", "urn:schemas-upnp-org:service:WANPPPConnection:")
SEARCHES, SEARCH_SECONDS = 2, 1.2
"""Devices answer a search within a second. It is repeated, because Wi-Fi loses multicast packets."""
MAX_DEVICES = 4
LEASE_SECONDS = 1200
"""The lifetime of a mapping that is not renewed, as after a crash."""
CONFLICT = 718
ONLY_PERMANENT_LEASES = 725


class UpnpRouter:
    """The WAN connection service of a router.

    Firmware sends all kinds of malformed XML, for which the library raises more than its own errors. None may stop the node.
    """

    def __init__(self, service: UpnpService, host: str) -> None:
        self._service = service
        self._host = host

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
        for lease in (LEASE_SECONDS, 0):
            code = await self._call(
                "AddPortMapping",
                NewExternalPort=external,
                NewInternalPort=internal,
                NewInternalClient=self._host,
                NewEnabled=True,
                NewPortMappingDescription="dsd-node",
                NewLeaseDuration=lease,
            )
            if code != ONLY_PERMANENT_LEASES:
                break
        if code == CONFLICT:
            raise AddressInUse(f"the router's port {external} is taken")
        if code:
            raise Refused(f"the router refused a port mapping with UPnP error {code}")

    async def remove(self, external: int) -> None:
        if code := await self._call("DeletePortMapping", NewExternalPort=external):
            raise Refused(f"the router refused to remove a port mapping with UPnP error {code}")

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
