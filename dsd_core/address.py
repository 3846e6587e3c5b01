"""Parse and classify HOST:PORT addresses."""

import ipaddress
import re
from contextlib import suppress
from dataclasses import dataclass

from dsd_core.errors import UsageError, without_codes

DEFAULT_PORT = 4100
"""The port that a node listens on, and that `--join` dials, unless another is given."""
LINK_PORT_OFFSET = 10
"""The distance from a node's port to that of its worker. Further nodes on a machine take the ports in between."""
MAX_QUOTED = 60
"""The longest text that an error quotes. A longer one may be a damaged join token."""

_ADDRESS = re.compile(r"(?:([A-Za-z0-9._-]+)|\[([0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*)\]):([0-9]{1,5})")


def link_port(node_port: int) -> int:
    """Return the port on which a node's worker listens for its neighbour's, or 0 for any free one."""
    port = node_port + LINK_PORT_OFFSET
    return port if node_port and port < 1 << 16 else 0


@dataclass(frozen=True, slots=True)
class Address:
    """A host and port to listen on or dial. When listening, port 0 selects any free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Parse HOST:PORT or [IPv6]:PORT. Raise UsageError for any other form."""
        found = _ADDRESS.fullmatch(text)
        if found is None or int(found[3]) > 65535:
            shown = repr(without_codes(text)) if len(text) <= MAX_QUOTED else f"a text of {len(text)} characters"
            raise UsageError(f"{shown} is not an address", "write HOST:PORT, as in 127.0.0.1:4100")
        return cls(found[1] or found[2], int(found[3]))

    @classmethod
    def parse_host(cls, text: str) -> "Address":
        """Parse like `parse`, but take a host without a port to mean DEFAULT_PORT. IPv6 then needs no brackets."""
        with suppress(ValueError):
            text = str(cls(str(ipaddress.IPv6Address(text)), DEFAULT_PORT))
        if _ADDRESS.fullmatch(f"{text}:{DEFAULT_PORT}") and not text.isdecimal():  # A number is a port without a host.
            return cls.parse(f"{text}:{DEFAULT_PORT}")
        return cls.parse(text)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether the address is reachable only from this machine."""
        if self.host.lower() == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def is_ip(self) -> bool:
        """Whether the host is an IP address, and not a name."""
        return self.is_ipv4 or ":" in self.host

    @property
    def is_ipv4(self) -> bool:
        try:
            return ipaddress.ip_address(self.host).version == 4
        except ValueError:
            return False

    @property
    def is_unspecified(self) -> bool:
        """Whether this is a wildcard address, which can be listened on but not dialled."""
        return self.host in ("0.0.0.0", "::")

    def require_loopback(self) -> None:
        """Raise UsageError unless this is a loopback address. Without TLS, other traffic could be read or forged."""
        if not self.is_loopback:
            raise UsageError(f"{self} is not a loopback address", "--insecure-loopback is for 127.0.0.1 only, so leave it out")
