"""Resolve hosts, and choose a node's local addresses."""

import asyncio
import socket
from collections.abc import Sequence

from dsd_core.address import DEFAULT_PORT, Address
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.seeds import Seeds
from dsd_core.wire.records import MAX_ADDRESSES

RESOLVE_SECONDS = 3.0


async def resolve(address: Address) -> list[str]:
    """Return the IP addresses of a host, IPv4 first, or none if the lookup fails."""
    try:
        async with asyncio.timeout(RESOLVE_SECONDS):
            found = await asyncio.get_running_loop().getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return sorted((str(entry[4][0]) for entry in found), key=lambda host: ":" in host)


def default_listen(join: Sequence[str]) -> Address:
    """Return the wildcard address if `join` has a join code or names another machine, and otherwise the loopback address."""
    seeds = Seeds.parse(join)
    is_remote = seeds.code or any(scope_of(address.host) > Scope.MACHINE for address, _ in seeds.peers)
    return Address("0.0.0.0" if is_remote else "127.0.0.1", DEFAULT_PORT)


def local_addresses(bound: Address) -> tuple[Address, ...]:
    """Return the current addresses of a server that is bound to `bound`, the best first.

    gRPC takes either wildcard to mean both IP versions.
    """
    if not bound.is_unspecified:
        return (bound,)
    return tuple(Address(host, bound.port) for host in local_hosts() or ["127.0.0.1"])


def advertised_addresses(first: Address | None, local: Sequence[Address]) -> tuple[Address, ...]:
    """Return the addresses for a record: the announced or tested `first` one, if any, followed by the best `local` ones."""
    if first is None:
        return tuple(local[:MAX_ADDRESSES])
    others = [address for address in local if address != first and not (address.is_loopback or first.is_loopback)]
    return (first, *others)[:MAX_ADDRESSES]
