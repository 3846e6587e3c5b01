"""A pool of gRPC channels, shared by all calls to the same peer at the same address."""

import asyncio
import time
from functools import partial
from types import TracebackType

import grpc
import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, PeerLost, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.links.paths import HEAD_START_SECONDS, Paths, RelayAddress, paths_of, race
from dsd_core.network.punching.punched_path import PunchedPath
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import TaskSet, cancel_all

MAX_CHANNELS = 256
"""Maximum open channels. Clients and gossip records decide which peers are dialled, so the pool needs a bound."""
DIRECT_RETRY_SECONDS = 10.0
"""The interval at which the own addresses of a relayed peer are tried again while it is being called."""
KNOWN_LINK_SECONDS = 2.0
"""How long a call waits for the handshake on a fast link that has worked before. A session keeps the path that it starts on."""
KNOWN_HOLE_SECONDS = 1.5
"""The wait for a peer that punching has reached before. An introduction and the handshakes take eight round trips."""
MAX_PUNCHED_PEERS = 32
"""The maximum number of peers with a punched path. Each takes two file descriptors, and three more for each connection."""
IDLE_SECONDS, WARM_SECONDS = 20.0, 300.0
"""How long a connection stays open without calls, since its pings cost 140 bytes per second; and how long after a session,
whose next turn should not wait for handshakes."""


class SharedChannel:
    """A reference-counted channel. Each use enters it as a context manager, which protects it from eviction."""

    def __init__(self, address: Address, channel: grpc.aio.Channel) -> None:
        self._address = address
        self._channel: grpc.aio.Channel | None = channel
        """The gRPC channel, or None once closed, so that a stale reference cannot keep gRPC from shutting down."""
        self._users = 0
        self.is_warm = False
        self.used_at = time.monotonic()

    @property
    def address(self) -> Address:
        return self._address

    @property
    def users(self) -> int:
        return self._users

    @property
    def is_used(self) -> bool:
        return self._users > 0

    @property
    def is_closed(self) -> bool:
        return self._channel is None or self._channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN

    @property
    def is_connected(self) -> bool:
        return self._channel is not None and self._channel.get_state() is grpc.ChannelConnectivity.READY

    @property
    def is_silent(self) -> bool:
        """Whether it neither has a connection nor tries to get one."""
        return self._channel is None or self.is_closed or self._channel.get_state() is grpc.ChannelConnectivity.IDLE

    @property
    def is_backing_off(self) -> bool:
        return self._channel is not None and self._channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    @property
    def is_relayed(self) -> bool:
        return isinstance(self._address, RelayAddress)

    async def adopt(self, channel: grpc.aio.Channel) -> None:
        """Take over another `channel` to the same peer, or close it if the present one is in use."""
        if self._channel is not None and not self.is_used:
            channel, self._channel = self._channel, channel
        await channel.close()

    def __enter__(self) -> grpc.aio.Channel:
        """Acquire the channel. Raises PeerLost if it has been closed."""
        if self._channel is None or self.is_closed:
            raise PeerLost(f"the connection to {self._address} was given up")
        self._users += 1
        return self._channel

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._users -= 1
        self.used_at = time.monotonic()

    async def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()


