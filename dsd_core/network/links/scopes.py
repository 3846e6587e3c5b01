"""Classifies hosts by how far their addresses are routed."""

from enum import IntEnum
from ipaddress import ip_address, ip_network

_PRIVATE = [
    ip_network(network)
    for network in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "fc00::/7", "fe80::/10")
]
"""The ranges of LANs, VPNs and carrier-grade NAT. `ipaddress.is_private` omits the last, which Tailscale also uses."""
_BETWEEN_HOMES = [ip_network("100.64.0.0/10"), ip_network("fd7a:115c:a1e0::/48")]
"""The address ranges of carrier-grade NAT and of Tailscale."""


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
    return Scope.PRIVATE if any(ip in network for network in _PRIVATE) else Scope.INTERNET


def is_on_lan(host: str) -> bool:
    """Return whether a host is an IP address of loopback or of a LAN."""
    try:
        ip = ip_address(host)
    except ValueError:
        return False
    is_between_homes = any(ip in network for network in _BETWEEN_HOMES)
    return ip.is_loopback or (scope_of(host) is Scope.PRIVATE and not is_between_homes and "%" not in host)
