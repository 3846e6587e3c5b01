"""A node's links to its next stages: all are striped but a fast LAN, where one connection repairs losses fast enough."""

import asyncio
import logging
import time
from dataclasses import dataclass
from functools import partial

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.errors import DsdError, PeerLost, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.network.links.paths import RACE_SECONDS, Paths, parallel_paths
from dsd_core.network.rpc.shared_channels import SharedChannel, SharedChannels
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.v1 import stage_pb2
from dsd_node.uplink.striped_link import CONNECTIONS, StripedLink
from dsd_node.uplink.window import SLOW_BYTES_PER_SECOND, CongestionWindow

log = logging.getLogger(__name__)

MIN_PINGS, MIN_PING_SECONDS = 3, 0.1
"""The evidence that a link is long. A busy processor delays single pings on a LAN too."""
RATE_PIECE_BYTES, RATE_PIECES = 14_000, 2
"""The evidence that a link is slow. A new TCP connection sends a piece of this size at once, so it adds no round trip."""
RECHECK_SECONDS = 60.0
"""How long it is remembered that a link is short and fast."""
MAX_LINKS = 32
"""The most links that are remembered. Clients name the next stages, so their connections need a bound."""
PROBE_FRAME_BYTES, MAX_PROBE_BYTES = 64 << 10, 8 << 20
MIN_WARM_UP_SECONDS, MAX_WARM_UP_SECONDS = 0.6, 2.0
"""The time that a probe allows for handshakes and slow start. It ends between these once the link has been full."""
PROBE_SECONDS = 0.8
"""The time for which a probe measures after its warm-up."""
MAX_PROBE_SECONDS = 10.0


@dataclass(slots=True)
class NextStage:
    """The known state of the link on one pooled channel."""

    paths: Paths
    peer: PeerId
    striped: StripedLink | None = None
    """The striped link; None while frames go on each session's own stream."""
    check: asyncio.Task[None] | None = None
    """The latest measurement of the round trip and the speed."""
    near_at: float | None = None
    """When the link was found to be short and fast, if that was the latest result."""
    sessions: int = 0

    @property
    def is_checking(self) -> bool:
        return self.check is not None and not self.check.done()

    @property
    def is_undecided(self) -> bool:
        """Whether large frames should wait for the running measurement. A LAN's frames never wait for a repeated one."""
        return self.is_checking and self.near_at is None


class Uplink:
    """The links of one stage. Its owner must close it before `channels`."""

    def __init__(self, transport: Transport, channels: SharedChannels) -> None:
        self._transport = transport
        self._channels = channels
        self._stages: dict[SharedChannel, NextStage] = {}
        """The least recently used first."""
        self._checks, self._closing = TaskSet(), TaskSet()
        self._is_closed = False

    def to(self, shared: SharedChannel, paths: Paths, peer: PeerId) -> NextStage:
        """Return the link on a channel, and measure it in the background if that is due. Count its use in `sessions`."""
        stage = self._stages.pop(shared, None) or NextStage(paths, peer)
        self._evict()
        if self._is_closed or len(self._stages) >= MAX_LINKS:
            return stage
        self._stages[shared] = stage
        link = stage.striped
        if link and not stage.sessions and (link.is_refused or _is_fast_lan(link.schedule.window)):
            self._closing.start(link.close())
            stage.striped = None
        # A refusal is not remembered, since the stage may only be loading.
        is_due = stage.near_at is None or time.perf_counter() - stage.near_at > RECHECK_SECONDS
        if stage.striped is None and is_due and not stage.is_checking:
            stage.check = self._checks.start(self._check(shared, stage))
        return stage

    def bandwidth(self, peer: PeerId) -> float | None:
        """Return the bytes per second at which the link to a peer was last full, or None if that is unknown."""
        links = (stage.striped for stage in reversed(self._stages.values()) if stage.peer == peer)
        return link.schedule.window.rate if (link := next(links, None)) else None

    async def probe(self, paths: Paths, peer: PeerId) -> float | None:
        """Return the bytes per second that padding reaches on a striped link, or None for any other. Raises a DsdError.

        Padding counts as a prompt, so it delays no drafts.
        """
        shared = await self._channels.shortest(paths, peer, is_patient=True)
        stage = self.to(shared, paths, peer)
        stage.sessions += 1
        try:
            with shared:
                async with asyncio.timeout(MAX_PROBE_SECONDS):
                    if stage.check is not None:
                        await asyncio.wait([stage.check])
                    return await _send_padding(stage.striped) if stage.striped else None
        except TimeoutError:
            raise TimedOut(f"the stage at {shared.address} did not answer in time", "it may be overloaded") from None
        finally:
            stage.sessions -= 1

    async def close(self) -> None:
        self._is_closed = True
        await cancel_all(list(self._checks))
        stages, self._stages = self._stages, {}
        await asyncio.gather(*self._closing, *(stage.striped.close() for stage in stages.values() if stage.striped))

    def _evict(self) -> None:
        for shared, stage in list(self._stages.items()):
            if not stage.sessions and not stage.is_checking and (shared.is_closed or len(self._stages) >= MAX_LINKS):
                del self._stages[shared]
                if stage.striped is not None:
                    self._closing.start(stage.striped.close())

    def _largest_prompt_window(self) -> int:
        schedules = (stage.striped.schedule for stage in self._stages.values() if stage.striped)
        return max((schedule.window.nbytes for schedule in schedules if schedule.prompt_bytes), default=0)

    async def _check(self, shared: SharedChannel, stage: NextStage) -> None:
        try:
            round_trip, is_slow = await _time_link(shared)
        except DsdError as error:
            log.debug("frames to %s go on one connection: %s", shared.address, error)
            return
        stage.near_at = time.perf_counter() if round_trip < LAN_ROUND_TRIP and not is_slow else None
        if stage.near_at is None:
            dial = partial(self._dial, shared, stage)
            stage.striped = StripedLink(shared, dial, round_trip, self._largest_prompt_window, is_slow=is_slow)

    def _dial(self, shared: SharedChannel, stage: NextStage) -> list[SharedChannel]:
        addresses = parallel_paths(shared.address, stage.paths, CONNECTIONS)[1:]
        return [SharedChannel(address, self._transport.channel(address, stage.peer)) for address in addresses]


