"""The connections to one distant stage, which perform what its `UplinkSchedule` decides.

Under heavy loss, even these connections use only a part of the link. Images go to the first stage on a single one. A fast link
that suddenly becomes very slow can be taken for a broken one, so that a running prefill fails over. More patience would delay
every failover.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress

import grpc
import grpc.aio

from dsd_core.errors import Code, DsdError, PeerLost, ProtocolError, Refused, TimedOut
from dsd_core.network.channels import settled
from dsd_core.network.links.paths import RACE_SECONDS
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.system.tasks import cancel_all, first_of
from dsd_core.wire.v1 import stage_pb2
from dsd_node.uplink.schedule import SessionFlow, UplinkConnection, UplinkSchedule

log = logging.getLogger(__name__)

CONNECTIONS = 8
"""Four fill 20 Mbit/s at 0.1 % loss, and eight at 1 %. After a pause, TCP restarts each with 14 kB, so eight begin with about
a round trip's worth of that link."""
TICK_SECONDS = 0.01
"""The interval at which a busy link looks for overdue pieces, and for the end of a pause."""
REDIAL_SECONDS = 0.5
LINGER_SECONDS = 300.0
"""How long the connections stay open without a session. The other side closes them after as long."""
SILENCE_SECONDS = 30.0
"""How long a busy link may go without an acknowledgement on any connection, before its sessions end."""


