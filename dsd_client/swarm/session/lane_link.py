"""The gRPC connection to one pipeline: frames go to the first stage, and verdicts return from the last."""

import asyncio
import hashlib
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import NoReturn, Self

import grpc.aio

from dsd_client.swarm.peers.stage import CALL_SECONDS, Stage, is_pipeline
from dsd_client.swarm.peers.transfer import activations_of, follows_links, hop_formats, image_format, needs_exact_prefixes
from dsd_client.swarm.session.image_frames import NO_IMAGES, ImageFramer, SessionImages
from dsd_client.swarm.session.prune_stream import PruneStream
from dsd_client.swarm.session.speed_check import SpeedCheck
from dsd_core.address import Address
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, ProtocolError, TimedOut
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network.channels import wait_for_disconnect
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.rpc.write_watchdog import WriteWatchdog
from dsd_core.network.status import error_of, errors_of
from dsd_core.speculation.events import HeadDrafted, LaneDraining, LaneEvent, LanePrefilled, LaneWaiting, VerdictsArrived
from dsd_core.speculation.frames import NO_TIME, Frame, HeadInfo, Verdict
from dsd_core.speculation.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.schedules.head_depth import FIRST_DEPTH
from dsd_core.system.tasks import cancel_all, first_of
from dsd_core.wire.activations import Activations, activations_to_wire, compress
from dsd_core.wire.ahead import progress_from_wire
from dsd_core.wire.codec import (
    SESSION_ID_BYTES,
    frame_to_wire,
    prefix_to_wire,
    refuted_from_wire,
    rule_to_wire,
    time_from_wire,
    verdicts_from_wire,
)
from dsd_core.wire.heads import head_drafts_from_wire
from dsd_core.wire.hidden import HiddenStates
from dsd_core.wire.images import images_to_wire
from dsd_core.wire.v1 import stage_pb2

DETAIL_SECONDS = 0.5
"""Seconds to wait for the frame stream's status after a lane fails. That status names the hop that failed."""
CLOSE_SECONDS = 1.0
"""Seconds to wait for CloseSession, and before that for a pending OpenSession, which the close must not overtake."""
OUTBOX_FRAMES = 4096
"""The maximum number of queued frames in addition to a prompt's. Beyond it, the first stage is considered frozen."""


Frames = grpc.aio.StreamUnaryCall[stage_pb2.StreamFramesRequest, stage_pb2.StreamFramesResponse]
Verdicts = grpc.aio.UnaryStreamCall[stage_pb2.StreamVerdictsRequest, stage_pb2.StreamVerdictsResponse]


@dataclass(frozen=True, slots=True)
class PrefixCaching:
    """A session's prefix cache settings: the tag to cache under, and the prefix to look up."""

    tag: Callable[[PeerId], bytes]
    """A function that returns the caller's cache tag for a stage."""
    text: Sequence[TokenId] = ()
    """The prompt prefix to look up in the stages' caches."""
    is_expected: bool = False
    """True if every stage is expected to have the whole prefix, so frames are sent without waiting for the lookup."""
    is_tool_step: bool = False
    boundaries: Sequence[int] = ()
    disk_key: Callable[[PeerId], bytes] = lambda _: b""
    """A function that returns the key under which a stage encrypts the prefix on its disk. Without one, it stays in memory."""
    chat_label: Callable[[PeerId], bytes] = lambda _: b""
    """A function that returns the label by which a stage removes the prefix when its saved chat is deleted."""


