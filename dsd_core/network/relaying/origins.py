"""The source host of an RPC. A forwarded connection reaches the gRPC server from this machine, so its origin is kept here."""

import ipaddress
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from urllib.parse import unquote

from dsd_core.errors import ProtocolError

MAX_HOSTS_PER_RELAY = 16
"""The number of per-host quotas that the callers of one relay share. A relay could otherwise invent any number of hosts."""


@dataclass(frozen=True, slots=True)
class ConnectionOrigin:
    """Where a connection comes from."""

    host: str
    relay: str = ""
    """The host of the relay that forwarded the connection, if any. `host` is then only that relay's claim: never dial it."""

    @property
    def quota_key(self) -> str:
        """The key for per-host limits. An IPv6 host controls a whole /64 network."""
        if self.relay:
            return f"{self.relay}#{zlib.crc32(self.host.encode()) % MAX_HOSTS_PER_RELAY}"
        return str(ipaddress.ip_network((self.host.partition("%")[0], 64), strict=False)) if ":" in self.host else self.host

    def is_local(self, interfaces: Iterable[ipaddress.IPv4Interface | ipaddress.IPv6Interface]) -> bool:
        """Return whether the connection comes from the machine with these `interfaces`, or from a private network of theirs."""
        if self.relay:
            return False
        host = ipaddress.ip_address(self.host.partition("%")[0])
        return host.is_loopback or any(host == each.ip or (host in each.network and not host.is_global) for each in interfaces)


_forwarded: dict[tuple[str, int], ConnectionOrigin] = {}
"""The origins of forwarded connections, by the local address of the socket that this process opened for each."""


@contextmanager
def forwarding(host: str, port: int, origin: ConnectionOrigin) -> Iterator[None]:
    """Attribute the RPCs that arrive from this process's socket at `host` and `port` to `origin`."""
    _forwarded[host, port] = origin
    try:
        yield
    finally:
        _forwarded.pop((host, port), None)


def origin_of(peer: str) -> ConnectionOrigin:
    """Return the origin for a gRPC peer string such as ipv6:%5B::1%5D:4100. Raises ProtocolError unless it is a TCP address."""
    family, _, where = unquote(peer).partition(":")
    host, _, port = where.rpartition(":")
    host = host.strip("[]").removeprefix("::ffff:")
    if family not in ("ipv4", "ipv6") or not host or not port.isdecimal():
        raise ProtocolError("the call did not come over TCP, so it has no source address")
    return _forwarded.get((host, int(port))) or ConnectionOrigin(host)