class StripedLink:
    """Carries the flows of all sessions to one stage. Its streams run only while a flow is open."""

    def __init__(
        self,
        shared: SharedChannel,
        dial: Callable[[], list[SharedChannel]],
        round_trip: float,
        other_window: Callable[[], int],
        *,
        is_slow: bool = False,
    ) -> None:
        """`shared` is the first connection, and `dial` makes all the others. For `other_window`, see `UplinkSchedule`."""
        self.schedule = UplinkSchedule(CONNECTIONS, round_trip, is_slow=is_slow)
        self.is_refused = False
        """Whether the other side has refused the streams since its last acknowledgement."""
        self._shared = shared
        self._dial = dial
        self._other_window = other_window
        self._writes: dict[UplinkConnection, asyncio.Queue[stage_pb2.StreamPiecesRequest]] = {}
        """The pieces that each running stream has to write. The window bounds them."""
        self._waiting: dict[SessionFlow, tuple[asyncio.Future[None], bool]] = {}
        """The flows that wait for their turn, and whether each has a prompt to send."""
        self._flows_changed = asyncio.Event()
        self._running: asyncio.Task[None] | None = None
        self._tick: asyncio.TimerHandle | None = None
        self._heard_at = time.perf_counter()
        self._lingers = False
        """Whether unused connections stay open. They do after a session, but those of probes would exhaust a relay."""

    def open_flow(self, session_id: bytes) -> SessionFlow:
        """Return a new flow, which the caller must pass to `close_flow`."""
        self.schedule.flows.append(flow := SessionFlow(session_id))
        self._lingers |= bool(session_id)
        self._flows_changed.set()
        if self._running is None or self._running.done():
            self._running = asyncio.create_task(self._run())
        return flow

    def close_flow(self, flow: SessionFlow) -> None:
        """Drop what the flow has not sent."""
        if flow in self.schedule.flows:
            self.schedule.flows.remove(flow)
            flow.unsent.clear()
            self._flows_changed.set()
        self._send_due()

    async def until_turn(self, flow: SessionFlow, *, is_prompt: bool) -> None:
        """Wait until the flow's earlier frames have left and, for drafts, until these could leave at once."""
        if self._has_turn(flow, is_prompt=is_prompt):
            return
        turn = asyncio.get_running_loop().create_future()
        self._waiting[flow] = turn, is_prompt
        try:
            await turn
        finally:
            del self._waiting[flow]

    def send(self, flow: SessionFlow, content: bytes, *, is_prompt: bool) -> None:
        """Queue a serialized frame. Call `until_turn` first, which bounds the queue."""
        if flow not in self.schedule.flows:
            raise PeerLost(f"the stream to the stage at {self._shared.address} was closed", code=Code.DOWNSTREAM)
        if not self.schedule.is_busy:
            self._heard_at = time.perf_counter()
        self.schedule.add_frame(flow, content, is_prompt=is_prompt)
        self._send_due()

    async def watch(self) -> None:
        """Raise TimedOut once no connection delivers anything."""
        while True:
            await asyncio.sleep(SILENCE_SECONDS / 8)
            if self.schedule.is_busy and time.perf_counter() - self._heard_at >= SILENCE_SECONDS:
                cause = f"the stage at {self._shared.address} has stopped reading"
                raise TimedOut(cause, "it may be frozen", code=Code.DOWNSTREAM)

    async def close(self) -> None:
        for flow in list(self.schedule.flows):
            self.close_flow(flow)
        if self._running is not None:
            await cancel_all([self._running])
        if self._tick is not None:
            self._tick.cancel()

    def _has_turn(self, flow: SessionFlow, *, is_prompt: bool) -> bool:
        if flow not in self.schedule.flows:
            return True
        return flow.first() is None and (is_prompt or self.schedule.has_room_for_drafts(self._other_window()))

    def _send_due(self) -> None:
        for connection, flow, piece in self.schedule.take(time.perf_counter(), self._other_window()):
            self._writes[connection].put_nowait(
                stage_pb2.StreamPiecesRequest(
                    session_id=flow.session_id, index=piece.index, frame_bytes=piece.frame_bytes, data=piece.data
                )
            )
        for flow, (turn, is_prompt) in self._waiting.items():
            if not turn.done() and self._has_turn(flow, is_prompt=is_prompt):
                turn.set_result(None)
        if self._tick is None and self.schedule.flows and self.schedule.is_busy:
            self._tick = asyncio.get_running_loop().call_later(TICK_SECONDS, self._on_tick)

    def _on_tick(self) -> None:
        self._tick = None
        self._send_due()

    async def _run(self) -> None:
        """Keep the connections until they have long been unused. An open stream would delay the other side's shutdown."""
        while self.schedule.flows:
            own = self._dial()
            try:
                while self.schedule.flows:
                    streams = map(self._keep_streaming, self.schedule.connections, [self._shared, *own])
                    await first_of(self._until(has_flows=False), *streams)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LINGER_SECONDS if self._lingers else 0):
                            await self._until(has_flows=True)
                self._lingers = False
            finally:
                await asyncio.gather(*(channel.close() for channel in own))

    async def _until(self, *, has_flows: bool) -> None:
        while bool(self.schedule.flows) != has_flows:
            self._flows_changed.clear()
            await self._flows_changed.wait()

    async def _keep_streaming(self, connection: UplinkConnection, shared: SharedChannel) -> None:
        while True:
            try:
                with errors_of(f"the stage at {shared.address}"), shared as channel:
                    await settled(channel, RACE_SECONDS)
                    if shared.is_connected:
                        await self._stream(connection, channel)
            except DsdError as error:
                self.is_refused |= isinstance(error, Refused | ProtocolError)
                log.debug("a connection for hidden states broke: %s", error)
            await asyncio.sleep(REDIAL_SECONDS)

    async def _stream(self, connection: UplinkConnection, channel: grpc.aio.Channel) -> None:
        call = stage_stub(channel).StreamPieces()
        writes = self._writes[connection] = asyncio.Queue()

        async def write() -> None:
            while True:
                await call.write(await writes.get())

        async def read() -> None:
            async for answer in call:
                if not connection.sent:
                    raise ProtocolError("the next stage acknowledged a piece that was not sent")
                self._heard_at, self.is_refused = time.perf_counter(), False
                self.schedule.on_acknowledged(connection, answer.limit, self._heard_at)
                self._send_due()

        connection.is_up = True
        try:
            self._send_due()
            await first_of(write(), read())
        finally:
            call.cancel()
            self.schedule.on_broken(connection)
            del self._writes[connection]
            self._send_due()
