"""Whole messages on a non-blocking TLS socket: a little-endian uint32 length, followed by that many bytes."""

import select
import socket
import ssl
import struct
import time
from contextlib import suppress

from dsd_core.model.worker_link import MAX_MESSAGE_BYTES

SEND_SECONDS = 2.0
"""The time for one message, which only waits if the peer does not read. Poor Wi-Fi carries the largest in 1.5 s."""

_LENGTH = struct.Struct("<I")


class MessageStream:
    """One end of a link. After an OSError it is useless. Only `is_closed_by_peer` and `shut_down` are thread-safe."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        connection.setblocking(False)
        self.socket = connection
        self._header, self._buffer = memoryview(bytearray(_LENGTH.size)), memoryview(bytearray())
        self._missing = self._header
        """The part of the header, or of the message after it, that has yet to arrive."""
        self._message: memoryview | None = None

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

    def is_closed_by_peer(self) -> bool:
        """Look at the TCP connection without touching TLS. An end behind unread data is not seen."""
        try:
            return not socket.socket.recv(self.socket, 1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def shut_down(self) -> None:
        """End the TCP connection. SSLSocket's own method would make a concurrent `send` go on in the clear."""
        with suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)
