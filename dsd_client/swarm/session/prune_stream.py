"""The side channel that tells one stage which drafts were refuted. It only saves work, so its failures are ignored."""

import asyncio
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

import grpc.aio

from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.wire.codec import MAX_FRAME_ROWS
from dsd_core.wire.v1 import stage_pb2


class PruneStream:
    """A StreamPrunes call, opened on first use. Nothing waits for its writes, and `close` ends a blocked one."""

    def __init__(self, channel: grpc.aio.Channel, session_id: bytes) -> None:
        self.bytes_sent = 0
        self._channel = channel
        self._session_id = session_id
        self._pending: deque[TreeTokenId] = deque(maxlen=MAX_FRAME_ROWS)
        self._has_pending = asyncio.Event()
        self._writer: asyncio.Task[None] | None = None

    def send(self, rows: Iterable[TreeTokenId]) -> None:
        """Queue the ids of refuted tree tokens. If the stage does not read, the oldest are discarded."""
        self._pending.extend(rows)
        self._has_pending.set()
        if self._writer is None:
            self._writer = asyncio.create_task(self._write())

    async def close(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
            await asyncio.wait([self._writer])

    async def _write(self) -> None:
        with suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError):
            call, session_id = stage_stub(self._channel).StreamPrunes(), self._session_id
            try:
                while await self._has_pending.wait():
                    request = stage_pb2.StreamPrunesRequest(session_id=session_id, nodes=self._pending)
                    self._pending.clear()
                    self._has_pending.clear()
                    self.bytes_sent += request.ByteSize()
                    await call.write(request)
                    session_id = b""
            finally:
                call.cancel()
