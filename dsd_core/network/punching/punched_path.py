"""The caller's end of a punched path. gRPC cannot adopt a socket, so it dials a loopback port that is spliced to one."""

import asyncio
import logging
import socket
import time
from collections.abc import Sequence
from contextlib import closing
from functools import partial

from dsd_core.address import Address
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.network.links.paths import PunchedAddress
from dsd_core.network.punching.introduction import Greeting
from dsd_core.network.punching.puncher import NoHole, Puncher, exchange_heartbeats
from dsd_core.network.relaying.forwarding import Forwarder, RelayedConnection, splice
from dsd_core.network.relaying.token_bucket import Bandwidth
from dsd_core.system.tasks import TaskSet, cancel_all

log = logging.getLogger(__name__)

MAX_TUNNELS = 16
"""The maximum number of connections on one path."""
SILENT_SECONDS = 5.0
"""How long the heartbeat may be missing before the path counts as broken."""
REPUNCH_SECONDS = 2.0
"""The least pause before the heartbeat is punched again. A busy relay causes no backoff."""


class PunchedPath:
    """Gives each connection to `address` a direct connection to `peer`, or closes it. It must be closed.

    A further connection carries only heartbeats. gRPC's pings wait behind hidden states, so a path that a router has forgotten
    would otherwise look alive for 40 s.
    """

    def __init__(self, puncher: Puncher, peer: PeerId, relays: Sequence[Address]) -> None:
        self.relays = relays
        """The peer's relays, any of which can introduce it."""
        self._puncher = puncher
        self._peer = peer
        self._last_relay: Address | None = None
        self._forwarder = Forwarder(Bandwidth())
        self._listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Connections inherit it, on Windows too.
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self.address = PunchedAddress(*self._listener.getsockname())
        self._tunnels = TaskSet()
        self._watching = TaskSet()
        self._serving = asyncio.create_task(self._listen())

    @property
    def is_used(self) -> bool:
        return bool(self._tunnels)

    async def close(self) -> None:
        await cancel_all([self._serving])
        self._listener.close()
        await cancel_all([*self._tunnels, *self._watching])

    async def _listen(self) -> None:
        loop = asyncio.get_running_loop()
        accept = partial(RelayedConnection, self._forwarder, self._accept)
        with closing(await loop.create_server(accept, sock=self._listener, start_serving=False)) as server:
            await server.start_serving()
            await loop.create_future()

    def _accept(self, local: RelayedConnection) -> None:
        if self._serving.done() or len(self._tunnels) >= MAX_TUNNELS:
            local.close()
        else:
            self._tunnels.start(self._tunnel(local)).add_done_callback(lambda _: local.close())

    async def _tunnel(self, local: RelayedConnection) -> None:
        if (direct := await self._punch(Greeting.TUNNEL)) is None:
            return
        if not self._watching:
            self._watching.start(self._watch())
        await splice(local, await self._forwarder.adopt(direct))

    async def _watch(self) -> None:
        """Close the tunnels when the heartbeat stops, so that gRPC dials again. End when there are none left."""
        while (direct := await self._punch(Greeting.HEARTBEAT)) is None:  # The tunnels may work while the relay does not.
            await asyncio.sleep(REPUNCH_SECONDS)
            if not self.is_used:
                return
        with direct:
            await exchange_heartbeats(direct, SILENT_SECONDS, lambda: self.is_used)
        for tunnel in self._tunnels:
            tunnel.cancel()

    async def _punch(self, greeting: Greeting) -> socket.socket | None:
        """Return a direct connection, or None. The backoff applies here, because gRPC redials a broken channel by itself."""
        history = self._puncher.history
        if not history.is_due(self._peer, time.monotonic()):
            return None
        has_tried = False
        for relay in sorted(self.relays, key=lambda relay: relay != self._last_relay):
            try:
                direct = await self._puncher.call(relay, self._peer, greeting)
            except (DsdError, OSError) as error:
                log.debug("no direct path to %s by way of the relay at %s: %r", self._peer, relay, error)
                has_tried |= not isinstance(error, OutOfCapacity)
                if isinstance(error, NoHole):
                    break
            else:
                self._last_relay = relay
                history.note(self._peer, time.monotonic(), works=True)
                return direct
        if has_tried:
            history.note(self._peer, time.monotonic(), works=False)
        return None
