"""An emulated link with a bandwidth limit and faults: stalls, partitions, corruption and resets."""

from collections.abc import Iterator

from dsd_client.cli.emulation.link import MAX_BUFFERED_BYTES, EmulatedLink, ProxySocket, Way
from dsd_core.address import Address

PACKET_BYTES, QUEUE_SECONDS = 4096, 0.1
"""The unit of delivery on a link of limited bandwidth, and the length of a connection's queue at the bottleneck."""


class FaultyLink(EmulatedLink):
    """The limit `bandwidth`, in bytes per second, applies to each direction, and is shared by all connections."""

    def __init__(self, target: Address | None = None, *, delay: float = 0.0, bandwidth: float | None = None) -> None:
        super().__init__(target, delay=delay)
        self.bandwidth = bandwidth
        self._busy_until = dict.fromkeys(Way, 0.0)
        self.dialled = 0
        """The number of connections made through the proxy."""
        self.swallowing: frozenset[Way] = frozenset()
        self.corrupting = 0
        """The number of upcoming chunks in which a bit will be flipped."""

    def stall(self) -> None:
        """Buffer all traffic, as a congested link does, until `resume` delivers it in order."""
        self.is_stalled = True

    def black_hole(self, *ways: Way) -> None:
        """Emulate a partition by silently dropping traffic in the given directions, or in both by default."""
        self.swallowing = frozenset(ways or Way)

    def resume(self) -> None:
        """End a stall or partition. Dropped bytes stay lost, so the affected connections remain unusable."""
        self.is_stalled = False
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

    async def _connect(self, near: ProxySocket, far: ProxySocket) -> None:
        self.dialled += 1
        await super()._connect(near, far)

    def schedule(self, data: bytes | None, way: Way, now: float) -> Iterator[tuple[float, bytes | None]]:
        for chunk in [None] if data is None else self._packets(self.on_the_way(data, way)):
            yield self.transmit(len(chunk or b""), way, now) + self.delay_of_chunk(), chunk

    def _packets(self, data: bytes) -> list[bytes]:
        if self.bandwidth is None:
            return [data]
        return [data[start : start + PACKET_BYTES] for start in range(0, len(data), PACKET_BYTES)]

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