def _is_fast_lan(window: CongestionWindow) -> bool:
    return window.base_seconds < LAN_ROUND_TRIP and not window.is_slow


async def _time_link(shared: SharedChannel) -> tuple[float, bool]:
    """Return a link's least round trip in seconds, and whether it is slow. Any quick piece proves a link short, or fast."""
    with errors_of(f"the stage at {shared.address}"), shared as channel:
        call = stage_stub(channel).StreamPieces(timeout=2 * RACE_SECONDS)
        answers = aiter(call)

        async def time_piece(nbytes: int) -> float:
            began = time.perf_counter()
            await call.write(stage_pb2.StreamPiecesRequest(data=bytes(nbytes)))
            if await anext(answers, None) is None:
                raise PeerLost(f"the stage at {shared.address} ended the call")
            return time.perf_counter() - began

        try:
            pings = [await time_piece(0)]
            while pings[-1] >= LAN_ROUND_TRIP and (len(pings) < MIN_PINGS or sum(pings) < MIN_PING_SECONDS):
                pings.append(await time_piece(0))
            await time_piece(RATE_PIECE_BYTES)  # A traffic shaper lets a first burst through at full speed.
            for _ in range(RATE_PIECES):
                if await time_piece(RATE_PIECE_BYTES) - min(pings) < RATE_PIECE_BYTES / SLOW_BYTES_PER_SECOND:
                    return min(pings), False
            return min(pings), True
        finally:
            call.cancel()


async def _send_padding(link: StripedLink) -> float:
    """Fill a link for a moment, and return the bytes per second that it delivered after the warm-up."""
    flow, padding = link.open_flow(b""), bytes(PROBE_FRAME_BYTES)
    try:
        began = since = time.perf_counter()
        before = 0
        while flow.delivered_bytes < MAX_PROBE_BYTES:
            await link.until_turn(flow, is_prompt=True)
            now = time.perf_counter()
            warm_up = MIN_WARM_UP_SECONDS if link.schedule.window.rate else MAX_WARM_UP_SECONDS
            if now - began < warm_up and flow.delivered_bytes < MAX_PROBE_BYTES / 2:
                since, before = now, flow.delivered_bytes
            elif now - since >= PROBE_SECONDS and flow.delivered_bytes > before:
                break
            link.send(flow, padding, is_prompt=True)
        return (flow.delivered_bytes - before) / (time.perf_counter() - since)
    finally:
        link.close_flow(flow)
