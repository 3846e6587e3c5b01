"""The links between the workers of simulated stages. TLS and the bytes of a message are left out."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from dsd_core.address import Address
from dsd_core.errors import NoPeers, TimedOut
from dsd_core.wire.hidden import HiddenStates
from dsd_engine.model.interface import TreeRows
from dsd_engine.model.late_inputs import MAX_WAIT_SECONDS, InputsMissing, LinkedSession
from dsd_engine.model.worker_link import CONNECT_SECONDS, LISTEN_SECONDS, LinkKeys
from testbed.simulation.loop import PROCESS, Blocked
from testbed.simulation.network import Socket

SILENCE_SECONDS = 1e9
"""A link has no keepalives."""


class Message(NamedTuple):
    session_id: bytes
    parent: int
    tokens: Sequence[int]
    hidden: HiddenStates | None


class FakeLinks:
    """Implements `LinkingWorker`, and a worker's waits for late inputs."""

    def __init__(self, machine: Any) -> None:
        self._machine, self._network = machine, machine.world.network
        self._sockets: dict[int, Socket] = {}
        self._inboxes: dict[int, deque[Message]] = {}
        self._peers: dict[int, tuple[FakeLinks, int]] = {}
        self._accepted: dict[int, asyncio.Future[None]] = {}
        self._released = 0
        self._deadline = 0, math.inf
        """The latest wait, and when it ends."""
        self._woken: asyncio.Future[None] | None = None

    async def prepare(self) -> None:
        """Do nothing, since there is no process to ask."""

    async def listen(self, link: int, address: Address, keys: LinkKeys) -> int:
        port = next(self._network.ports)
        self._network.listening_workers[self._machine, port] = self, link, PROCESS.get()
        self._accepted[link] = asyncio.get_running_loop().create_future()
        return port

    async def accept(self, link: int) -> None:
        await asyncio.wait([self._accepted[link]], timeout=LISTEN_SECONDS)
        if not self._accepted.pop(link).done():
            raise TimedOut("no worker has connected")

    async def connect(self, link: int, address: Address, keys: LinkKeys) -> None:
        machine = self._network.machines.get(address.host)
        other, other_link, process = self._network.listening_workers.pop((machine, address.port), (None, 0, None))
        is_listening = other is not None and other_link in other._accepted and not (process.is_dead or process.is_frozen)
        if not is_listening or not self._network.reaches(self._machine, machine):
            await asyncio.sleep(CONNECT_SECONDS)
            raise NoPeers(f"no worker answers at {address}")
        own, theirs = Socket(self._network, PROCESS.get(), SILENCE_SECONDS), Socket(self._network, process, SILENCE_SECONDS)
        own.peer, theirs.peer = theirs, own
        self._add(link, own, (other, other_link))
        other._add(other_link, theirs, (self, link))
        other._accepted[other_link].set_result(None)

    def is_up(self, link: int) -> bool:
        return link in self._sockets

    def probe(self, link: int) -> None:
        if (socket := self._sockets.get(link)) is not None:
            socket.send(lambda: None, b"")

    def drop(self, link: int) -> None:
        if (socket := self._sockets.pop(link, None)) is not None:
            socket.close()
        self._wake()

    def release(self, wait: int) -> None:
        self._released = max(self._released, wait)
        self._wake()

    def send(self, target: LinkedSession, parent: int, tokens: Sequence[int], hidden: HiddenStates | None) -> None:
        if (socket := self._sockets.get(target.link)) is not None:
            other, link = self._peers[target.link]
            message = Message(target.session_id, parent, tokens, hidden)
            socket.send(partial(other._deliver, link, message), bytes(hidden.data) if hidden else bytes(tokens))

    def receive(self, rows: TreeRows) -> None:
        """Complete late rows. Raises InputsMissing, or Blocked while the job has to wait."""
        late, loop = rows.late, asyncio.get_running_loop()
        inbox = self._inboxes.get(late.source.link, ())
        while inbox:
            message = inbox.popleft()
            if (message.session_id, message.parent) != (late.source.session_id, rows.parents[0]):
                continue
            if len(message.tokens) < len(rows.ids) or message.tokens[0] in late.end_tokens:
                raise InputsMissing
            self._machine.world.late_passes += 1
            return late.on_arrival(message.tokens, message.hidden, time.perf_counter())
        if self._deadline[0] != late.wait:
            self._deadline = late.wait, loop.time() + MAX_WAIT_SECONDS
        if late.wait <= self._released or not self.is_up(late.source.link) or loop.time() >= self._deadline[1]:
            raise InputsMissing
        self._woken = loop.create_future()
        timer = loop.call_at(self._deadline[1], self._wake)
        self._woken.add_done_callback(lambda _: timer.cancel())
        raise Blocked(self._woken)

    def _add(self, link: int, socket: Socket, peer: tuple["FakeLinks", int]) -> None:
        self._sockets[link], self._inboxes[link], self._peers[link] = socket, deque(), peer
        socket.on_close[partial(self.drop, link)] = None

    def _deliver(self, link: int, message: Message) -> None:
        self._inboxes[link].append(message)
        self._wake()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
