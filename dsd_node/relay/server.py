"""The relay: registers nodes, and connects or introduces each caller to the node that it names. It dials no other machine.

A node that serves a model relays on a second port, because gRPC's Python server cannot take over an accepted socket.
"""

import asyncio
import logging
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from typing import Any

import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import AddressInUse, DsdError, NoPeers, OutOfCapacity, ProtocolError, Refused
from dsd_core.membership.nat_report import Saturation
from dsd_core.network.punching.introduction import REQUEST_PREFIX, introduction_to_bytes, name_hash
from dsd_core.network.relaying.forwarding import (
    CONNECT_SECONDS,
    DIAL_BACK_PREFIX,
    TICKET_BYTES,
    Forwarder,
    RelayedConnection,
    splice,
)
from dsd_core.network.relaying.origins import ConnectionOrigin, origin_of
from dsd_core.network.relaying.token_bucket import Bandwidth
from dsd_core.network.tls.leaf import SERVER_NAME, relayed_name
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.v1 import relay_pb2, relay_pb2_grpc
from dsd_node.metrics import Metrics
from dsd_node.relay.client_hello import server_name
from dsd_node.relay.limits import DEFAULT_NODES, MAX_CONNECTIONS_PER_NODE, RelayConfig, Slots, reserve_connections

log = logging.getLogger(__name__)

PORT_OFFSET = 1000
"""The distance from a node's port to its default relay port. The adjacent ports are left for more nodes."""
MAX_HANDSHAKES, MAX_HANDSHAKES_PER_HOST = 256, 64
"""Limits on connections that have not sent their ClientHello or ticket yet. Beyond the total, the oldest is closed."""
REPORT_SECONDS = 300.0
"""How long a relay reports that it has been saturated, so that a user can look into a slow answer afterwards."""

_REASONS: dict[type[Exception], str] = {
    ProtocolError: "malformed",
    NoPeers: "unknown_peer",
    OutOfCapacity: "limit",
    TimeoutError: "timeout",
}