class LaneLink:
    """One session on a pipeline. Queued frames are written in order while `serve` runs."""

    def __init__(
        self,
        lane: LaneId,
        stages: Sequence[Stage],
        rule: ChoiceRule,
        capacity: int,
        *,
        keeping: PrefixCaching | None = None,
        head: HeadInfo | None = None,
        images: SessionImages = NO_IMAGES,
        reserved_tokens: int | None = None,
        session_id: bytes = b"",
        prompt_tokens: int = 0,
    ) -> None:
        """Start opening a session of `capacity` tokens on every stage.

        Stages with a queue reserve only `reserved_tokens` of them, if that is given. `session_id` is that of a queued request.

        Frames may be sent immediately, because stages buffer them until the session opens. Without `keeping`, prefix caching is
        off. Raise PeerLost if a stage's channel has been closed since it was chosen.
        """
        if not is_pipeline(stages):  # No stage can notice that layers are left out or computed twice.
            spans = ", ".join(f"{stage.span.start}:{stage.span.stop}" for stage in stages)
            raise PeerLost(f"the stages now hold layers {spans}, which are not one pipeline", "try again")
        self.lane = lane
        self.stages = stages
        self.capacity = capacity
        self.head = head
        """The last stage's draft head, if the session uses it."""
        self.addresses = tuple(stage.address for stage in stages)
        self.route = tuple(map(str, self.addresses))
        self.activations = hop_formats(stages)
        """The format of the hidden states on each hop."""
        self._frame_bytes = 0
        self.bytes_received = 0
        self.refuted = ""
        """A description of the impossible verdict that the last stage sent, or "" if there was none."""
        self.begun = asyncio.Event()
        """The event is set when the first frame has been written or the lane is closed."""
        self.answered = asyncio.Event()
        """The event is set when the first verdict has arrived or the lane is closed."""
        self.is_closed = False
        self._session_id = session_id or new_session_id()
        self._vocab_size = stages[0].description.vocab_size
        self._keeping = keeping
        self._is_scoring = bool(rule.scored_tokens)
        requests = [_request(stages, index, self._session_id, rule, capacity, keeping) for index in range(len(stages))]
        self._framer = ImageFramer(images) if images else None
        if follows_links(stages):
            for (sender, receiver), activations in zip(pairwise(requests), self.activations, strict=True):
                sender.sent_activations = receiver.received_activations = activations_to_wire(activations)
        if self._may_send_ahead(images):
            _close_ring(requests, stages)
        beginning = None
        if keeping and keeping.text:
            beginning = prefix_to_wire(keeping.text, is_expected=keeping.is_expected, boundaries=keeping.boundaries)
        for request in requests:
            request.prompt_tokens = prompt_tokens
            if beginning is not None:
                request.beginning.CopyFrom(beginning)
            request.reserved_tokens = min(reserved_tokens or capacity, capacity)
            request.images.extend(images_to_wire(images.places))
            if head is not None:
                request.head_depth, request.taps[:] = FIRST_DEPTH, head.taps
        with ExitStack() as using:
            self._channels = [using.enter_context(stage.channel) for stage in stages]
            self._using = using.pop_all()
        self._opening = [_opening(*each) for each in zip(self._channels, self.addresses, requests, strict=True)]
        self._frames: Frames | None = None
        """The frame stream. It is opened by the first frame or by `expect_frames`, to spare stages that refuse the session."""
        self._verdicts: Verdicts | None = None
        self._announcing: stage_pb2.StreamVerdictsResponse | None = None
        """The verdicts whose drafts come next."""
        self._outbox: asyncio.Queue[Frame] = asyncio.Queue(capacity + OUTBOX_FRAMES)
        self._queued_rows = 0
        self._follow_ups = 0
        self._watchdog = WriteWatchdog(self._channels[0], self._session_id, CALL_SECONDS)
        self._sent_to = self._previous_sent_to = self._answered_to = ROOT
        """The last row of the latest frame, of the frame before it, and of those with a verdict. Row ids increase."""
        self._speed_check = SpeedCheck(stages)
        self._prunes = [PruneStream(channel, self._session_id) for channel in self._channels]

    def _may_send_ahead(self, images: SessionImages) -> bool:
        """Return whether the inputs of all passes are tokens, or the plain output of the stage before."""
        is_compressed = any(activations is not Activations.FP32 for activations in self.activations)
        taps_layers = self.head is not None and bool(self.head.taps)
        return len(self.stages) > 1 and not (images or is_compressed or taps_layers or self._is_scoring)

    @property
    def bytes_sent(self) -> int:
        return self._frame_bytes + sum(stream.bytes_sent for stream in self._prunes)

    @property
    def session_id(self) -> bytes:
        return self._session_id

    def on_close(self, callback: Callable[[], None]) -> None:
        self._using.callback(callback)

    def expect_frames(self) -> Self:
        """Open the frame stream ahead of the first frame, and return this link."""
        self._begin_frames()
        return self

    async def opened(self) -> Self:
        """Return this link once every stage has reserved KV cache. On a refusal, close it and raise the first error."""
        try:
            await self._reserved()
        except BaseException:
            await self.close()
            raise
        return self

    async def _reserved(self) -> None:
        await asyncio.wait(self._opening)
        for opening in self._opening:
            opening.result()

    @property
    def is_open(self) -> bool:
        """True once every stage has reserved KV cache for the session."""
        return all(task.done() and not task.cancelled() and task.exception() is None for task in self._opening)

    @property
    def refusals(self) -> dict[int, DsdError]:
        """The error of each stage that has failed to open the session, by its index."""
        errors = (task.exception() if task.done() and not task.cancelled() else None for task in self._opening)
        return {index: error for index, error in enumerate(errors) if isinstance(error, DsdError)}

    async def stuck_stage(self, seconds: float) -> Stage | None:
        """Return the first stage that says within `seconds` that it computes nothing."""
        asking = (WriteWatchdog(channel, self._session_id, seconds).check_progress() for channel in self._channels)
        with suppress(PeerLost), errors_of("a stage"):
            said = zip(self.stages, await asyncio.gather(*asking), strict=True)
            return next((stage for stage, each in said if each.HasField("idle_seconds") and not each.advancing), None)
        return None

    @property
    def held(self) -> tuple[Sequence[TokenId], TreeTokenId]:
        """The prefix cached on all stages, and the highest tree token id on any of them; `((), ROOT)` while unknown."""
        if self._keeping is None:
            return (), ROOT
        text = self._keeping.text
        if self._keeping.is_expected:
            return text, TreeTokenId(len(text))
        kept = [min(opening.result(), len(text)) for opening in self._opening] if self.is_open else [0]
        return text[: min(kept)], TreeTokenId(max(kept))

    def note_request(self) -> None:
        """Let the stages count a request that begins now. Opening the session has counted the first."""
        if self._sent_to != ROOT:
            self._follow_ups += 1

    def send(self, frame: Frame) -> None:
        """Queue a frame for the first stage. Raise TimedOut if the queue is full because the stage has stopped reading."""
        try:
            self._outbox.put_nowait(frame)
        except asyncio.QueueFull:
            raise self._frozen() from None
        self._queued_rows += len(frame.nodes)
        if frame.nodes:
            self._previous_sent_to, self._sent_to = self._sent_to, frame.nodes[-1].id
        self._speed_check.on_sent(frame, time.monotonic())

    def prune(self, rows: Sequence[TreeTokenId]) -> None:
        """Tell each stage directly to skip these refuted drafts.

        The first stage is told only if that can help. No message overtakes a frame on the way there, so the rows must be queued
        behind an earlier frame. And if a frame is about to leave, its `keep` tells that stage as soon.
        """
        helps_first_stage = self._answered_to < self._previous_sent_to and self._outbox.empty()
        for index, stream in enumerate(self._prunes):
            if index > 0 or helps_first_stage:
                stream.send(rows)

    async def serve(self, deliver: Callable[[LaneEvent], None]) -> NoReturn:
        """Write queued frames and pass incoming events to `deliver` until the lane fails, then raise the cause."""
        with errors_of(f"the stages of the lane by {self.route[0]}"):
            await first_of(self._write_frames(), self._read_verdicts(deliver), self._watch_frame_stream(), self._watch_writes())

    async def _watch_writes(self) -> NoReturn:
        await self._watchdog.until_expired()
        raise self._frozen()

    async def _write_frames(self) -> NoReturn:
        while True:
            frame = await self._outbox.get()
            for part, image_rows in self._framer.frames(frame) if self._framer else ((frame, None),):
                await self._write(part, image_rows)

    def _begin_frames(self) -> Frames:
        self._frames = stage_stub(self._channels[0]).StreamFrames()
        return self._frames

    async def _write(self, frame: Frame, image_rows: HiddenStates | None) -> None:
        first = not self.begun.is_set()
        request = stage_pb2.StreamFramesRequest(
            session_id=self._session_id if first else b"", frame=frame_to_wire(frame, NO_TIME)
        )
        request.frame.follow_ups = self._follow_ups
        self._queued_rows -= len(frame.nodes)
        if frame.nodes and (self._is_scoring or not frame.nodes[-1].wants_verdict):
            request.frame.later_rows = request.frame.ready_rows = self._queued_rows
        if image_rows is not None:
            request.frame.image_rows.CopyFrom(await asyncio.to_thread(compress, image_rows, image_format(self.stages)))
        frames = self._frames or self._begin_frames()
        self._frame_bytes += request.ByteSize()
        try:
            with self._watchdog:
                await frames.write(request)
            self.begun.set()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            raise await self._reason() from None

    async def _read_verdicts(self, deliver: Callable[[LaneEvent], None]) -> NoReturn:
        if not self.is_open:
            await self.begun.wait()  # The prompt leaves first: making this call would delay it.
        self._verdicts = stage_stub(self._channels[-1]).StreamVerdicts(
            stage_pb2.StreamVerdictsRequest(session_id=self._session_id)
        )
        await self._reserved()
        deliver(LanePrefilled(self.lane))
        draining = False
        try:
            async for message in self._verdicts:
                if message.draining and not draining:
                    draining = True
                    deliver(LaneDraining(self.lane))
                self.bytes_received += message.ByteSize()
                if message.waiting:
                    deliver(LaneWaiting(self.lane))
                    continue
                if message.prefilled:
                    deliver(LanePrefilled(self.lane, TreeTokenId(message.prefilled)))
                    continue
                deliver(self._result(message))
                await asyncio.sleep(0)  # The next frame leaves before gRPC is asked for another message.
        except grpc.aio.AioRpcError as failure:
            raise await self._reason(error_of(failure, f"the stage at {self.route[-1]}")) from None
        raise await self._reason()

    async def _watch_frame_stream(self) -> NoReturn:
        """Raise when the frame stream ends. The first stage may see a failure before the last stage does."""
        await self.begun.wait()
        if self._frames is not None:
            await self._frames.code()
        raise await self._reason()

    def _result(self, message: stage_pb2.StreamVerdictsResponse) -> VerdictsArrived | HeadDrafted:
        """Decode a frame's verdicts, or the drafts that they announced. Raises ProtocolError."""
        announced_by, self._announcing = self._announcing, message if message.drafts_follow else None
        verdicts = self._parse_verdicts(message)
        drafts = head_drafts_from_wire(message, self._vocab_size, announced_by) if self.head is not None else None
        if announced_by is not None and drafts is not None:
            return HeadDrafted(self.lane, drafts)
        refuted = refuted_from_wire(message)
        self.answered.set()
        self._answered_to = TreeTokenId(max([self._answered_to, *message.nodes, *refuted]))
        self._speed_check.on_answered(self._answered_to, time.monotonic())
        replayed_from = message.replayed_from if message.HasField("replayed_from") else None
        spent = time_from_wire(message)
        run = progress_from_wire(message)
        if run is not None and not run.is_last:
            self._speed_check.on_streamed(self._answered_to, time.monotonic())
        return VerdictsArrived(self.lane, verdicts, spent, drafts, replayed_from, refuted, message.drafts_follow, run)

    def _parse_verdicts(self, message: stage_pb2.StreamVerdictsResponse) -> tuple[Verdict, ...]:
        try:
            return verdicts_from_wire(message, vocab_size=self._vocab_size)
        except ProtocolError as error:
            self.refuted = str(error)
            raise

    async def close(self, keep: TreeTokenId = ROOT) -> int:
        """Close the session on every stage, and return the number of prefix tokens that all of them cached.

        The cached prefix ends at tree token `keep`. An unreachable stage frees its KV cache when its stream ends.
        """
        self.is_closed = True
        self.begun.set()
        self.answered.set()
        with self._using:
            for stream in self._prunes:
                await stream.close()
            # A close that overtook the open would leak the session.
            await asyncio.wait(self._opening, timeout=CLOSE_SECONDS)
            await cancel_all(self._opening)
            asked = zip(self._channels, self._opening, strict=True)
            kept = await close_session([channel for channel, opening in asked if not _is_full(opening)], self._session_id, keep)
            if self._frames is not None:
                self._frames.cancel()
            if self._verdicts is not None:
                self._verdicts.cancel()
        return min(kept) if len(kept) == len(self.stages) else 0

    def _frozen(self) -> TimedOut:
        return TimedOut(f"the stage at {self.route[0]} has stopped reading", "it may be frozen")

    async def _reason(self, otherwise: DsdError | None = None) -> DsdError:
        """Return the error that ended the lane, preferring the frame stream's status, which names the failed hop."""
        if self._frames is None or self._frames.cancelled():
            return otherwise or PeerLost(f"the lane by {self.route[0]} was given up")
        try:
            async with asyncio.timeout(DETAIL_SECONDS):
                await self._frames
        except grpc.aio.AioRpcError as failure:
            if failure.code() is not grpc.StatusCode.CANCELLED:
                return error_of(failure, f"the stage at {self.route[0]}")
        except TimeoutError:
            pass
        return otherwise or PeerLost(f"the stage at {self.route[0]} ended the session")


