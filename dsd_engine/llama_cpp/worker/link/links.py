"""A worker's links to other workers. Its main thread sends and receives, and the threads of `control.py` do all else."""

import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dsd_engine.llama_cpp.worker.link.stream import MessageStream
from dsd_engine.model.worker_link import MAX_MESSAGE_BYTES


@dataclass(frozen=True, slots=True)
class _Link:
    stream: MessageStream
    in_use: threading.Lock = field(default_factory=threading.Lock)
    """Keeps the socket from being closed, and its descriptor from being reused, while a thread has it."""


class Links:
    """The links by the numbers that the node has given them."""

    def __init__(self) -> None:
        self.on_down: Callable[[int], None] = lambda _: None
        """Called once for each link that has broken or been dropped, from any thread."""
        self._links: dict[int, _Link] = {}
        self._released = 0
        self._is_open = threading.Lock()
        self._bell: socket.socket
        self._bell_push: socket.socket
        """A byte from the second to the first ends the main thread's `select`. They exist after `open`."""

    def send(self, link: int, *parts: Any) -> bool:
        """Send bytes and contiguous arrays as one message. Return False if the link is gone, or the message too large."""
        found = self._links.get(link)
        views = [view.cast("B") for part in parts if (view := memoryview(part)).nbytes]
        if found is None or sum(map(len, views)) > MAX_MESSAGE_BYTES:
            return False
        try:
            with found.in_use:
                found.stream.send(*views)
        except OSError:
            self.drop(link)
            return False
        return True

    def receive(self, link: int, wait: int, deadline: float) -> memoryview | None:
        """Wait for the next message, which is valid until the next call for this link.

        Returns None once the link is gone, the node has released `wait`, or `time.monotonic()` has reached `deadline`.
        """
        found = self._links.get(link)
        if found is None:
            return None
        try:
            with found.in_use:
                while wait > self._released and link in self._links:
                    if (message := found.stream.read()) is not None:
                        return message
                    seconds = deadline - time.monotonic()
                    if seconds <= 0:
                        break
                    if self._bell in select.select([found.stream.socket, self._bell], [], [], seconds)[0]:
                        self._bell.recv(4096)
        except OSError:
            self.drop(link)
        return None

    def is_up(self, link: int) -> bool:
        return link in self._links

    def is_released(self, wait: int) -> bool:
        return wait <= self._released

    def open(self) -> None:
        """Prepare for links. Most workers never have one, and need no sockets. A second call waits for `close`."""
        pair = socket.socketpair()
        self._is_open.acquire()
        self._bell, self._bell_push = pair
        self._bell.setblocking(False)
        self._bell_push.setblocking(False)
        if self._bell_push.family == socket.AF_INET:  # Windows makes the pair of TCP sockets.
            self._bell_push.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def add(self, link: int, connection: ssl.SSLSocket) -> None:
        self._links[link] = _Link(MessageStream(connection))

    def release(self, wait: int) -> None:
        self._released = max(self._released, wait)
        self._ring()

    def drop(self, link: int) -> None:
        if (found := self._links.pop(link, None)) is None:
            return
        found.stream.shut_down()
        self._ring()
        with found.in_use:
            found.stream.socket.close()
        self.on_down(link)

    def drop_closed(self) -> None:
        """Drop the idle links that the other end has closed, so that no pass has to find that out."""
        for link in list(self._links):
            self._use_if_idle(link, MessageStream.read_ahead)

    def probe(self, link: int) -> None:
        """Make a link that the other end has lost without a word visible to `drop_closed`, one round trip from now."""
        self._use_if_idle(link, MessageStream.probe)

    def close(self) -> None:
        for link in list(self._links):
            self.drop(link)
        self._bell.close()
        self._bell_push.close()
        self._is_open.release()

    def _use_if_idle(self, link: int, use: Callable[[MessageStream], None]) -> None:
        """Drop the link if `use` fails. A link that the main thread is using shows its end there."""
        found = self._links.get(link)
        if found is None or not found.in_use.acquire(blocking=False):
            return
        try:
            try:
                use(found.stream)
            finally:
                found.in_use.release()
        except OSError:
            self.drop(link)

    def _ring(self) -> None:
        with suppress(OSError):  # Earlier rings fill the socket, or all links are closed.
            self._bell_push.send(b"\0")
