"""The stream that forwards a session's frames to the next pipeline stage."""

import asyncio
from contextlib import ExitStack, suppress

from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, PeerLost, TimedOut
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.rpc.write_watchdog import WriteWatchdog
from dsd_core.network.status import downstream_error, errors_of
from dsd_core.wire.v1 import stage_pb2
from dsd_node.uplink.links import NextStage
from dsd_node.uplink.schedule import SessionFlow
from dsd_node.uplink.striped_link import StripedLink

WRITE_SECONDS = 30.0
"""Seconds that the next stage may leave a frame unread without reporting progress, before the session ends."""
MAX_UNDECIDED_BYTES = 14 << 10
"""The largest frame that does not wait for the first measurement of a link. A new TCP connection sends it at once."""


class Downstream:
    """A stream of frames to the next stage. Call `send` in frame order; `watch` raises the error that ends the stream.

    Once the link is striped, frames go as pieces, and the stream only ties the lifetimes of the two stages' sessions.
    """

    def __init__(self, address: Address, channel: SharedChannel, session_id: bytes, stage: NextStage | None = None) -> None:
        """Open a stream of frames on `channel`. The caller must `close` it."""
        self._address = address
        self._session_id = session_id
        self._using = ExitStack()
        connection = self._using.enter_context(channel)
        self._call = stage_stub(connection).StreamFrames()
        self._opened = False
        self._watchdog = WriteWatchdog(connection, session_id, WRITE_SECONDS)
        self._stage = stage
        self._flow: tuple[StripedLink, SessionFlow] | None = None
        self._is_striped = asyncio.Event()
        """The event that is set once the next stage has been told that pieces follow."""
        if stage is not None:
            stage.sessions += 1
            self._using.callback(self._leave, stage)
            self._open_flow()  # Its connections are made during the first pass.

    def transfer_seconds(self, nbytes: int) -> float:
        """Return how long so many bytes occupy the link, or 0 if it has never been full."""
        rate = self._flow[0].schedule.window.rate if self._flow else None
        return nbytes / rate if rate else 0.0

    async def until_turn(self) -> None:
        """Wait until a frame of drafts would leave at once. Until then, its rejected rows can still be dropped."""
        if self._flow is not None:
            link, flow = self._flow
            with self._watchdog:
                await link.until_turn(flow, is_prompt=False)

    async def send(self, frame: stage_pb2.Frame, *, is_prompt: bool = False) -> None:
        """Send a frame, or raise the error that ended the stream. `watch_writes` enforces the deadline."""
        stage = self._stage
        if stage and stage.check and stage.is_undecided and frame.ByteSize() > MAX_UNDECIDED_BYTES:
            await asyncio.wait([stage.check])
        self._open_flow()
        if self._flow is None:
            return await self._write(stage_pb2.StreamFramesRequest(frame=frame))
        if not self._is_striped.is_set():
            await self._write(stage_pb2.StreamFramesRequest(continues_in_pieces=True))
            self._is_striped.set()
        link, flow = self._flow
        if flow.first() is not None:
            with self._watchdog:
                await link.until_turn(flow, is_prompt=is_prompt)
        link.send(flow, frame.SerializeToString(), is_prompt=is_prompt)

    def _open_flow(self) -> None:
        if self._flow is None and self._stage is not None and (link := self._stage.striped) is not None:
            self._flow = link, link.open_flow(self._session_id)

    def _leave(self, stage: NextStage) -> None:
        stage.sessions -= 1
        self._stage = None
        if self._flow is not None:
            link, flow = self._flow
            link.close_flow(flow)

    async def _write(self, request: stage_pb2.StreamFramesRequest) -> None:
        if not self._opened:
            request.session_id = self._session_id
            self._opened = True
        try:
            with self._watchdog:
                await self._call.write(request)
        except BaseException:
            # `errors_of` is entered only here, to spare every frame its cost.
            with suppress(DsdError), errors_of(f"the stage at {self._address}"):
                raise
            await self.watch()

    async def watch_writes(self) -> None:
        """Raise TimedOut once the next stage neither reads nor makes progress."""
        while not (error := self.stuck(asyncio.get_running_loop().time())):
            await self._watchdog.until_expired()
        raise error

    @property
    def is_sending(self) -> bool:
        """Whether a frame is on its way in pieces. `watch_link` enforces the deadline."""
        return self._flow is not None and self._flow[0].schedule.has_undelivered(self._flow[1])

    async def idle_seconds(self) -> float | None:
        """Return how long no later stage has worked on the session, or None if the next one does not say, or hangs."""
        reply = await self._watchdog.check_progress()
        return reply.idle_seconds if reply.advancing and reply.HasField("idle_seconds") and reply.idle_seconds >= 0 else None

    async def watch_link(self) -> None:
        """Raise TimedOut once a striped link delivers nothing any more."""
        await self._is_striped.wait()
        assert self._flow is not None, "pieces belong to a flow"
        await self._flow[0].watch()

    def stuck(self, now: float) -> TimedOut | None:
        """Return a TimedOut error if the next stage has stopped reading, or else None."""
        if not self._watchdog.has_expired(now):
            return None
        return TimedOut(f"the stage at {self._address} has stopped reading", "it may be frozen", code=Code.DOWNSTREAM)

    async def watch(self) -> None:
        try:
            with errors_of(f"the stage at {self._address}", downstream_error):
                await self._call
        except DsdError as error:
            error.code = Code.DOWNSTREAM
            raise
        raise PeerLost(f"the stage at {self._address} ended the session", code=Code.DOWNSTREAM)

    def close(self) -> None:
        """Cancel the stream and release the channel, which makes the next stage close its session."""
        self._call.cancel()
        self._using.close()
