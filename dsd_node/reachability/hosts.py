"""Resolve hosts, classify them by how far they are routed, and choose a node's local addresses."""

import asyncio
import socket
from collections.abc import Sequence
from enum import IntEnum
from ipaddress import ip_address, ip_network

from dsd_core.address import Address
from dsd_core.network.seeds import Seeds

DEFAULT_PORT = 4100
RESOLVE_SECONDS = 3.0

_PRIVATE = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "fc00::/7", "fe80::/10")
"""The ranges of LANs, VPNs and carrier-grade NAT. `ipaddress.is_private` omits the last, which Tailscale also uses."""


class Scope(IntEnum):
    """How far an IP address is routed."""

    MACHINE = 0
    PRIVATE = 1
    INTERNET = 2


def scope_of(host: str) -> Scope:
    """Classify an IP address. A host name counts as public."""
    try:
        ip = ip_address(host)
    except ValueError:
        return Scope.MACHINE if host.lower() == "localhost" else Scope.INTERNET
    if ip.is_loopback or ip.is_unspecified:
        return Scope.MACHINE
    return Scope.PRIVATE if any(ip in ip_network(network) for network in _PRIVATE) else Scope.INTERNET


async def resolve(address: Address) -> list[str]:
    """Return the IP addresses of a host, IPv4 first, or none if the lookup fails."""
    try:
        async with asyncio.timeout(RESOLVE_SECONDS):
            found = await asyncio.get_running_loop().getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return sorted((str(entry[4][0]) for entry in found), key=lambda host: ":" in host)


def default_listen(join: Sequence[str]) -> Address:
    """Return the wildcard address if `join` names another machine, and otherwise the loopback address."""
    is_remote = any(scope_of(address.host) > Scope.MACHINE for address, _ in Seeds.parse(join).peers)
    return Address("0.0.0.0" if is_remote else "127.0.0.1", DEFAULT_PORT)


def local_addresses(bound: Address) -> tuple[Address, ...]:
    """Return the current addresses of a server that is bound to `bound`."""
    if not bound.is_unspecified:
        return (bound,)
    from dsd_node.membership.lan import addresses_of_this_machine  # loopback nodes do not need zeroconf

    return addresses_of_this_machine(bound.port)
