"""Tells which account of this machine is at the other end of a TCP connection. Only Linux says so, through sock_diag(7)."""

import ipaddress
import socket
import struct
import sys
from dataclasses import dataclass

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
ALL_STATES, TCP_LISTEN = 0xFFFFFFFF, 10
NO_COOKIE = b"\xff" * 8
_REQUEST = struct.Struct("=IHH8x BB2xI 36s4x8s")
"""`nlmsghdr` (length, type, flags), `inet_diag_req_v2` (family, protocol, states) and its socket id (ends, cookie)."""
_ENDS = struct.Struct("!HH16s16s")
"""A socket's own port, its peer's port, its own address and its peer's address."""
_REPLY = struct.Struct("=4xH10x xB2x48x12xII")
"""`nlmsghdr` (type) and `inet_diag_msg` (state, uid, inode)."""


@dataclass(frozen=True, slots=True)
class Connection:
    """The host and port of both ends of a TCP connection, as its socket has them. No HTTP header can change these."""

    local: tuple[str, int]
    peer: tuple[str, int]


def peer_account(connection: Connection) -> int | None:
    """Return the uid of the peer's socket, or None if that is closed or on another machine, or if the system does not tell.

    It takes microseconds, and never blocks.
    """
    if sys.platform != "linux":
        return None
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(_request(connection))
            reply = kernel.recv(_REPLY.size, socket.MSG_DONTWAIT)
        kind, state, uid, inode = _REPLY.unpack(reply)
    except (OSError, struct.error):
        return None
    # Without such a connection the kernel answers with a listener on the peer's port. A closed socket has uid 0 and no inode.
    return int(uid) if kind == SOCK_DIAG_BY_FAMILY and state != TCP_LISTEN and inode else None


def _request(connection: Connection) -> bytes:
    (local_host, local_port), (peer_host, peer_port) = connection.local, connection.peer
    local, peer = ipaddress.ip_address(local_host), ipaddress.ip_address(peer_host)
    family = socket.AF_INET if peer.version == 4 else socket.AF_INET6
    ends = _ENDS.pack(peer_port, local_port, peer.packed, local.packed)
    return _REQUEST.pack(
        _REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, family, socket.IPPROTO_TCP, ALL_STATES, ends, NO_COOKIE
    )
