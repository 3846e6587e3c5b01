"""Puts a session's pieces back into order, and joins them into frames."""

import asyncio
from collections.abc import Callable

from google.protobuf.message import DecodeError

from dsd_core.errors import ProtocolError
from dsd_core.network.channels import MAX_MESSAGE_BYTES
from dsd_core.wire.v1 import stage_pb2

MAX_PIECE_BYTES = 64 << 10
MAX_WAITING_PIECES = 128
"""How far a sender may be ahead of the reader. A session thus holds at most 8 MiB of pieces, and one frame."""
NO_LIMIT = (1 << 64) - 1
"""The limit for padding, which belongs to no session."""


class Reassembly:
    """A bounded buffer between any number of streams and one reader. `add` never waits, since sessions share the streams."""

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[int, bytes]] = {}
        """The frame length and data of each piece that has not been read, by index."""
        self._next = 0
        self._changed = asyncio.Event()
        self._error: ProtocolError | None = None
        self._is_closed = False

    @property
    def limit(self) -> int:
        """The index from which pieces are dropped."""
        return 0 if self._is_closed else self._next + MAX_WAITING_PIECES

    def add(self, piece: stage_pb2.StreamPiecesRequest) -> None:
        """Keep a piece unless it is empty, known or beyond the limit. A malformed one makes `next_frame` raise."""
        data = piece.data
        if not data or not self._next <= piece.index < self.limit:
            return
        content = piece.frame_bytes, data
        if len(data) > MAX_PIECE_BYTES or piece.frame_bytes > MAX_MESSAGE_BYTES:
            self._error = ProtocolError(f"a piece has at most {MAX_PIECE_BYTES} bytes, and its frame {MAX_MESSAGE_BYTES}")
        elif self._waiting.setdefault(piece.index, content) != content:
            self._error = ProtocolError(f"piece {piece.index} of the session arrived twice, with different contents")
        if self._error or piece.index == self._next:
            self._changed.set()

    async def next_frame(self, on_progress: Callable[[], None] = lambda: None) -> stage_pb2.Frame:
        """Wait for the next whole frame; the session's idle timeout is the deadline. Raises ProtocolError."""
        frame_bytes, data = await self._next_piece()
        content = bytearray(data)
        while len(content) < frame_bytes:
            stated, data = await self._next_piece()
            if stated != frame_bytes:
                raise ProtocolError(f"the pieces of a frame disagree on its length: {frame_bytes} and {stated} bytes")
            content += data
            on_progress()
        if len(content) != frame_bytes:
            raise ProtocolError(f"the pieces of a frame of {frame_bytes} bytes add up to {len(content)}")
        try:
            return stage_pb2.Frame.FromString(bytes(content))
        except DecodeError:
            raise ProtocolError("the pieces do not form a frame", "run the same release of DSD on both ends") from None

    def close(self) -> None:
        """Drop all pieces, and take no more."""
        self._is_closed = True
        self._waiting.clear()

    async def _next_piece(self) -> tuple[int, bytes]:
        while self._error is None and self._next not in self._waiting:
            self._changed.clear()
            await self._changed.wait()
        if self._error is not None:
            raise self._error
        self._next += 1
        return self._waiting.pop(self._next - 1)