class SharedChannels:
    """An LRU pool of channels that its owner must close.

    Channels are keyed by address and peer id, so a false claim to an address cannot affect another peer's channel.
    """

    def __init__(self, transport: Transport, *, punches: bool = True) -> None:
        """Create an empty pool. One for gossip neither `punches` holes nor spreads its few bytes over relays.

        Its owner also decides when to call `disconnect_idle`, which any other pool does by itself.
        """
        self._sweeping = TaskSet()
        self._transport = transport
        self._punches = punches
        self._punched: dict[PeerId, PunchedPath] = {}
        """The punched paths, least recently requested first."""
        self._shared: dict[tuple[Address, PeerId], SharedChannel] = {}
        """The open channels, least recently requested first."""
        self._races: dict[tuple[Paths, PeerId], asyncio.Task[Address | None]] = {}
        self._no_direct_path: dict[tuple[Paths, PeerId], float] = {}
        """The direct paths that lost their last race, each with the time at which to try them again."""
        self._on_links: set[tuple[Address, PeerId]] = set()
        """The keys of the channels that were chosen for their link."""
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
        self._shared[key], shared.used_at = shared, time.monotonic()
        if self._punches and not self._sweeping:
            self._sweeping.start(self._sweep())
        return shared

    def reaches(self, peer: PeerId) -> bool:
        return any(shared.is_connected for (_, other), shared in self._shared.items() if other == peer)

    def keep_warm(self) -> None:
        """Note that a session begins. The present connections then stay open for WARM_SECONDS after their last call."""
        for shared in self._shared.values():
            shared.is_warm = True

    async def disconnect_idle(self, seconds: float, but: PeerId | None = None) -> None:
        """End the connections that have had no call for `seconds`. Their channels connect again when they are used."""
        for (address, peer), shared in list(self._shared.items()):
            is_due = time.monotonic() - shared.used_at >= (WARM_SECONDS if shared.is_warm else seconds)
            if is_due and peer != but and not shared.is_used:
                shared.is_warm = False
                if not shared.is_silent:
                    await shared.adopt(self._transport.channel(address, peer))

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(IDLE_SECONDS / 4)
            await self.disconnect_idle(IDLE_SECONDS)
            if all(shared.is_silent for shared in self._shared.values()):
                return

    async def shortest(
        self, paths: Paths, peer: PeerId, seconds: float | None = None, *, is_patient: bool = False
    ) -> SharedChannel:
        """Return a channel as `to` does, on the best path: the fastest local link, the peer's own address, a hole, or a relay.

        A caller that `is_patient` also waits for the outcome of a first attempt to punch a hole. Raises PeerLost if no path
        connects, or none has within `seconds`.
        """
        best = await self._fastest_link(peer) or await self._best_path(paths, peer, seconds, is_patient=is_patient)
        if self._punches and isinstance(paths[-1], RelayAddress):
            self._transport.links.note_nat_path(peer, is_relayed=isinstance(best, RelayAddress))
        return await self.to(best, peer)

    async def _best_path(self, paths: Paths, peer: PeerId, seconds: float | None, *, is_patient: bool) -> Address:
        if len(paths) == 1:
            return paths[0]
        await self._may_open.wait()
        direct = tuple(path for path in paths if not isinstance(path, RelayAddress))
        relays = paths[len(direct) :]
        punched = () if self._connected(direct, peer) else await self._punch(relays, peer, is_patient=is_patient)
        best = self._connected((*direct, *punched), peer) or self._least_used(relays, peer)
        inside = () if best else paths_of((), (each for at in relays for each in self._transport.links.inside_addresses(at)))
        best = best or self._connected(inside, peer)
        if best is None:
            racing = self._start_race(direct, relays + inside, peer)
            await asyncio.wait([racing], timeout=seconds)
            best = racing.result() if racing.done() and not racing.cancelled() else None
            best = self._connected((*direct, *punched), peer) or best
        elif best not in direct and self._is_due(direct, peer):
            self._start_race(direct, (), peer)
        if best is None:
            how = f", directly or through the relay at {' or '.join(map(str, relays))}" if relays else " or went away"
            raise PeerLost(f"the peer at {paths[0]} cannot be reached{how}", "check that DSD is running there")
        return best

    async def _punch(self, relays: Paths, peer: PeerId, *, is_patient: bool) -> Paths:
        """Return the punched path to a relayed peer, if any, and start connecting it."""
        if not (self._punches and relays):
            return ()
        puncher = self._transport.links.puncher
        if peer not in self._punched and len(self._punched) >= MAX_PUNCHED_PEERS:
            if unused := next((other for other, path in self._punched.items() if not path.is_used), None):
                await self._punched.pop(unused).close()
            if len(self._punched) >= MAX_PUNCHED_PEERS:
                return ()
        try:
            path = self._punched.pop(peer) if peer in self._punched else PunchedPath(puncher, peer, relays)
        except OSError:  # There is no file descriptor left.
            return ()
        self._punched[peer], path.relays = path, relays
        if not self._is_connected(path.address, peer) and puncher.history.is_due(peer, time.monotonic()):
            racing = self._start_race((path.address,), (), peer)
            if is_patient or puncher.history.has_worked(peer):  # No request waits for an attempt that may well fail.
                await asyncio.wait([racing], timeout=None if is_patient else KNOWN_HOLE_SECONDS)
                await self._may_open.wait()
        return (path.address,)

    def _least_used(self, relays: Paths, peer: PeerId) -> Address | None:
        """Return the connected relay with the fewest calls. If even that has some, connect the others for later calls."""
        connected = [relay for relay in relays if self._is_connected(relay, peer)]
        best = min(connected, key=lambda relay: self._shared[relay, peer].users, default=None)
        if best is not None and self._punches and self._shared[best, peer].is_used:
            for relay in relays:
                if relay not in connected and self._is_due((relay,), peer):
                    self._start_race((relay,), (), peer)
        return best

    async def drop_lost_links(self) -> None:
        """Close the channels on links that have been unplugged at either end. They would look connected for many seconds."""
        if not self._on_links:
            return
        await self._transport.links.refresh()
        lost = {(address, peer) for address, peer in self._on_links if self._transport.links.is_lost(peer, address)}
        self._on_links = (self._on_links - lost) & self._shared.keys()
        for address, peer in lost:
            await self.hang_up(peer, (address,))

    async def _fastest_link(self, peer: PeerId) -> Address | None:
        """Return the peer's address on the fastest link that connects, or None if it offers no choice of links."""
        links = self._transport.links
        await self.drop_lost_links()
        for address in await links.preferred(peer):
            await self._may_open.wait()
            if not self._is_connected(address, peer):
                racing = self._start_race((address,), (), peer)
                racing.add_done_callback(partial(self._note_link, address, peer))
                has_worked = links.has_worked(peer, address)
                if has_worked is not False:  # One that has failed is only tried in the background.
                    await asyncio.wait([racing], timeout=KNOWN_LINK_SECONDS if has_worked else HEAD_START_SECONDS)
            if self._is_connected(address, peer):
                self._on_links.add((address, peer))
                links.note(peer, address, works=True)
                return address
        return None

    def _note_link(self, address: Address, peer: PeerId, racing: "asyncio.Task[Address | None]") -> None:
        if not racing.cancelled():
            self._transport.links.note(peer, address, works=racing.result() is not None)

    def _connected(self, paths: Paths, peer: PeerId) -> Address | None:
        return next((path for path in paths if self._is_connected(path, peer)), None)

    def _is_connected(self, address: Address, peer: PeerId) -> bool:
        shared = self._shared.get((address, peer))
        return shared is not None and shared.is_connected

    def _is_due(self, direct: Paths, peer: PeerId) -> bool:
        now = asyncio.get_running_loop().time()
        return self._no_direct_path.get((direct, peer), now) <= now

    def _start_race(self, direct: Paths, relays: Paths, peer: PeerId) -> "asyncio.Task[Address | None]":
        """Return the race of these paths, which concurrent callers share."""
        key = direct + relays, peer
        if key not in self._races:
            if len(self._races) >= MAX_CHANNELS:
                raise OutOfCapacity(f"{MAX_CHANNELS} peers are already being dialled", "try again in a moment")
            self._races[key] = asyncio.create_task(self._race(direct, relays, peer))
            self._races[key].add_done_callback(lambda _: self._races.pop(key))
        return self._races[key]

    async def _race(self, direct: Paths, relays: Paths, peer: PeerId) -> Address | None:
        """Pool the channel of the winning path. The race uses new channels, because old ones may be backing off."""
        order = (direct, relays) if self._is_due(direct, peer) else (relays, direct)
        try:
            winner = await race(lambda path: self._transport.channel(path, peer), *order)
        except Refused:  # The id is that of a key which everybody knows.
            return None
        now = asyncio.get_running_loop().time()
        self._no_direct_path = {key: until for key, until in self._no_direct_path.items() if until > now}
        if winner is None or winner[0] not in direct:
            self._no_direct_path.setdefault((direct, peer), now + DIRECT_RETRY_SECONDS)
        if winner is None:
            return None
        path, channel = winner
        try:
            await (await self.to(path, peer)).adopt(channel)
        except OutOfCapacity:  # `shortest` reports it.
            await channel.close()
        return path

    def _take_unused(self) -> SharedChannel:
        """Remove and return the least recently requested idle channel. Raises OutOfCapacity if none is idle."""
        for key, shared in self._shared.items():
            if not shared.is_used:
                return self._shared.pop(key)
        raise OutOfCapacity(f"{MAX_CHANNELS} peer connections are already in use", "choose another node, or end a session")

    async def hang_up(self, peer: PeerId, paths: Paths | None = None) -> None:
        """Close the channels to a peer, including those in use: all, or only those on `paths`."""
        # Remove them all before the first await, during which another task may change the pool.
        removed = [self._shared.pop(key) for key in list(self._shared) if key[1] == peer and (paths is None or key[0] in paths)]
        await asyncio.gather(*(shared.close() for shared in removed))

    async def skip_backoff(self) -> None:
        """Close the channels that wait to reconnect. They fail every call for up to 5 s after their peer is back."""
        removed = [self._shared.pop(key) for key, shared in list(self._shared.items()) if shared.is_backing_off]
        await asyncio.gather(*(shared.close() for shared in removed))

    async def close(self) -> None:
        """Close all channels, including those in use."""
        await cancel_all([*self._races.values(), *self._sweeping])
        await asyncio.gather(*(shared.close() for shared in self._shared.values()))
        punched, self._punched = self._punched, {}
        await asyncio.gather(*(path.close() for path in punched.values()))

    async def pause(self) -> None:
        """Close all channels, and make requests for new ones wait until `resume`."""
        self._may_open.clear()
        await self.close()
        self._shared.clear()

    def resume(self) -> None:
        self._may_open.set()
