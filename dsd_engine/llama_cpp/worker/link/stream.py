"""Whole messages on a non-blocking TLS socket: a little-endian uint32 length, followed by that many bytes."""

import select
import socket
import ssl
import struct
import time
from collections import deque
from contextlib import suppress

from dsd_engine.model.worker_link import MAX_MESSAGE_BYTES

SEND_SECONDS = 2.0
"""The time for one message, which only waits if the peer does not read. Poor Wi-Fi carries the largest in 1.5 s."""
MAX_UNREAD_MESSAGES = 4
"""The messages that `read_ahead` keeps. A pass only ever wants one of the latest two."""
MAX_READ_AHEAD_MESSAGES = 64
"""The messages that one `read_ahead` takes from the socket, so that a peer that never stops sending cannot hold its thread."""

_LENGTH = struct.Struct("<I")


class MessageStream:
    """One end of a link. After an OSError it is useless. Only `shut_down` is thread-safe."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        connection.setblocking(False)
        self.socket = connection
        self._header, self._buffer = memoryview(bytearray(_LENGTH.size)), memoryview(bytearray())
        self._missing = self._header
        """The part of the header, or of the message after it, that has yet to arrive."""
        self._message: memoryview | None = None
        self._unread: deque[memoryview] = deque(maxlen=MAX_UNREAD_MESSAGES)

    def send(self, *parts: bytes | memoryview) -> None:
        """Send the parts as one message. Raises TimeoutError after SEND_SECONDS, or another OSError."""
        rest = memoryview(b"".join((_LENGTH.pack(sum(map(len, parts))), *parts)))
        deadline = time.monotonic() + SEND_SECONDS
        while rest:
            try:
                rest = rest[self.socket.send(rest) :]
            except ssl.SSLWantWriteError:
                seconds = deadline - time.monotonic()
                if seconds <= 0:
                    raise TimeoutError("the other worker does not read") from None
                select.select([], [self.socket], [], seconds)

    def read(self) -> memoryview | None:
        """Read what has arrived, and return a message once it is whole. It is valid until the next call. Raises OSError."""
        return self._unread.popleft() if self._unread else self._read_socket()

    def read_ahead(self) -> None:
        """Keep the latest messages for `read`, and so reach an end of the connection that lies behind them. Raises OSError."""
        for _ in range(MAX_READ_AHEAD_MESSAGES):
            self._buffer = memoryview(bytearray())  # The message in the old one may still be in use.
            if (message := self._read_socket()) is None:
                return
            if message:
                self._unread.append(message)

    def probe(self) -> None:
        """Send an empty message, to which a machine that has lost the connection replies with a reset. Raises OSError."""
        if select.select([], [self.socket], [], 0)[1]:
            self.send()

    def shut_down(self) -> None:
        """End the TCP connection. SSLSocket's own method would make a concurrent `send` go on in the clear."""
        with suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def _read_socket(self) -> memoryview | None:
        while True:
            while self._missing:
                try:
                    count = self.socket.recv_into(self._missing)
                except ssl.SSLWantReadError:
                    return None
                if not count:
                    raise ConnectionError("the other worker has closed the link")
                self._missing = self._missing[count:]
            if (message := self._message) is not None:
                self._message, self._missing = None, self._header
                return message
            (length,) = _LENGTH.unpack(self._header)
            if length > MAX_MESSAGE_BYTES:
                raise ConnectionError(f"the other worker announces a message of {length} bytes")
            if length > len(self._buffer):
                self._buffer = memoryview(bytearray(length))
            self._message = self._missing = self._buffer[:length]
