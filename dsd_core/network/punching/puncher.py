"""Opens one connection through two NATs by a simultaneous open, as its caller or as the node that is called."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from ipaddress import ip_interface

from dsd_core.address import Address
from dsd_core.errors import NoPeers, OutOfCapacity, ProtocolError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.links.interfaces import own_addresses
from dsd_core.network.punching.guard import FIRST_PORT, AttemptLimit, OwnAddress, is_remote
from dsd_core.network.punching.history import PunchHistory
from dsd_core.network.punching.introduction import (
    INTRODUCTION_BYTES,
    REQUEST_PREFIX,
    WELCOME,
    Greeting,
    introduction_from_bytes,
    name_hash,
)
from dsd_core.network.tls.leaf import relayed_name

STEP_SECONDS = 2.5
"""The deadline for an introduction, and again for the direct connection. Each survives one lost SYN."""
HEARTBEAT_SECONDS = 1.0


class NoHole(NoPeers):
    """The relay has introduced the peer, but the direct connection failed. Another relay would not help."""


class Puncher:
    """A process's punching, with the limits that all of its connections share.

    Its methods return connected, non-blocking sockets, which the caller must close. They raise OutOfCapacity if too many
    attempts have failed lately, NoHole, and another DsdError or an OSError if there was no introduction.
    """

    def __init__(self) -> None:
        self.history = PunchHistory()
        self.public_host: str | None = None
        """The address of this machine's router, if peers have reported it."""
        self._limit = AttemptLimit()

    async def call(self, relay: Address, peer: PeerId, greeting: Greeting) -> socket.socket:
        """Connect to a `peer` that is registered with `relay`. Until it has welcomed us, it gets only the `greeting`."""
        loop, own = asyncio.get_running_loop(), await self._own_addresses()
        with ExitStack() as until_connected:
            async with asyncio.timeout(STEP_SECONDS):
                relay = await _resolve(relay)
                with self._attempt(relay, own):
                    to_relay = until_connected.enter_context(_reusable_socket(relay))
                    target = await _introduction(to_relay, relay, REQUEST_PREFIX + name_hash(relayed_name(peer)))
            async with self._punching(to_relay, target, own) as direct:
                await loop.sock_sendall(direct, greeting.value)
                if await _receive(direct, len(WELCOME)) != WELCOME:
                    raise ProtocolError("it is not a DSD peer")
        return direct

    async def answer(self, relay: Address, ticket: bytes) -> tuple[socket.socket, Greeting]:
        """Connect to the caller that this node's `relay` has announced. Until it has greeted us, it gets no byte."""
        loop, own = asyncio.get_running_loop(), await self._own_addresses()
        with ExitStack() as until_connected:
            async with asyncio.timeout(STEP_SECONDS):
                relay = await _resolve(relay)
                to_relay = until_connected.enter_context(_reusable_socket(relay))
                target = await _introduction(to_relay, relay, ticket)
            async with self._punching(to_relay, target, own) as direct:
                received = await _receive(direct, len(WELCOME))
                if (greeting := next((each for each in Greeting if each.value == received), None)) is None:
                    raise ProtocolError("it is not a DSD peer")
                await loop.sock_sendall(direct, WELCOME)
        return direct, greeting

    @asynccontextmanager
    async def _punching(
        self, to_relay: socket.socket, target: Address | None, own: Sequence[OwnAddress]
    ) -> AsyncIterator[socket.socket]:
        """Dial `target` from the port of `to_relay`, whose NAT mapping the other side knows. An error closes the socket."""
        if target is None:
            raise NoPeers("the relay cannot introduce the peer")
        if target.port < FIRST_PORT:
            raise Refused(f"{target} is the port of a service")
        try:
            with self._attempt(target, own), ExitStack() as undo:
                direct = undo.enter_context(_reusable_socket(target, to_relay.getsockname()[1]))
                async with asyncio.timeout(STEP_SECONDS):
                    await asyncio.get_running_loop().sock_connect(direct, (target.host, target.port))
                    yield direct
                undo.pop_all()
        except (OSError, ProtocolError) as error:
            raise NoHole(f"no direct connection to {target}: {error!r}") from None

    @contextmanager
    def _attempt(self, address: Address, own: Sequence[OwnAddress]) -> Iterator[None]:
        """Guard the dialling of an address that someone else chose. The block must raise unless DSD answers there."""
        if not is_remote(address.host, own):
            raise Refused(f"{address} is not a public address outside this machine's networks")
        if not self._limit.begin(address.host, time.monotonic()):
            raise OutOfCapacity(f"too many attempts to connect are unanswered, so {address} has to wait")
        was_answered = False
        try:
            yield
            was_answered = True
        finally:
            self._limit.end(address.host, time.monotonic(), was_answered=was_answered)

    async def _own_addresses(self) -> list[OwnAddress]:
        own = await asyncio.to_thread(own_addresses)
        return [*own, ip_interface(self.public_host)] if self.public_host else own


async def exchange_heartbeats(connection: socket.socket, patience: float, is_needed: Callable[[], bool]) -> None:
    """Send a byte every second. Return when the connection is not needed, ends, or is silent for `patience` seconds."""
    missed = 0  # Beats are counted, not timed, so that a stall of this process is not blamed on the path.
    with suppress(OSError):
        while is_needed() and missed * HEARTBEAT_SECONDS < patience:
            connection.send(b"\0")
            await asyncio.sleep(HEARTBEAT_SECONDS)
            try:
                if not connection.recv(256):
                    return
                missed = 0
            except BlockingIOError:
                missed += 1


async def _resolve(relay: Address) -> Address:
    """Return a relay's IP address. IPv4 is preferred, because both sides need the same version and all homes have that."""
    if relay.is_ip:
        return relay
    try:
        found = await asyncio.get_running_loop().getaddrinfo(relay.host, relay.port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise NoPeers(f"{relay} is not a valid address") from None
    return Address(min((str(entry[4][0]) for entry in found), key=lambda host: ":" in host), relay.port)


def _reusable_socket(towards: Address, port: int = 0) -> socket.socket:
    """Return a socket on a local `port`, or any free one, that a second connection may share."""
    # asyncio disables Nagle's algorithm only on sockets that name their protocol.
    opened = socket.socket(socket.AF_INET if towards.is_ipv4 else socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        opened.setblocking(False)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port := getattr(socket, "SO_REUSEPORT", None):  # On Windows, SO_REUSEADDR includes it.
            opened.setsockopt(socket.SOL_SOCKET, reuse_port, 1)
        opened.bind(("", port))
    except OSError:
        opened.close()
        raise
    return opened


async def _introduction(to_relay: socket.socket, relay: Address, request: bytes) -> Address | None:
    loop = asyncio.get_running_loop()
    await loop.sock_connect(to_relay, (relay.host, relay.port))
    await loop.sock_sendall(to_relay, request)
    return introduction_from_bytes(await _receive(to_relay, INTRODUCTION_BYTES))


async def _receive(connection: socket.socket, nbytes: int) -> bytes:
    """Read `nbytes` and no more, since TLS may follow. The result is shorter if the connection ends."""
    received = b""
    while len(received) < nbytes and (more := await asyncio.get_running_loop().sock_recv(connection, nbytes - len(received))):
        received += more
    return received
