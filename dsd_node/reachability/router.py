"""The interface of a home router for port mapping, whatever its protocol."""

from typing import Protocol

from dsd_core.errors import Refused


class EqualPortsRequired(Refused):
    """The router forwards an external port only to the same internal one."""


class Router(Protocol):
    """A router that forwards TCP ports to this machine. All methods raise DsdError."""

    async def add(self, external: int, internal: int) -> None:
        """Create or renew a mapping. Raises AddressInUse if another machine has the external port, or EqualPortsRequired."""

    async def remove(self, external: int) -> None: ...

    async def external_host(self) -> str:
        """Return the router's outer IP address, or "" if it withholds one that is not public."""