class Registration:
    """A registered node, and the callers that are connected to it or waiting for it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.announcements: asyncio.Queue[relay_pb2.RegisterResponse | None] = asyncio.Queue()
        """The callers that the node has yet to hear of; `Relay._dial_back` bounds it. None ends the registration."""
        self.callers: set[RelayedConnection] = set()

    def end(self) -> None:
        """Disconnect the callers too. Their own connections are healthy, so they would be slow to notice a vanished node."""
        self.announcements.put_nowait(None)
        for caller in self.callers:
            caller.close()


class Relay(relay_pb2_grpc.RelayServiceServicer):
    """Add it to a gRPC server with `add_to`, and then open its port with `beside` or `in_front_of`."""

    def __init__(
        self,
        transport: Transport,
        swarm: bytes,
        config: RelayConfig,
        metrics: Metrics,
        is_reachable: Callable[[], bool] = lambda: True,
    ) -> None:
        self._transport = transport
        self._swarm = swarm
        self._config = config
        self._metrics = metrics
        self._is_reachable = is_reachable
        self._is_withheld = False
        self.port = 0
        """The port that the relay listens on, or 0 while it does not."""
        self.public_port = 0
        """The port that a router forwards to `port`, or 0 if it has the same number."""
        self._own_server: Address | None = None
        self._forwarder = Forwarder(Bandwidth(config.megabits), metrics.on_relayed)
        self._tasks = TaskSet()
        self._nodes: dict[bytes, Registration] = {}
        """The registered nodes, by the hash of their server name."""
        self._tickets: dict[bytes, asyncio.Future[RelayedConnection]] = {}
        self._handshakes: dict[RelayedConnection, None] = {}
        self._max_nodes = DEFAULT_NODES if config.nodes is None else config.nodes
        connections = reserve_connections(self._max_nodes)
        self._nodes_per_host = Slots(config.nodes_per_host, "nodes from one host")
        self._handshakes_per_host = Slots(MAX_HANDSHAKES_PER_HOST, "handshakes from one host")
        self._connections = Slots(connections, "connections")
        self._per_caller = Slots(connections // 4, "connections from one host")
        self._per_node = Slots(MAX_CONNECTIONS_PER_NODE, "connections to one node")
        self._per_pair = Slots(config.connections_per_pair, "connections from one host to one node")
        metrics.watch_relay(self._nodes, self._connections)

    def saturation(self) -> Saturation | None:
        """Return the relay's public port and its limit, if that has lately slowed callers down."""
        is_recent = asyncio.get_running_loop().time() - self._forwarder.bandwidth.saturated_at < REPORT_SECONDS
        return Saturation(self.public_port or self.port, self._config.megabits) if is_recent else None

    def withhold(self, *, is_withheld: bool) -> None:
        """Refuse or accept nodes from now on. The registered ones are dropped, so that they seek another relay."""
        self._is_withheld = is_withheld
        if is_withheld:
            for registration in self._nodes.values():
                registration.end()

    def add_to(self, server: grpc.aio.Server) -> None:
        relay_pb2_grpc.add_RelayServiceServicer_to_server(self, server)

    @asynccontextmanager
    async def beside(self, node: Address) -> AsyncIterator[None]:
        """Relay on a second port of a node that listens on `node`, unless disabled. Raises AddressInUse for a given port."""
        if self._config.nodes == 0 or (self._config.nodes is None and node.is_loopback):
            yield
            return
        ports = [node.port + PORT_OFFSET, 0] if self._config.port is None else [self._config.port]
        async with self._listening(node.host, ports):
            log.info("relaying on port %d for up to %d nodes; --relay off disables this", self.port, self._max_nodes)
            yield

    @asynccontextmanager
    async def in_front_of(self, server: Address, listen: Address) -> AsyncIterator[None]:
        """Relay on `listen`, and pass the connections that name no node to this process's gRPC `server`."""
        self._own_server = server
        async with self._listening(listen.host, [listen.port]):
            yield

    @asynccontextmanager
    async def _listening(self, host: str, ports: list[int]) -> AsyncIterator[None]:
        listener = _listen_on_first(host, ports)
        server = await asyncio.get_running_loop().create_server(
            lambda: RelayedConnection(self._forwarder, self._accept), sock=listener
        )
        self.port = listener.getsockname()[1]
        try:
            yield
        finally:
            self.port = 0
            server.close()
            for registration in self._nodes.values():
                registration.end()
            await cancel_all(self._tasks)

    # -- nodes ---------------------------------------------------------------------------------------------------------

    async def Register(self, request: relay_pb2.RegisterRequest, context: Any) -> None:  # type: ignore[override]
        name = relayed_name(self._transport.caller(context))
        key = name_hash(name)
        if self._is_withheld or not (self.port and self._max_nodes and self._is_reachable()):
            raise Refused("this node does not relay", "use another relay")
        if request.swarm != self._swarm:
            raise Refused("this relay belongs to another swarm", "use that swarm's join token")
        if key not in self._nodes and len(self._nodes) >= self._max_nodes:
            raise OutOfCapacity(f"the relay is at its limit of {self._max_nodes} nodes", "use another relay")
        with self._nodes_per_host.hold(origin_of(context.peer()).quota_key):
            if key in self._nodes:  # The node may have changed networks, which its old connection has not noticed.
                self._nodes[key].end()
            registration = self._nodes[key] = Registration(name)
            try:
                await context.write(relay_pb2.RegisterResponse(port=self.public_port or self.port))
                while (announcement := await registration.announcements.get()) is not None:
                    await context.write(announcement)
            finally:
                registration.end()
                if self._nodes.get(key) is registration:
                    del self._nodes[key]

    # -- connections ---------------------------------------------------------------------------------------------------

    def _accept(self, connection: RelayedConnection) -> None:
        if not self.port or not (source := _source_of(connection)):
            connection.close()
            return
        # asyncio does this only for the sockets of listeners that it has created.
        with suppress(OSError):
            connection.transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        task = self._tasks.start(self._serve(connection, ConnectionOrigin(source.host)))
        task.add_done_callback(lambda _: connection.close())

    async def _serve(self, connection: RelayedConnection, origin: ConnectionOrigin) -> None:
        try:
            with self._handshakes_per_host.hold(origin.quota_key):
                greeting = await self._read_greeting(connection)
            if isinstance(greeting, str):
                await self._connect(connection, origin, greeting)
            elif greeting.startswith(DIAL_BACK_PREFIX):
                await self._redeem(greeting.removeprefix(DIAL_BACK_PREFIX), connection)
            else:
                await self._introduce(connection, origin, greeting.removeprefix(REQUEST_PREFIX))
        except (DsdError, OSError) as error:
            log.debug("not relaying for %s: %r", origin.host, error)
            self._metrics.on_relay_refusal(_REASONS.get(type(error), "closed"))

    async def _read_greeting(self, connection: RelayedConnection) -> str | bytes:
        """Return the server name in a ClientHello, or else a ticket or a request for an introduction, with its prefix."""
        if len(self._handshakes) >= MAX_HANDSHAKES:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.close()
        self._handshakes[connection] = None
        greeting_end = len(DIAL_BACK_PREFIX) + TICKET_BYTES  # A request is as long.
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                while True:
                    received = connection.received
                    if not any(prefix.startswith(received[: len(prefix)]) for prefix in (DIAL_BACK_PREFIX, REQUEST_PREFIX)):
                        if (name := server_name(received)) is not None:
                            return name
                    elif len(received) >= greeting_end:
                        connection.received = received[greeting_end:]
                        return received[:greeting_end]
                    await connection.read_more()
        finally:
            self._handshakes.pop(connection, None)

    async def _connect(self, caller: RelayedConnection, origin: ConnectionOrigin, name: str) -> None:
        with self._admitted(caller, origin, name):
            if name == SERVER_NAME and self._own_server:
                await self._forwarder.deliver(caller, self._own_server, origin)
                return
            registration = self._nodes.get(name_hash(name))
            if registration is None:
                raise NoPeers("no node of that name is registered")
            registration.callers.add(caller)
            try:
                with self._per_node.hold(name):
                    await splice(caller, await self._dial_back(registration, caller))
            finally:
                registration.callers.remove(caller)

    async def _introduce(self, caller: RelayedConnection, origin: ConnectionOrigin, key: bytes) -> None:
        """Tell a caller and a node each other's public address, or send the caller a refusal."""
        registration = self._nodes.get(key)
        if registration is None:
            caller.transport.write(introduction_to_bytes(None))
            await _until_closed(caller)
            return
        with (
            self._admitted(caller, origin, registration.name),
            self._per_node.hold(registration.name),
            closing(await self._dial_back(registration, caller, is_introduction=True)) as node,
        ):
            one, other = _source_of(caller), _source_of(node)
            # Behind one router they would dial that router, which few pass back into the LAN.
            can_meet = one and other and one.host != other.host and one.is_ipv4 == other.is_ipv4
            caller.transport.write(introduction_to_bytes(other if can_meet else None))
            node.transport.write(introduction_to_bytes(one if can_meet else None))
            await asyncio.gather(_until_closed(caller), _until_closed(node))

    @contextmanager
    def _admitted(self, caller: RelayedConnection, origin: ConnectionOrigin, name: str) -> Iterator[None]:
        host = caller.host = origin.quota_key
        caller.is_capped = not _is_from_this_machine(caller)
        with self._connections.hold(), self._per_caller.hold(host), self._per_pair.hold(host, name):
            yield

    async def _dial_back(
        self, registration: Registration, caller: RelayedConnection, *, is_introduction: bool = False
    ) -> RelayedConnection:
        """Ask a node for a new connection, and wait for it. Raises OutOfCapacity or TimeoutError."""
        if registration.announcements.qsize() >= MAX_CONNECTIONS_PER_NODE:
            raise OutOfCapacity("the node has stopped reading")
        ticket = secrets.token_bytes(TICKET_BYTES)
        answer: asyncio.Future[RelayedConnection] = asyncio.get_running_loop().create_future()
        self._tickets[ticket] = answer
        announcement = relay_pb2.RegisterResponse(ticket=ticket, caller_host=caller.host, is_introduction=is_introduction)
        registration.announcements.put_nowait(announcement)
        try:
            await asyncio.wait([answer], timeout=CONNECT_SECONDS)
        finally:
            self._tickets.pop(ticket, None)
        if not answer.done():
            raise TimeoutError("the node did not dial back")
        return answer.result()

    async def _redeem(self, ticket: bytes, connection: RelayedConnection) -> None:
        """Hand a node's connection to the caller that waits for it, and wait until they are done."""
        answer = self._tickets.pop(ticket, None)
        if answer is None:
            raise ProtocolError("the ticket is unknown, used or expired")
        answer.set_result(connection)
        await asyncio.wait([connection.closed])