def new_session_id() -> bytes:
    return secrets.token_bytes(SESSION_ID_BYTES)


def _request(
    stages: Sequence[Stage], index: int, session_id: bytes, rule: ChoiceRule, capacity: int, keeping: PrefixCaching | None
) -> stage_pb2.OpenSessionRequest:
    """Build the OpenSession request for stage `index`, with its neighbours and, for the last stage, the sampling rule."""
    upstream, downstream = stages[index - 1] if index else None, stages[index + 1] if index + 1 < len(stages) else None
    return stage_pb2.OpenSessionRequest(
        session_id=session_id,
        first_layer=stages[index].span.start,
        end_layer=stages[index].span.stop,
        max_tokens=capacity,
        upstream_peer=public_bytes_of(upstream.peer) if upstream else b"",
        downstream=str(downstream.address) if downstream else "",
        downstream_addresses=map(str, downstream.other_addresses if downstream else ()),
        downstream_relays=map(str, downstream.relays if downstream else ()),
        downstream_peer=public_bytes_of(downstream.peer) if downstream else b"",
        sampling=None if downstream else rule_to_wire(rule),
        activations=activations_to_wire(activations_of(stages)),
        caller_tag=caller_tag(keeping, stages, index) if keeping else b"",
        weights_id=stages[index].description.weights_id if keeping else b"",
        keep=keeping is not None,
        disk_key=keeping.disk_key(stages[index].peer) if keeping else b"",
        chat=keeping.chat_label(stages[index].peer) if keeping else b"",
        is_tool_step=keeping is not None and keeping.is_tool_step,
        boundaries=keeping.boundaries if keeping else (),
    )


