"""Decides which addresses a relay or a peer can make this process dial, and how often. It does no I/O.

A peer or its relay could name a false address, to make this machine connect to a victim. So punching dials only public
addresses outside the machine's own subnets, and limits the attempts that get no answer. A node also avoids its router's public
address, which a client does not know. Until the other end answers, it gets only four fixed bytes, and a relay also a hash.

These rules do not cover the addresses that a peer advertises, or that a client names as the next stage.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_network

from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.relaying.origins import ConnectionOrigin

OwnAddress = IPv4Interface | IPv6Interface

FIRST_PORT = 1024
"""Lower ports belong to services. Neither a system nor a NAT gives them to outgoing connections."""
HOME_PREFIX_BITS = 56
"""A home usually gets an IPv6 network of this size, although each adapter sees only a part of it."""
HOST_FAILURES, HOST_REFILL_SECONDS = 4, 20.0
"""The attempts that one host may leave unanswered, and the time after which it gets one more."""
ALL_FAILURES, ALL_REFILL_SECONDS = 16, 5.0
"""The failures allowed and their refill time, for all hosts together."""
MAX_HOSTS = 1024

_GLOBAL_IPV6 = ip_network("2000::/3")
"""The global unicast range, which excludes the mapped, compatible and NAT64 forms of IPv4 addresses."""
_SPECIAL = [
    ip_network(network)
    for network in (
        "0.0.0.0/8",
        "168.63.129.16/32",  # Azure's service for its own machines.
        "192.0.0.0/24",  # Translators on this machine or its router.
        "198.18.0.0/15",  # Local proxies.
        "224.0.0.0/3",  # Multicast, reserved and broadcast.
        "2001::/23",  # Teredo, which embeds an IPv4 address, and other protocols.
        "2002::/16",  # 6to4, which does too.
    )
]


def is_remote(host: str, own: Iterable[OwnAddress]) -> bool:
    """Return whether `host` is a public IP address outside the networks of this machine's `own` addresses."""
    try:
        ip = ip_address(host)
    except ValueError:
        return False
    if scope_of(host) is not Scope.INTERNET or "%" in host or (ip.version == 6 and ip not in _GLOBAL_IPV6):
        return False
    near = [
        each.network if each.version == 4 else ip_network((each.ip, min(each.network.prefixlen, HOME_PREFIX_BITS)), False)
        for each in own
    ]
    return not any(ip in network for network in (*_SPECIAL, *near))


@dataclass(slots=True)
class _Allowance:
    """A token bucket of failed attempts."""

    size: int
    refill_seconds: float
    full_at: float = 0.0
    pending: int = 0
    is_proven: bool = False
    """Whether the last attempt found a peer or a relay."""

    def left(self, now: float) -> float:
        return self.size - max(0.0, self.full_at - now) / self.refill_seconds

    def charge(self, now: float) -> None:
        self.full_at = min(max(self.full_at, now) + self.refill_seconds, now + self.size * self.refill_seconds)


class AttemptLimit:
    """Limits the connection attempts that find no peer or relay. Until it has ended, an attempt counts as one of those.

    A host that has just answered needs no such deposit, so that parallel connections open at once and a flood of false
    addresses cannot keep a working path from returning.
    """

    def __init__(self) -> None:
        self._all = _Allowance(ALL_FAILURES, ALL_REFILL_SECONDS)
        self._hosts: dict[str, _Allowance] = {}
        """The allowance of each IPv4 address or IPv6 network, least recently dialled first."""

    def begin(self, host: str, now: float) -> bool:
        """Return whether `host` may be dialled now. If so, call `end` afterwards."""
        key = ConnectionOrigin(host).quota_key
        own = self._hosts.get(key) or _Allowance(HOST_FAILURES, HOST_REFILL_SECONDS)
        if own.left(now) < 1 or not (own.is_proven or all(each.left(now) >= each.pending + 1 for each in (own, self._all))):
            return False
        self._hosts.pop(key, None)
        if len(self._hosts) >= MAX_HOSTS:
            self._hosts.pop(next((old for old, each in self._hosts.items() if not each.pending), ""), None)
        self._hosts[key] = own
        own.pending += 1
        self._all.pending += 1
        return True

    def end(self, host: str, now: float, *, was_answered: bool) -> None:
        own = self._hosts[ConnectionOrigin(host).quota_key]
        own.is_proven = was_answered
        for allowance in (own, self._all):
            allowance.pending -= 1
            if not was_answered:
                allowance.charge(now)
