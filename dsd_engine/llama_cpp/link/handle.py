"""The node's end of the control connection, whose messages are listed in `worker/link/control.py`."""

import asyncio
import json
import selectors
import socket
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, PeerLost
from dsd_engine.llama_cpp.ipc.messages import error_of
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.replies import ControlOpened
from dsd_engine.llama_cpp.ipc.requests import OPEN_CONTROL
from dsd_engine.model.worker_link import CONNECT_SECONDS, LinkKeys


@dataclass(frozen=True, slots=True)
class _Link:
    """The outcomes of the two steps that make a link. Errors are values, since nobody may wait for them any more."""

    port: Future[int | DsdError] = field(default_factory=Future)
    made: Future[DsdError | None] = field(default_factory=Future)


class LinkHandle:
    """Implements `LinkingWorker`. The control connection is made for the first link, and ends with its worker."""

    def __init__(self) -> None:
        self._control: _Control | None = None
        self._released = 0
        self.worker: WorkerProcess
        """The span sets it whenever it has started one."""

    async def prepare(self) -> None:
        control = self._control
        if control is None or control.worker is not self.worker or control.has_failed:
            control = self._control = _Control(self.worker)
        if error := await asyncio.shield(asyncio.wrap_future(control.opened)):
            raise error
        control.send(kind="release", wait=self._released)

    async def listen(self, link: int, address: Address, keys: LinkKeys) -> int:
        port = await asyncio.wrap_future(self._begin("listen", link, address, keys).port)
        if isinstance(port, DsdError):
            raise port
        return port

    async def accept(self, link: int) -> None:
        found = self._control.links.get(link) if self._control else None
        if found is None:
            raise _lost()
        await _until_made(found)

    async def connect(self, link: int, address: Address, keys: LinkKeys) -> None:
        await _until_made(self._begin("connect", link, address, keys))

    def is_up(self, link: int) -> bool:
        return self._control is not None and link in self._control.up

    def probe(self, link: int) -> None:
        if control := self._control:
            control.send(kind="probe", link=link)

    def drop(self, link: int) -> None:
        if control := self._control:
            control.forget(link, _lost())
            control.send(kind="drop", link=link)

    def release(self, wait: int) -> None:
        self._released = max(self._released, wait)
        if control := self._control:
            control.send(kind="release", wait=wait)

    def _begin(self, kind: str, link: int, address: Address, keys: LinkKeys) -> _Link:
        control = self._control
        assert control is not None, "`prepare` comes first"
        begun = control.expect(link)
        control.send(kind=kind, link=link, address=str(address), keys=asdict(keys))
        return begun


class _Control:
    """The connection to one worker, and the thread that reads it."""

    def __init__(self, worker: WorkerProcess) -> None:
        self.worker = worker
        self.opened = Future[DsdError | None]()
        self.links: dict[int, _Link] = {}
        self.up: set[int] = set()
        self._connection: socket.socket | None = None
        self._lock = threading.RLock()
        threading.Thread(target=self._run, name="llama.cpp links", daemon=True).start()

    @property
    def has_failed(self) -> bool:
        return self.opened.done() and self._connection is None

    def expect(self, link: int) -> _Link:
        with self._lock:
            if self._connection is None:
                raise _lost()
            return self.links.setdefault(link, _Link())

    def forget(self, link: int, error: DsdError) -> None:
        with self._lock:
            self.up.discard(link)
            if found := self.links.pop(link, None):
                _settle(found.port, error)
                _settle(found.made, error)

    def send(self, **command: object) -> None:
        """Never block. A worker that leaves a whole socket buffer unread is hung up on, which ends its links and waits."""
        with self._lock:
            if self._connection is None:
                return
            try:
                self._connection.sendall(json.dumps(command).encode() + b"\n")
            except OSError:
                with suppress(OSError):
                    self._connection.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        try:
            connection = self._connection = _open(self.worker)
        except DsdError as error:
            return _settle(self.opened, error)
        _settle(self.opened, None)
        with suppress(OSError):
            self._read(connection)
        with self._lock, connection:
            self._connection = None
            for link in list(self.links):
                self.forget(link, _lost())

    def _read(self, connection: socket.socket) -> None:
        unfinished = b""
        with selectors.DefaultSelector() as selector:
            selector.register(connection, selectors.EVENT_READ)
            while selector.select() and (received := connection.recv(1 << 16)):
                *lines, unfinished = (unfinished + received).split(b"\n")
                for line in lines:
                    self._note(json.loads(line))

    def _note(self, event: dict[str, Any]) -> None:
        link = event["link"]
        with self._lock:
            if (found := self.links.get(link)) is None:
                return
            if event["kind"] == "listening":
                _settle(found.port, event["port"])
            elif event["kind"] == "up":
                self.up.add(link)
                _settle(found.made, None)
            else:
                self.forget(link, error_of(event) if "error" in event else _lost())


def _open(worker: WorkerProcess) -> socket.socket:
    """Have the worker connect on loopback. It names its own port on the pipe, which tells it from any other caller."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(CONNECT_SECONDS)
            expected = "127.0.0.1", ControlOpened(**worker.ask(OPEN_CONTROL, port=listener.getsockname()[1]).fields).port
            while True:
                connection, caller = listener.accept()
                if caller == expected:
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    connection.setblocking(False)
                    return connection
                connection.close()
    except OSError as error:
        raise NoPeers(f"the node cannot reach llama.cpp on loopback ({error})", "allow that in the firewall") from None


async def _until_made(link: _Link) -> None:
    if error := await asyncio.wrap_future(link.made):
        raise error


def _settle(future: Future[Any], outcome: object) -> None:
    with suppress(InvalidStateError):  # It has its outcome already, or its caller was cancelled.
        future.set_result(outcome)


def _lost() -> PeerLost:
    return PeerLost("the link was closed, or llama.cpp has ended")
