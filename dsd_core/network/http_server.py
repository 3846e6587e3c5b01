"""An embeddable HTTP server that leaves signal handling and logging to the host program."""

import asyncio
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from dsd_core.errors import AddressInUse
from dsd_core.network.peer_account import SocketEnds

KEEP_ALIVE_SECONDS = 620
"""The HTTP keep-alive timeout in seconds.

A request in flight when the server closes is lost, so the client must close first. Proxies and clients default to 15 to 90 s,
and some cloud load balancers to 600 s.
"""
MAX_PORT_ATTEMPTS = 8
"""Maximum attempts to find a port that is free on both IPv4 and IPv6."""
_CONNECTION = "dsd.connection"


class HttpServer(uvicorn.Server):
    """A uvicorn server that runs `serve(sockets)` until `should_exit`, then gives connections `grace_seconds` to finish."""

    def __init__(self, app: Any, *, grace_seconds: int) -> None:
        quiet: dict[str, Any] = {"log_config": None, "log_level": "warning", "access_log": False}
        # Pin the HTTP parser, which uvicorn would otherwise choose from the installed packages.
        reading: dict[str, Any] = {"http": _Http, "ws": "none", "lifespan": "off"}
        config = uvicorn.Config(
            app, timeout_keep_alive=KEEP_ALIVE_SECONDS, timeout_graceful_shutdown=grace_seconds, **quiet, **reading
        )
        super().__init__(config)

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    def disconnect_all(self) -> None:
        """End all requests as if their clients had left. uvicorn would cancel them after its grace, and log tracebacks."""
        for connection in list(self.server_state.connections):
            connection.transport.abort()


class _Http(H11Protocol):
    """uvicorn's HTTP/1.1 protocol, with the connection in each request's state."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        local, peer = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        if local and peer:  # A connection that was reset at once has no peer.
            self.app_state = {**self.app_state, _CONNECTION: SocketEnds(local[:2], peer[:2])}

    def _unsupported_upgrade_warning(self) -> None:
        """Log nothing for HTTP/2 upgrade offers, which Java clients send."""


def connection_of(scope: Mapping[str, Any]) -> SocketEnds | None:
    """Return the connection of a request to an `HttpServer`. The scope's `client` may come from X-Forwarded-For instead."""
    connection: SocketEnds | None = scope.get("state", {}).get(_CONNECTION)
    return connection


@contextmanager
def listening(host: str, port: int) -> Iterator[list[socket.socket]]:
    """Open listening sockets for the duration of the block.

    `localhost` gets both IPv4 and IPv6, since clients may resolve it to either. Raises AddressInUse.
    """
    with ExitStack() as opened:
        listeners = _on_localhost(port) if host == "localhost" else [listen(host, port)]
        yield [opened.enter_context(listener) for listener in listeners]


def listen(host: str, port: int) -> socket.socket:
    """Return a TCP socket listening on `host` and `port`. Raises AddressInUse if it cannot be bound."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=2048)
    except (OSError, OverflowError):
        raise AddressInUse(
            f"cannot listen on {host} port {port}", "another program does, or it is not this machine's: try another"
        ) from None
    # Connections inherit this. uvloop would set it on them, but asyncio's loops would not, and a body would wait for an ACK.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def _on_localhost(port: int) -> list[socket.socket]:
    """Listen on one port on IPv4 and IPv6 loopback. For port 0, retry if the assigned port is taken on IPv6."""
    if not _has_ipv6():
        return [listen("127.0.0.1", port)]
    for attempt in range(1, MAX_PORT_ATTEMPTS + 1):
        listener = listen("127.0.0.1", port)
        try:
            return [listener, listen("::1", listener.getsockname()[1])]
        except AddressInUse:
            listener.close()
            if port or attempt == MAX_PORT_ATTEMPTS:
                raise
    raise AssertionError("the last attempt returns or raises")


def _has_ipv6() -> bool:
    """Return whether IPv6 loopback is available; containers often lack it."""
    try:
        listen("::1", 0).close()
    except AddressInUse:
        return False
    return True