def _close_ring(requests: Sequence[stage_pb2.OpenSessionRequest], stages: Sequence[Stage]) -> None:
    """Ask the stages to link their workers for late inputs, and introduce the first and the last to each other."""
    for request in requests:
        request.ring.SetInParent()
    first, last = stages[0], stages[-1]
    requests[0].ring.peer = public_bytes_of(last.peer)
    requests[-1].ring.peer = public_bytes_of(first.peer)
    requests[-1].ring.addresses.extend(map(str, (first.address, *first.other_addresses)))


def caller_tag(keeping: PrefixCaching, stages: Sequence[Stage], index: int) -> bytes:
    """Return the tag under which stage `index` caches the session. Its KV cache depends on the weights of all up to it.

    A stage keys its cache by its own weights, so only other weights change the tag, or a stage that computes less precisely
    than it sends. Formats that follow the link share one tag, which a session that counts as uncompressed does not use.
    """
    tag, own = keeping.tag(stages[index].peer), stages[index].description.weights_id
    if needs_exact_prefixes(stages[index], stages):
        tag = hashlib.sha256(b"dsd-exact:" + tag).digest()
    for stage in stages[: index + 1]:
        if stage.description.weights_id not in (own, b"") or stage.description.compute_dtype:
            tag = hashlib.sha256(tag + f"{stage.span.start}:{stage.span.stop}".encode() + stage.description.weights_id).digest()
    return tag


