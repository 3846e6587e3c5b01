"""Tells which account of this machine is at the other end of a TCP connection.

Linux names the owner of any socket, through sock_diag(7). Windows and macOS name a socket's process, and show an ordinary user
only their own processes, so every other account is unknown there.
"""

import ipaddress
import os
import secrets
import socket
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
ALL_STATES, TCP_LISTEN = 0xFFFFFFFF, 10
NO_COOKIE = b"\xff" * 8
OVERFLOW_UID_FILE = Path("/proc/sys/kernel/overflowuid")
"""The file with the uid under which a user namespace, such as systemd's sandbox, shows all accounts that it does not map."""
_REQUEST = struct.Struct("=IHH8x BB2xI 36s4x8s")
"""`nlmsghdr` (length, type, flags), `inet_diag_req_v2` (family, protocol, states) and its socket id (ends, cookie)."""
_ENDS = struct.Struct("!HH16s16s")
"""A socket's own port, its peer's port, its own address and its peer's address."""
_REPLY = struct.Struct("=4xH10x xB2x48x12xII")
"""`nlmsghdr` (type) and `inet_diag_msg` (state, uid, inode)."""


@dataclass(frozen=True, slots=True)
class SocketEnds:
    """The host and port of both ends of a TCP connection, as its socket has them. No HTTP header can change these."""

    local: tuple[str, int]
    peer: tuple[str, int]
    id: str = field(default_factory=lambda: secrets.token_hex(16))
    """Tells it from a later connection with the same ports, which may be another account's."""


@dataclass(frozen=True, slots=True)
class Account:
    id: str
    """The uid on Linux, and elsewhere the name."""
    name: str
    """The user name, or "" for a uid without one, as a container may have."""
    is_own: bool
    """Whether this process runs under it."""


def peer_account(connection: SocketEnds) -> Account | None:
    """Return the account of the peer's socket, or None if that is closed or on another machine, or if the system does not tell.

    It blocks: for microseconds on Linux, unless user names come from a network, and elsewhere for a look at many sockets.
    """
    with suppress(OSError, struct.error, psutil.Error):
        if sys.platform == "linux":
            return account_by_socket(connection)
        return account_by_socket_table(connection) if sys.platform == "win32" else account_by_own_processes(connection)
    return None


# -- Linux -------------------------------------------------------------------------------------------------------------------

if sys.platform == "linux":
    import pwd

    def account_by_socket(connection: SocketEnds) -> Account | None:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(_request(connection))
            kind, state, uid, inode = _REPLY.unpack(kernel.recv(_REPLY.size, socket.MSG_DONTWAIT))
        # Without such a connection the kernel answers with a listener on the peer's port. A closed socket has no inode.
        is_open = kind == SOCK_DIAG_BY_FAMILY and state != TCP_LISTEN and inode
        if not is_open or uid == int(OVERFLOW_UID_FILE.read_text()):
            return None
        return Account(str(uid), _user_name(uid), is_own=uid == os.geteuid())

    def _user_name(uid: int) -> str:
        with suppress(KeyError):
            return pwd.getpwuid(uid).pw_name
        return ""


def _request(connection: SocketEnds) -> bytes:
    (local_host, local_port), (peer_host, peer_port) = connection.local, connection.peer
    local, peer = ipaddress.ip_address(local_host), ipaddress.ip_address(peer_host)
    family = socket.AF_INET if peer.version == 4 else socket.AF_INET6
    ends = _ENDS.pack(peer_port, local_port, peer.packed, local.packed)
    return _REQUEST.pack(
        _REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, family, socket.IPPROTO_TCP, ALL_STATES, ends, NO_COOKIE
    )


# -- Windows and macOS -------------------------------------------------------------------------------------------------------


def account_by_socket_table(connection: SocketEnds) -> Account | None:
    """Find the peer's process in the table of all sockets, which Windows shows to everybody. Raises psutil.Error."""
    found = _peers_socket(connection, psutil.net_connections("tcp"))
    if found is None or not found.pid:
        return None
    name = psutil.Process(found.pid).username()
    return Account(name, name, is_own=name == psutil.Process().username())


def account_by_own_processes(connection: SocketEnds) -> Account | None:
    """Find the peer among this account's processes, since macOS shows that table only to root. Raises psutil.Error."""
    own_name = psutil.Process().username()
    for pid in sorted(psutil.pids(), reverse=True):  # A script that opens a connection for each request has just started.
        with suppress(psutil.Error):  # The process has ended, or is protected.
            process = psutil.Process(pid)
            if process.username() == own_name and _peers_socket(connection, process.net_connections("tcp")):
                return Account(own_name, own_name, is_own=True)
    return None


def _peers_socket(connection: SocketEnds, sockets: Iterable[Any]) -> Any:
    """Return the entry of psutil's `sockets` that is the other end of `connection`, or None."""
    ends = _plain(connection.peer), _plain(connection.local)
    return next((each for each in sockets if each.raddr and (_plain(each.laddr), _plain(each.raddr)) == ends), None)


def _plain(end: tuple[str, int]) -> tuple[str, int]:
    """Return an end in the form that the other side sees. Java and .NET reach IPv4 through IPv6 sockets."""
    host, port = end
    return host.removeprefix("::ffff:"), port
