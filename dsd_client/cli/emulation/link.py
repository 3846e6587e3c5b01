"""A loopback TCP proxy that emulates network latency below gRPC.

    dialler --> 127.0.0.1:P  --- delay, each way --->  the node that announces 127.0.0.1:P

A node announces its proxy's address, so every hop of a lane is delayed: client to first stage, stage to stage, and last stage
to client.
"""

import asyncio
import contextlib
import selectors
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Self, cast

from dsd_core.address import Address
from dsd_core.system.tasks import TaskSet, cancel_all

MAX_BUFFERED_BYTES = 16 << 20
"""The maximum number of bytes buffered per direction of a connection. Reading pauses above it."""


class Way(Enum):
    """The direction of traffic: from the dialler to the target, or back."""

    THERE = 0
    BACK = 1


class EmulatedLink:
    """A loopback proxy to `target`. Use `async with`, or `open` and `close`.

    `delay` is the one-way latency in seconds. Changing it never reorders bytes in flight.
    """

    def __init__(self, target: Address | None = None, *, delay: float = 0.0) -> None:
        self.target = target
        """The address to forward to. It may be set after `open`, but before the first connection."""
        self.delay = delay
        self.address: Address
        self.is_stalled = False
        self._ends: set[ProxySocket] = set()
        self._dialling = TaskSet()
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self, port: int = 0) -> None:
        self._server = await asyncio.get_running_loop().create_server(self._accept, "127.0.0.1", port)
        self.address = Address("127.0.0.1", self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Break every connection, and refuse new ones."""
        self._stop_listening()
        for end in list(self._ends):
            end.abort()
        await cancel_all(self._dialling)

    def _accept(self) -> "ProxySocket":
        near, far = ProxySocket(self, Way.THERE), ProxySocket(self, Way.BACK)
        near.other, far.other = far, near
        near.on_open = lambda: self._dialling.start(self._connect(near, far))
        return near

    async def _connect(self, near: "ProxySocket", far: "ProxySocket") -> None:
        assert self.target is not None, "a link leads somewhere before it is dialled"
        try:
            await asyncio.get_running_loop().create_connection(lambda: far, self.target.host, self.target.port)
        except OSError:
            near.reset()

    def _stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    def entered(self, end: "ProxySocket") -> None:
        self._ends.add(end)

    def left(self, end: "ProxySocket") -> None:
        self._ends.discard(end)

    @property
    def buffer_bytes(self) -> float:
        return MAX_BUFFERED_BYTES

    def schedule(self, data: bytes | None, way: Way, now: float) -> Iterator[tuple[float, bytes | None]]:
        """Yield each chunk to deliver, with the time at which it is due. None is the end of the stream."""
        yield now + self.delay, data


class ProxySocket(asyncio.Protocol):
    """One socket of a proxied connection. Data read from it is written to the other socket after the delay."""

    def __init__(self, link: EmulatedLink, way: Way) -> None:
        self.other: ProxySocket
        self._way = way
        self.on_open: Callable[[], object] = self.release
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._held: deque[tuple[float, bytes | None]] = deque()
        """Chunks and when each is due; None is the end of the stream."""
        self._held_bytes = 0
        self._last_due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._blocked = False
        """True while this transport's write buffer is full."""

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def reset(self) -> None:
        if self._transport is not None:
            handle = self._transport.get_extra_info("socket")
            # A linger time of zero makes the close send RST.
            handle.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transports are not subclasses of it.
        self._transport = transport
        self._link.entered(self)
        self.on_open()
        self.other.release()

    def data_received(self, data: bytes) -> None:
        self._receive(data)

    def eof_received(self) -> bool:
        self._receive(None)
        return True

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._link.left(self)
        if self._timer is not None:
            self._timer.cancel()
        if error is not None or self._held:
            self.other.reset()
        else:
            self.other.abort()

    def pause_writing(self) -> None:
        self._blocked = True
        self.other.apply_backpressure()

    def resume_writing(self) -> None:
        self._blocked = False
        self.other.apply_backpressure()

    def apply_backpressure(self) -> None:
        """Pause reading while the buffers are full, and resume otherwise."""
        if self._transport is None or self._transport.is_closing():
            return
        if self.other._blocked or self._held_bytes > self._link.buffer_bytes:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def release(self) -> None:
        """Forward the chunks that are due, and set a timer for the next one."""
        now = self._loop.time()
        while self._held and self._held[0][0] <= now and self._passes:
            self._pass_on(self._held.popleft()[1])
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._held and self._passes:
            self._timer = self._loop.call_at(self._held[0][0], self.release)

    @property
    def _passes(self) -> bool:
        return not self._link.is_stalled and self.other._transport is not None

    def _receive(self, data: bytes | None) -> None:
        for due, chunk in self._link.schedule(data, self._way, self._loop.time()):
            self._hold(due, chunk)

    def _hold(self, due: float, data: bytes | None) -> None:
        self._last_due = max(self._last_due, due)
        self._held.append((self._last_due, data))
        self._held_bytes += len(data or b"")
        self.apply_backpressure()
        if len(self._held) == 1:
            self.release()

    def _pass_on(self, data: bytes | None) -> None:
        transport = self.other._transport
        assert transport is not None
        if data is None:
            with contextlib.suppress(OSError):  # The socket is already closed; `connection_lost` handles that.
                transport.write_eof()
            return
        self._held_bytes -= len(data)
        transport.write(data)
        self.apply_backpressure()


def precise_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop with timers accurate to 0.1 ms. epoll and uvloop round to whole milliseconds."""
    return asyncio.SelectorEventLoop(selectors.SelectSelector())
