"""Makes a link: a TCP connection with TLS 1.3, on which each end accepts only the certificate that its node was given.

A TLS 1.3 client finishes before the server has checked it. So the server sends one byte, after which both know the outcome.
"""

import select
import socket
import ssl
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import AddressInUse, NoPeers, ProtocolError, StorageFull, TimedOut
from dsd_engine.model.worker_link import CONNECT_SECONDS, LISTEN_SECONDS, LinkKeys

WELCOME = b"\x01"
MAX_HANDSHAKES = 64
"""The connections that may be in their handshakes at once. A further one displaces the oldest."""
POLL_SECONDS = 0.1
"""How soon a listener notices that its link is no longer wanted."""


def tls_context(keys: LinkKeys, *, is_server: bool) -> ssl.SSLContext:
    """Raises ProtocolError for a malformed certificate of the peer, or StorageFull."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0
    try:
        context.load_verify_locations(cadata=keys.peer)
    except (ssl.SSLError, TypeError, ValueError):
        raise ProtocolError("the other node's certificate is malformed", "run the same release of DSD on both") from None
    try:
        with tempfile.TemporaryDirectory(prefix="dsd-link-", ignore_cleanup_errors=True) as directory:
            path = Path(directory, "key.pem")
            path.write_text(keys.own, "ascii")
            context.load_cert_chain(path, password=keys.password)
    except OSError as error:
        raise StorageFull(f"a temporary file cannot be written ({error.strerror})", "set TMPDIR to a writable folder") from None
    return context


def connect(address: Address, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Link to a listening worker. Raises NoPeers if nothing answers, or ProtocolError if something else does."""
    try:
        plain = socket.create_connection((address.host, address.port), CONNECT_SECONDS)
    except OSError:
        raise NoPeers(f"nothing answers at {address}", f"allow TCP port {address.port} in that machine's firewall") from None
    with ExitStack() as undo, suppress(OSError):
        connection = undo.enter_context(_secured(plain, context))
        connection.do_handshake()
        if connection.recv(len(WELCOME)) == WELCOME:
            undo.pop_all()
            return connection
    raise ProtocolError(f"what answers at {address} is not that node's worker", "check where that port is forwarded to")


def listen(address: Address) -> socket.socket:
    """Listen at `address`, or else on any port of its host. Raises AddressInUse if this machine does not have the host."""
    family = socket.AF_INET if address.is_ipv4 else socket.AF_INET6
    for port in (address.port, 0):
        with suppress(OSError):
            return socket.create_server((address.host, port), family=family)
    raise AddressInUse(f"{address.host} is not an address of this machine", "connect its network")


def accept(listener: socket.socket, context: ssl.SSLContext, given_up: threading.Event) -> ssl.SSLSocket:
    """Return the first connection that proves the peer's key. All handshakes run at once, so a silent caller delays nobody.

    Raises TimedOut after LISTEN_SECONDS, or once `given_up` is set.
    """
    listener.setblocking(False)
    deadline = time.monotonic() + LISTEN_SECONDS
    callers: list[ssl.SSLSocket] = []
    try:
        while time.monotonic() < deadline and not given_up.is_set():
            readable, _, _ = select.select([listener, *callers], [], [], POLL_SECONDS)
            for caller in [each for each in callers if each in readable]:
                try:
                    caller.do_handshake()
                    caller.send(WELCOME)
                except ssl.SSLWantReadError:
                    continue
                except OSError:
                    callers.remove(caller)
                    caller.close()
                    continue
                callers.remove(caller)
                return caller
            if listener in readable:
                with suppress(OSError):  # The caller has gone already.
                    plain, _ = listener.accept()
                    plain.setblocking(False)
                    callers.append(_secured(plain, context))
                if len(callers) > MAX_HANDSHAKES:
                    callers.pop(0).close()
    finally:
        for caller in callers:
            caller.close()
    port = listener.getsockname()[1]
    raise TimedOut("the other node's worker did not connect", f"allow TCP port {port} in this machine's firewall")


def _secured(plain: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Wrap a connection without shaking hands. It is closed if that fails."""
    with plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        is_server = context.protocol is ssl.PROTOCOL_TLS_SERVER
        return context.wrap_socket(plain, server_side=is_server, do_handshake_on_connect=False)
