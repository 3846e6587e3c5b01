"""A pool of gRPC channels, shared by all calls to the same peer at the same address."""

import asyncio
from types import TracebackType

import grpc
import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.membership.ids import PeerId
from dsd_core.network.transport import Transport

MAX_CHANNELS = 256
"""Maximum open channels. Clients and gossip records decide which peers are dialled, so the pool needs a bound."""


class SharedChannel:
    """A reference-counted channel. Each use enters it as a context manager, which protects it from eviction."""

    def __init__(self, address: Address, channel: grpc.aio.Channel) -> None:
        self._address = address
        self._channel: grpc.aio.Channel | None = channel
        """The gRPC channel, or None once closed, so that a stale reference cannot keep gRPC from shutting down."""
        self._users = 0

    @property
    def is_used(self) -> bool:
        return self._users > 0

    @property
    def is_closed(self) -> bool:
        return self._channel is None or self._channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN

    def __enter__(self) -> grpc.aio.Channel:
        """Acquire the channel. Raises PeerLost if it has been closed."""
        if self._channel is None or self.is_closed:
            raise PeerLost(f"the connection to {self._address} was given up")
        self._users += 1
        return self._channel

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._users -= 1

    async def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()


class SharedChannels:
    """An LRU pool of channels that its owner must close.

    Channels are keyed by address and peer id, so a false claim to an address cannot affect another peer's channel.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._shared: dict[tuple[Address, PeerId], SharedChannel] = {}
        """The open channels, least recently requested first."""
        self._may_open = asyncio.Event()
        self._may_open.set()

    async def to(self, address: Address, peer: PeerId) -> SharedChannel:
        """Return the pooled channel to a peer, creating it if needed.

        Enter it before the next await, or it may be evicted. Raises OutOfCapacity if the pool is full and all channels are in
        use.
        """
        await self._may_open.wait()
        key = address, peer
        while key not in self._shared and len(self._shared) >= MAX_CHANNELS:
            await self._take_unused().close()
        shared = self._shared.pop(key, None) or SharedChannel(address, self._transport.channel(address, peer))
        self._shared[key] = shared
        return shared

    def _take_unused(self) -> SharedChannel:
        """Remove and return the least recently requested idle channel. Raises OutOfCapacity if none is idle."""
        for key, shared in self._shared.items():
            if not shared.is_used:
                return self._shared.pop(key)
        raise OutOfCapacity(f"{MAX_CHANNELS} peer connections are already in use; choose another node, or end a session")

    async def hang_up(self, peer: PeerId) -> None:
        """Close all channels to a peer, including those in use."""
        # Remove them all before the first await, during which another task may change the pool.
        removed = [self._shared.pop(key) for key in list(self._shared) if key[1] == peer]
        await asyncio.gather(*(shared.close() for shared in removed))

    async def close(self) -> None:
        """Close all channels, including those in use."""
        await asyncio.gather(*(shared.close() for shared in self._shared.values()))

    async def pause(self) -> None:
        """Close all channels, and make requests for new ones wait until `resume`."""
        self._may_open.clear()
        await self.close()
        self._shared.clear()

    def resume(self) -> None:
        self._may_open.set()
