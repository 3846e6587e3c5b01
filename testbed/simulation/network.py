"""A network in memory: ordered connections with delay, jitter and limited uplinks, which partitions silence."""

import asyncio
import hashlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextvars import Context
from random import Random
from typing import Any

from dsd_core.address import Address
from testbed.simulation.loop import Process

LAN_BYTES_PER_SECOND = 1e9 / 8
PACKET_BYTES = 1500
"""A message up to this size does not wait for other connections' messages, since TCP shares a link."""
JITTER = 0.1
"""The most that a message is late, as a share of its link's delay."""


class Network:
    """Knows which server listens where, and which machines reach each other."""

    def __init__(self, seed: int) -> None:
        self.servers: dict[tuple[Any, int], Any] = {}
        """The listening servers, by machine and port."""
        self.listening_workers: dict[tuple[Any, int], Any] = {}
        self.machines: dict[str, Any] = {}
        """The machines, by IP address."""
        self.sockets: dict[Socket, None] = {}
        self.ports = itertools.cycle(range(20_000, 60_000))
        self.trace = hashlib.sha256()
        """The hash of every message so far, with its time and its sender."""
        self.cut_off: list[Any] = []
        self.broken_links: list[tuple[Any, Any]] = []
        self._random = Random(f"network {seed}")
        self._uplink_free_at: defaultdict[tuple[Any, bool], float] = defaultdict(float)

    def partition(self, machines: Iterable[Any]) -> None:
        """Drop all packets between `machines` and the others. This replaces an earlier partition."""
        self.cut_off = list(machines)
        self.review()

    def break_links(self, links: Iterable[tuple[Any, Any]]) -> None:
        """Drop all packets within each pair of machines. All others still reach both. This replaces the earlier pairs."""
        self.broken_links = list(links)
        self.review()

    def has_broken_link(self, machine: Any) -> bool:
        return any(machine in link for link in self.broken_links)

    def heal(self) -> None:
        self.broken_links = []
        self.partition(())

    def review(self) -> None:
        """Let the connections notice that a path has gone silent, or works again."""
        for socket in list(self.sockets):
            socket.review()

    def reaches(self, one: Any, other: Any) -> bool:
        is_broken = (one, other) in self.broken_links or (other, one) in self.broken_links
        return (one in self.cut_off) == (other in self.cut_off) and not is_broken

    async def dial(self, caller: Process, address: Address) -> Any:
        """Return the server at `address` after the handshakes of TCP and TLS. The caller sets the deadline."""
        machine = caller.machine if address.is_loopback else self.machines.get(address.host)
        while machine is not None and not caller.is_dead:
            await asyncio.sleep(4 * self._delay(caller.machine, machine))
            server = self.servers.get((machine, address.port))
            if not self.reaches(caller.machine, machine) or (server and server.process.is_frozen):
                await asyncio.sleep(1.0)  # TCP's first retransmission
            elif server and not caller.is_dead:
                return server
            else:
                break
        raise ConnectionRefusedError

    def close_all(self, process: Process) -> None:
        """Do what the kernel does when a process ends."""
        self.servers = {key: server for key, server in self.servers.items() if server.process is not process}
        for socket in list(self.sockets):
            if socket.process is process:
                socket.close()

    def arrival(self, sender: Any, receiver: Any, nbytes: int, now: float) -> float:
        """Queue a message on the sender's link, and return when it will have arrived."""
        if sender is not receiver and nbytes > PACKET_BYTES:
            is_lan = sender.computer.place == receiver.computer.place
            rate = LAN_BYTES_PER_SECOND if is_lan else sender.computer.uplink_bytes_per_second
            now = self._uplink_free_at[sender, is_lan] = max(now, self._uplink_free_at[sender, is_lan]) + nbytes / rate
        return now + self._delay(sender, receiver)

    def _delay(self, sender: Any, receiver: Any) -> float:
        seconds = 1e-4 if sender is receiver else sender.computer.round_trip(receiver.computer) / 2
        return seconds * (1 + JITTER * self._random.random())


class Socket:
    """One end of a connection. It closes after `silence_seconds` without its peer, as gRPC's keepalive does."""

    peer: "Socket"

    def __init__(self, network: Network, process: Process, silence_seconds: float) -> None:
        self.process = process
        self.is_closed = False
        self.on_close: dict[Callable[[], object], None] = {}
        self._network = network
        self._silence_seconds = silence_seconds
        self._loop = asyncio.get_running_loop()
        self._unsent: list[tuple[Callable[[], object], bytes]] = []
        self._last_arrival = 0.0
        self._keepalive: asyncio.TimerHandle | None = None
        network.sockets[self] = None

    def send(self, deliver: Callable[[], object], payload: bytes = b"") -> None:
        """Call `deliver` in the peer's process once `payload` has arrived there, after everything that was sent before."""
        if not self.is_closed:
            self._unsent.append((deliver, payload))
            self._flush()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed, self._unsent = True, [(self.peer.close, b"")]
        self._flush()
        for callback in list(self.on_close):
            callback()
        if self.peer.is_closed:
            del self._network.sockets[self], self._network.sockets[self.peer]

    def review(self) -> None:
        self._flush()
        is_silent = self.peer.process.is_frozen or not self._has_path()
        if is_silent and self._keepalive is None:
            self._keepalive = self._loop.call_later(self._silence_seconds, self.close, context=Context())
        elif not is_silent and self._keepalive is not None:
            self._keepalive.cancel()
            self._keepalive = None

    def _has_path(self) -> bool:
        return self._network.reaches(self.process.machine, self.peer.process.machine)

    def _flush(self) -> None:
        if not self._has_path():
            return
        sender, receiver, now = self.process.machine, self.peer.process.machine, self._loop.time()
        for deliver, payload in self._unsent:
            self._network.trace.update(f"{now} {sender.name}".encode() + payload[:PACKET_BYTES])
            self._last_arrival = max(self._last_arrival, self._network.arrival(sender, receiver, len(payload), now))
            self._loop.call_at(self._last_arrival, self.peer._receive, deliver, context=self.peer.process.context)
        self._unsent.clear()

    def _receive(self, deliver: Callable[[], object]) -> None:
        if not self.is_closed:
            deliver()
