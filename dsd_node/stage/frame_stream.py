"""The source of a session's frames: its gRPC stream, or the pieces of a striped link once the stream has announced them."""

import asyncio
from collections.abc import AsyncIterator, Callable

from dsd_core.errors import ProtocolError
from dsd_core.wire.v1 import stage_pb2
from dsd_node.uplink.reassembly import Reassembly


class FrameStream:
    """Any task may read the next frame, but only one at a time."""

    def __init__(
        self,
        requests: AsyncIterator[stage_pb2.StreamFramesRequest],
        first: stage_pb2.StreamFramesRequest,
        pieces: Reassembly,
        on_piece: Callable[[], None],
    ) -> None:
        """`first` has been read from `requests` already. `on_piece` is called for each part of a frame."""
        self._requests = requests
        self._unread = [first]
        self._pieces = pieces
        self._on_piece = on_piece
        self._is_striped = asyncio.Event()

    async def next_frame(self) -> stage_pb2.Frame | None:
        """Return the next frame, or None if the stream ends before it has announced pieces."""
        if not self._is_striped.is_set():
            request = self._unread.pop() if self._unread else await anext(self._requests, None)
            if request is None:
                return None
            if not request.continues_in_pieces:
                return request.frame
            self._is_striped.set()
        return await self._pieces.next_frame(self._on_piece)

    async def until_end_of_pieces(self) -> None:
        """Return when the stream ends after it has announced pieces. Raises ProtocolError if it goes on."""
        await self._is_striped.wait()
        if await anext(self._requests, None) is not None:
            raise ProtocolError("a frame came on the session's stream after it had announced pieces")
