"""The bytes that caller, relay and node exchange before TLS begins."""

import hashlib
from enum import Enum
from ipaddress import IPv6Address, ip_address

from dsd_core.address import Address
from dsd_core.errors import ProtocolError

REQUEST_PREFIX = b"DSD2"
"""The first bytes of a caller's request to a relay, followed by a `name_hash`."""
NAME_HASH_BYTES = 16
INTRODUCTION_BYTES = len(REQUEST_PREFIX) + 16 + 2
"""The relay's answer has the prefix, an IPv6 or IPv4-mapped address, and a port."""
WELCOME = b"DSD5"
"""The node's reply to a Greeting. It differs from them, so that an echo cannot pass for a node."""


class Greeting(Enum):
    """The caller's first bytes on a punched connection, which say what it is for."""

    TUNNEL = b"DSD3"
    HEARTBEAT = b"DSD4"


def name_hash(server_name: str) -> bytes:
    """Return a node's name in a request. A peer chooses both name and relay, but not the bytes of a hash."""
    return hashlib.sha256(server_name.encode()).digest()[:NAME_HASH_BYTES]


def introduction_to_bytes(other: Address | None) -> bytes:
    """Encode the other side's IP address and port as the relay sees them, or a refusal for None."""
    if other is None:
        return REQUEST_PREFIX.ljust(INTRODUCTION_BYTES, b"\0")
    ip = ip_address(other.host)
    return REQUEST_PREFIX + (IPv6Address(f"::ffff:{ip}") if ip.version == 4 else ip).packed + other.port.to_bytes(2)


def introduction_from_bytes(content: bytes) -> Address | None:
    """Decode a relay's answer, which is None for a refusal. Raises ProtocolError if it is none."""
    if len(content) != INTRODUCTION_BYTES or not content.startswith(REQUEST_PREFIX):
        raise ProtocolError("the relay's introduction is malformed")
    ip, port = IPv6Address(content[len(REQUEST_PREFIX) : -2]), int.from_bytes(content[-2:])
    return Address(str(ip.ipv4_mapped or ip), port) if port else None
