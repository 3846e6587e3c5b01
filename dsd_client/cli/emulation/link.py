"""A loopback TCP proxy that emulates network latency, bandwidth and faults below gRPC.

    dialler --> 127.0.0.1:P  --- delay, each way --->  the node that announces 127.0.0.1:P

A node announces its proxy's address, so every hop of a lane is delayed: client to first stage, stage to stage, and last stage
to client. A bandwidth limit applies to each direction, and is shared by all connections.
"""

import asyncio
import contextlib
import selectors
import socket
import struct
from collections import deque
from enum import Enum
from typing import cast

from dsd_core.address import Address
from dsd_core.system.tasks import TaskSet, cancel_all

MAX_BUFFERED_BYTES = 16 << 20
"""The maximum number of bytes buffered per direction of a connection. Reading pauses above it."""
PACKET_BYTES, QUEUE_SECONDS = 4096, 0.1
"""The unit of delivery on a link of limited bandwidth, and the length of a connection's queue at the bottleneck."""


class Way(Enum):
    """The direction of traffic: from the dialler to the target, or back."""

    THERE = 0
    BACK = 1


class EmulatedLink:
    """A loopback proxy to `target`. Use `async with`, or `open` and `close`.

    `delay` is the one-way latency in seconds. Changing it never reorders bytes in flight. `bandwidth` is in bytes per second.
    """

    def __init__(self, target: Address | None = None, *, delay: float = 0.0, bandwidth: float | None = None) -> None:
        self.target = target
        """The address to forward to. It may be set after `open`, but before the first connection."""
        self.delay = delay
        self.bandwidth = bandwidth
        self._busy_until = dict.fromkeys(Way, 0.0)
        self.address: Address
        self.dialled = 0
        """The number of connections made through the proxy."""
        self.stalled = False
        self.swallowing: frozenset[Way] = frozenset()
        self.corrupting = 0
        """The number of upcoming chunks in which a bit will be flipped."""
        self._ends: set[_End] = set()
        self._dialling = TaskSet()
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> "EmulatedLink":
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

    # -- troubles ------------------------------------------------------------------------------------------------------

    def stall(self) -> None:
        """Buffer all traffic, as a congested link does, until `resume` delivers it in order."""
        self.stalled = True

    def black_hole(self, *ways: Way) -> None:
        """Emulate a partition by silently dropping traffic in the given directions, or in both by default."""
        self.swallowing = frozenset(ways or Way)

    def resume(self) -> None:
        """End a stall or partition. Dropped bytes stay lost, so the affected connections remain unusable."""
        self.stalled = False
        self.swallowing = frozenset()
        for end in self._ends:
            end.release()

    def corrupt(self, chunks: int = 1) -> None:
        """Flip one bit in each of the next `chunks` chunks of traffic."""
        self.corrupting += chunks

    def reset(self) -> None:
        """Break every connection with RST, but keep accepting new ones."""
        for end in list(self._ends):
            end.reset()

    def cut(self) -> None:
        """Break every connection and refuse new ones, until `mend`."""
        self._stop_listening()
        self.reset()

    async def mend(self) -> None:
        """Listen on the same port again after `cut`."""
        await self.open(self.address.port)

    # -- connections ---------------------------------------------------------------------------------------------------

    def _accept(self) -> "_End":
        near, far = _End(self, Way.THERE), _End(self, Way.BACK)
        near.other, far.other = far, near
        near.on_open = lambda: self._dial(near, far)
        return near

    def _dial(self, near: "_End", far: "_End") -> None:
        self._dialling.start(self._connect(near, far))

    async def _connect(self, near: "_End", far: "_End") -> None:
        assert self.target is not None, "a link leads somewhere before it is dialled"
        self.dialled += 1
        try:
            await asyncio.get_running_loop().create_connection(lambda: far, self.target.host, self.target.port)
        except OSError:
            near.reset()

    def _stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    def entered(self, end: "_End") -> None:
        self._ends.add(end)

    def left(self, end: "_End") -> None:
        self._ends.discard(end)

    def delay_of_chunk(self) -> float:
        """Return the delay of the next chunk, in seconds."""
        return self.delay

    def transmit(self, nbytes: int, way: Way, now: float) -> float:
        """Queue bytes at the bottleneck, and return the time at which the last one has passed it."""
        if self.bandwidth is None:
            return now
        self._busy_until[way] = max(now, self._busy_until[way]) + nbytes / self.bandwidth
        return self._busy_until[way]

    @property
    def buffer_bytes(self) -> float:
        return MAX_BUFFERED_BYTES if self.bandwidth is None else self.bandwidth * (self.delay + QUEUE_SECONDS)

    def on_the_way(self, data: bytes, way: Way) -> bytes:
        """Apply the active faults to a chunk, and return the bytes to deliver."""
        if way in self.swallowing:
            return b""
        if self.corrupting:
            self.corrupting -= 1
            return data[:-1] + bytes([data[-1] ^ 1])
        return data


class _End(asyncio.Protocol):
    """One socket of a proxied connection. Data read from it is written to the other socket after the delay."""

    def __init__(self, link: EmulatedLink, way: Way) -> None:
        self.other: _End
        self._way = way
        self.on_open = self.release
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
        data = self._link.on_the_way(data, self._way)
        if self._link.bandwidth is None:
            return self._hold(data)
        for start in range(0, len(data), PACKET_BYTES):
            self._hold(data[start : start + PACKET_BYTES])

    def eof_received(self) -> bool:
        self._hold(None)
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
        """Apply backpressure: pause reading while the buffers are full, and resume otherwise."""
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
        return not self._link.stalled and self.other._transport is not None

    def _hold(self, data: bytes | None) -> None:
        sent_at = self._link.transmit(len(data or b""), self._way, self._loop.time())
        self._last_due = max(self._last_due, sent_at + self._link.delay_of_chunk())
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
