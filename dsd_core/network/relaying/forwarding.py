"""Copies bytes between two TCP connections, with backpressure and a bandwidth cap."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import closing
from typing import cast

from dsd_core.address import Address
from dsd_core.network.dialing import dial
from dsd_core.network.relaying.origins import ConnectionOrigin, forwarding
from dsd_core.network.relaying.token_bucket import Bandwidth

DIAL_BACK_PREFIX = b"DSD1"
"""The first bytes of a node's connection to its relay, followed by the ticket. No TLS record begins with them."""
TICKET_BYTES = 16
CONNECT_SECONDS = 5.0
"""The deadline for each step of setting up a relayed connection, and for flushing a closed one."""
IDLE_SECONDS = 60.0
"""The interval at which silent connections are closed. A node pings its callers every 10 s."""


class RelayedConnection(asyncio.BufferedProtocol):
    """A TCP connection. Until it is spliced to another, it reads only on request, into `received`."""

    def __init__(self, forwarder: "Forwarder", on_accept: "Callable[[RelayedConnection], None] | None" = None) -> None:
        self._forwarder = forwarder
        self._on_accept = on_accept
        self._loop = asyncio.get_running_loop()
        self._other: RelayedConnection | None = None
        self._arrived = asyncio.Event()
        self._pauses: set[str] = set()
        """The reasons for which reading is paused."""
        self.host = ""
        """The caller's host, whose share of the bandwidth this connection uses."""
        self.is_capped = True
        """Whether its bytes count against the bandwidth."""
        self.received = b""
        self.active_at = self._loop.time()
        self.closed: asyncio.Future[None] = self._loop.create_future()

    async def read_more(self) -> None:
        """Wait until `received` has grown. Raises ConnectionError if the connection is closed."""
        if not self.closed.done():
            self._arrived.clear()
            self._resume("unspliced")
            await self._arrived.wait()
        if self.closed.done():
            raise ConnectionResetError("the connection was closed")

    def join(self, other: "RelayedConnection") -> None:
        """Start forwarding in both directions, beginning with the bytes already received. `self` is the caller's end."""
        self._other, other._other = other, self
        other.host, other.is_capped = self.host, self.is_capped
        for source, target in ((self, other), (other, self)):
            received, source.received = source.received, b""
            source._forward(target, received)
            source._resume("unspliced")

    def close(self) -> None:
        if not self.closed.done():
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self._on_accept:
            self._on_accept(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._other = None
        self.closed.set_result(None)
        self._arrived.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._forwarder.buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._forwarder.buffer[:nbytes])
        if self._other is not None:
            self._forward(self._other, data)
        else:
            self.received += data
            self._pause("unspliced")
            self._arrived.set()

    def pause_writing(self) -> None:
        if self._other is not None:
            self._other._pause("backpressure")

    def resume_writing(self) -> None:
        if self._other is not None:
            self._other._resume("backpressure")

    def _forward(self, other: "RelayedConnection", data: bytes) -> None:
        if not data or other.transport.is_closing():
            return
        other.transport.write(data)
        self._forwarder.on_forwarded(len(data))
        self.active_at = self._loop.time()
        if self.is_capped and (seconds := self._forwarder.bandwidth.spend(self.host, len(data), self.active_at)):
            self._pause("bandwidth")
            self._loop.call_later(seconds, self._resume, "bandwidth")

    def _pause(self, reason: str) -> None:
        self._pauses.add(reason)
        self.transport.pause_reading()

    def _resume(self, reason: str) -> None:
        self._pauses.discard(reason)
        if not self._pauses:
            self.transport.resume_reading()


class Forwarder:
    """The bandwidth and the one read buffer that a group of connections shares, so that idle connections hold none."""

    def __init__(self, bandwidth: Bandwidth, on_forwarded: Callable[[int], None] = lambda nbytes: None) -> None:
        self.on_forwarded = on_forwarded
        self.bandwidth = bandwidth
        self.buffer = memoryview(bytearray(bandwidth.read_bytes))

    async def connect(self, address: Address) -> RelayedConnection:
        """Open a connection, which the caller must close. Raises OSError, which includes TimeoutError."""
        async with asyncio.timeout(CONNECT_SECONDS):
            return await dial(address, self._connect_to)

    async def _connect_to(self, ip: str, port: int) -> RelayedConnection:
        _, connection = await asyncio.get_running_loop().create_connection(lambda: RelayedConnection(self), ip, port)
        return connection

    async def adopt(self, connected: socket.socket) -> RelayedConnection:
        """Take over a connected socket. The caller must close the result."""
        _, connection = await asyncio.get_running_loop().create_connection(lambda: RelayedConnection(self), sock=connected)
        return connection

    async def deliver(self, caller: RelayedConnection, server: Address, origin: ConnectionOrigin) -> None:
        """Splice `caller` to this process's gRPC `server`, which will attribute its RPCs to `origin`."""
        if server.is_unspecified:
            server = Address("127.0.0.1", server.port)  # gRPC's wildcard sockets accept both IP versions.
        with closing(await self.connect(server)) as local:
            host, port = local.transport.get_extra_info("sockname")[:2]
            with forwarding(host, port, origin):
                await splice(caller, local)


async def splice(one: RelayedConnection, other: RelayedConnection) -> None:
    """Copy bytes both ways until either connection ends or both fall silent, and close both."""
    now = asyncio.get_running_loop().time
    ends = [one.closed, other.closed]
    with closing(one), closing(other):
        one.join(other)
        while not any(end.done() for end in ends) and now() - max(one.active_at, other.active_at) < IDLE_SECONDS:
            await asyncio.wait(ends, timeout=IDLE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        one.transport.close()
        other.transport.close()
        await asyncio.wait(ends, timeout=CONNECT_SECONDS)