def _opening(channel: grpc.aio.Channel, address: Address, request: stage_pb2.OpenSessionRequest) -> asyncio.Task[int]:
    """Start an OpenSession call, and return a task that yields the number of cached tokens or raises the refusal."""
    call = stage_stub(channel).OpenSession(request, timeout=CALL_SECONDS)

    async def opened() -> int:
        with errors_of(f"the stage at {address}"):
            return (await call).kept

    return asyncio.create_task(opened())


def _is_full(opening: asyncio.Task[int]) -> bool:
    """Return whether the stage refused for lack of capacity, in which case a CloseSession would only add to its load."""
    return not opening.cancelled() and isinstance(opening.exception(), OutOfCapacity)


async def close_session(channels: Sequence[grpc.aio.Channel], session_id: bytes, keep: TreeTokenId = ROOT) -> list[int]:
    """Close the session on each channel, and return each stage's number of cached tokens.

    A call is retried once on a broken connection, because it may never have been delivered.
    """
    request = stage_pb2.CloseSessionRequest(session_id=session_id, keep=keep)

    async def close(channel: grpc.aio.Channel) -> int:
        with suppress(PeerLost), errors_of("a stage"):  # If our channel is closed, the stage sees that the stream ended.
            for _ in range(2):
                try:
                    return (await stage_stub(channel).CloseSession(request, timeout=CLOSE_SECONDS)).kept
                except grpc.aio.AioRpcError as failure:
                    if failure.code() is not grpc.StatusCode.UNAVAILABLE:
                        break
                    await wait_for_disconnect(channel)  # If the stage is down, its session is gone too.
        return 0

    return await asyncio.gather(*map(close, channels))
