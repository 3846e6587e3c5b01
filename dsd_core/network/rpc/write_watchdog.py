"""The deadline for writes to a stage. A slow stage with a full inbox reads nothing either, so the stage is asked first.

A timeout per write would do the same job, but take a tenth of the event loop's time.
"""

import asyncio
from contextlib import suppress

import grpc.aio

from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import stage_pb2

CHECKS_PER_DEADLINE = 4


class WriteWatchdog:
    """Watches one stream of frames. Use `with` around each write; a timer per write would cost a tenth of handling a frame."""

    def __init__(self, channel: grpc.aio.Channel, session_id: bytes, seconds: float) -> None:
        self._channel = channel
        self._request = stage_pb2.CheckProgressRequest(session_id=session_id)
        self._seconds = seconds
        self._now = asyncio.get_running_loop().time
        self._blocked_since: float | None = None

    def __enter__(self) -> None:
        self._blocked_since = self._now()

    def __exit__(self, *_: object) -> None:
        self._blocked_since = None

    def has_expired(self, now: float) -> bool:
        """Return whether a write has been blocked for the whole deadline without a sign of progress."""
        return self._blocked_since is not None and now - self._blocked_since >= self._seconds

    async def until_expired(self) -> None:
        """Renew the deadline of a blocked write while the stage reports progress, and return once it expires."""
        interval = self._seconds / CHECKS_PER_DEADLINE
        while not self.has_expired(self._now()):
            await asyncio.sleep(interval)
            if self._blocked_since is None or self._now() - self._blocked_since < interval:
                continue
            if (await self.check_progress()).advancing and self._blocked_since is not None:
                self._blocked_since = self._now()

    async def check_progress(self) -> stage_pb2.CheckProgressResponse:
        with suppress(DsdError), errors_of("a stage"):
            return await stage_stub(self._channel).CheckProgress(self._request, timeout=self._seconds)
        return stage_pb2.CheckProgressResponse()
