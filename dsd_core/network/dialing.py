"""Opens TCP connections to addresses that may be host names."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from dsd_core.address import Address

Connected = TypeVar("Connected")


async def dial(address: Address, connect: Callable[[str, int], Awaitable[Connected]]) -> Connected:
    """Return the result of `connect(ip, port)` for the first of a host's IP addresses that accepts. Raises OSError.

    The caller sets the deadline. uvloop could look the name up itself, but logs a traceback if that fails after a timeout.
    """
    *earlier, last = await _ips_of(address)
    for ip in earlier:
        with suppress(OSError):
            return await connect(ip, address.port)
    return await connect(last, address.port)


async def _ips_of(address: Address) -> list[str]:
    if address.is_ip:
        return [address.host]
    found = await asyncio.get_running_loop().getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    return [str(socket_address[0]) for *_, socket_address in found]
