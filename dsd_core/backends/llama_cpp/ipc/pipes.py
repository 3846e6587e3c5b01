"""The parent's ends of a worker's pipes. They never block an event loop, even if the worker stops within a message."""

import os
from io import BufferedReader, BufferedWriter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.model.loop_job import CAN_WAIT_FOR_PIPES, until_ready


class ReplyPipe:
    """Reads like a blocking stream: less than was asked for only at the end."""

    def __init__(self, stream: BufferedReader) -> None:
        self._stream = stream
        if CAN_WAIT_FOR_PIPES:
            os.set_blocking(stream.fileno(), False)

    def read(self, size: int, /) -> bytes:
        content = b""
        while len(content) < size:
            part: bytes | None = self._stream.read(size - len(content))
            if part is None:
                until_ready(self._stream.fileno())
            elif part:
                content += part
            else:
                break
        return content

    def readinto(self, array: NDArray[Any], /) -> int:
        """Fill a contiguous array, and return the bytes that were read."""
        done, rest = 0, array
        while done < array.nbytes:
            count: int | None = self._stream.readinto(rest)  # type: ignore[arg-type]
            if count is None:
                until_ready(self._stream.fileno())
            elif not count:
                break
            elif (done := done + count) < array.nbytes:
                rest = np.frombuffer(array, np.uint8, offset=done)
        return done


class RequestPipe:
    """Writes like a blocking stream."""

    def __init__(self, stream: BufferedWriter) -> None:
        self._stream = stream
        if CAN_WAIT_FOR_PIPES:
            os.set_blocking(stream.fileno(), False)

    def write(self, content: bytes | NDArray[Any], /) -> None:
        """Write bytes or a contiguous array."""
        while True:
            try:
                self._stream.write(content)  # type: ignore[arg-type]
                return
            except BlockingIOError as full:
                content = np.frombuffer(content, np.uint8, offset=full.characters_written)
            until_ready(self._stream.fileno(), to_write=True)

    def flush(self) -> None:
        while True:
            try:
                return self._stream.flush()
            except BlockingIOError:
                pass
            until_ready(self._stream.fileno(), to_write=True)
