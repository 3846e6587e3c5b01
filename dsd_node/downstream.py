"""The next stage of a session's lane, as this stage sees it."""

import asyncio
from contextlib import ExitStack

import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import DsdError, PeerLost, TimedOut
from dsd_core.network.shared_channels import SharedChannel
from dsd_core.network.status import error_of
from dsd_core.network.stubs import stage_stub
from dsd_core.network.write_watchdog import WriteWatchdog
from dsd_core.wire.v1 import stage_pb2

WRITE_SECONDS = 30.0
"""Seconds that the next stage may leave a frame unread without reporting progress, before the session ends."""


class Downstream:
    """A stream of frames to the next stage. `send` in order; `watch` returns only by raising what ended the stream."""

    def __init__(self, address: Address, channel: SharedChannel, session_id: bytes) -> None:
        """Close it."""
        self._address = address
        self._session_id = session_id
        self._using = ExitStack()
        connection = self._using.enter_context(channel)
        self._call = stage_stub(connection).StreamFrames()
        self._opened = False
        self._watchdog = WriteWatchdog(connection, session_id, WRITE_SECONDS)

    async def send(self, frame: stage_pb2.Frame) -> None:
        """Raises the error that ended the stream. `watch_writes` enforces its deadline."""
        request = stage_pb2.StreamFramesRequest(frame=frame)
        if not self._opened:
            request.session_id = self._session_id
            self._opened = True
        try:
            with self._watchdog:
                await self._call.write(request)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self.watch()

    async def watch_writes(self) -> None:
        """Raise TimedOut once the next stage neither reads nor makes progress."""
        while not (error := self.stuck(asyncio.get_running_loop().time())):
            await self._watchdog.until_expired()
        raise error

    def stuck(self, now: float) -> TimedOut | None:
        """What to end the session with when the next stage has stopped reading."""
        if not self._watchdog.has_expired(now):
            return None
        return TimedOut(f"the stage at {self._address} has stopped reading; it may be frozen")

    async def watch(self) -> None:
        try:
            await self._call
        except grpc.aio.AioRpcError as failure:
            raise self._named(error_of(failure, f"the stage at {self._address}")) from None
        raise PeerLost(f"the stage at {self._address} ended the session")

    def close(self) -> None:
        """The next stage closes its session when it notices."""
        self._call.cancel()
        self._using.close()

    def _named(self, error: DsdError) -> DsdError:
        """With all else that it says, such as when to come back."""
        if "stage at" not in str(error):
            error.args = (f"the stage at {self._address}: {error}",)
        return error
