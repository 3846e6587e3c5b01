"""Tells a host that this machine does not have, such as a VPN's before it connects, from a port that is in use."""

import asyncio
import socket

from dsd_core.errors import AddressInUse


class AddressNotLocal(AddressInUse):
    """The host to listen on is not this machine's. It may become so when a network or VPN connects."""


async def require_local(host: str) -> None:
    """Raise AddressNotLocal unless a server could listen on some port of `host`."""
    if not await asyncio.to_thread(_can_bind, host):
        raise AddressNotLocal(f"{host} is not an address of this machine", "connect its network or VPN, or name another")


def _can_bind(host: str) -> bool:
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return False
    for family, kind, _, _, address in found:
        try:
            with socket.socket(family, kind) as probe:
                probe.bind(address)
        except OSError:
            continue
        return True
    return False