def _source_of(connection: RelayedConnection) -> Address | None:
    """Return the address that a connection comes from, or None if it was reset at once."""
    source = connection.transport.get_extra_info("peername")
    return Address(source[0].removeprefix("::ffff:"), source[1]) if source else None


def _is_from_this_machine(connection: RelayedConnection) -> bool:
    """Return whether the caller runs here, so that relaying costs the uplink no more than a direct path would.

    Loopback does not count, since a tunnel may deliver anybody's connections from there.
    """
    source, own = _source_of(connection), connection.transport.get_extra_info("sockname")
    if source is None or own is None or source.is_loopback:
        return False
    return bool(source.host == own[0].removeprefix("::ffff:"))


async def _until_closed(connection: RelayedConnection) -> None:
    """Leave it to the other end to close an introduction, since a NAT may drop the mapping along with the connection."""
    with suppress(OSError):
        async with asyncio.timeout(CONNECT_SECONDS):
            await connection.read_more()


def _listen_on_first(host: str, ports: list[int]) -> socket.socket:
    """Listen on the first free one of `ports`. Like gRPC, take a wildcard host to mean both IP versions."""
    both = Address(host, 0).is_unspecified and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in host else socket.AF_INET
    for port in (port for port in ports if port < 1 << 16):
        with suppress(OSError):
            return socket.create_server(("::" if both else host, port), family=family, dualstack_ipv6=both)
    address = Address(host, ports[0])
    raise AddressInUse(f"cannot relay on {address}", "the port is in use or the host is not local: try another address")
