"""One session on this stage: frames come in, take their turn, and go on.

    upstream --read--> tree, inbox --take turns--> engine --> downstream, or verdicts to the client

The session lives as long as its stream of frames: whoever breaks that gives the memory back all the way down the lane.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.beginning import KeptText
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.frames import NO_TIME, Frame
from dsd_core.decoding.ids import ROOT, NodeId
from dsd_core.decoding.stage_tree import StageTree
from dsd_core.errors import DsdError, PeerLost, ProtocolError, Refused, TimedOut
from dsd_core.grammar.matcher import Matcher
from dsd_core.membership.ids import PeerId
from dsd_core.model.interface import SessionMemory
from dsd_core.tasks import cancel_all, first_of
from dsd_core.wire.codec import MAX_FRAME_NODES, frame_from_wire, frame_to_wire, time_from_wire, verdicts_to_wire
from dsd_core.wire.hidden import HiddenStates, hidden_from_wire, hidden_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.downstream import Downstream
from dsd_node.engine import SLOW_PART, SOLO_PART, Computed, Engine, memory_lost
from dsd_node.inbox import Arrived, Inbox
from dsd_node.kept_contexts import Caller, KeptContext
from dsd_node.metrics import Metrics
from dsd_node.run_ahead import RunAhead

VERDICT_BATCHES = 256
"""The most batches of verdicts that wait for the client to read them. Beyond them the session's frames wait too."""
FIRST_FRAME_SECONDS = 60.0
"""Seconds that memory waits for a session's first frame: who asked for it may have vanished before anything tied it to a
stream."""


WAITING_SECONDS = 1.0
"""Seconds between two signs of life of a session that waits for room."""
Grow = Callable[[int], Coroutine[Any, Any, None]]
"""Returns when the session's memory has room for so many nodes."""
END_SECONDS = 1.0
"""Seconds that it may take from the end of a session's frames to its owner's word on how far they counted."""


class ServedSession:
    """A session's tree, its memory, and the tasks that move its frames. Exactly one of `downstream` and `rule` is set."""

    def __init__(
        self,
        engine: Engine,
        memory: SessionMemory,
        *,
        owner: PeerId,
        upstream: PeerId,
        downstream: Downstream | None,
        rule: ChoiceRule | None,
        matcher: Matcher | None,
        metrics: Metrics,
        idle_seconds: float,
        now: float,
        caller: Caller | None = None,
        read: Sequence[int] = (),
        most: int | None = None,
        grow: Grow | None = None,
        reports_prefill: bool = False,
    ) -> None:
        """What it reads is kept for `caller`; for None it is not. It begins with tokens that were `read` before. Its memory may
        grow to `most` positions, by `grow`; without them it does not."""
        self.owner = owner
        """Who opened it: nobody else reads its verdicts or closes it."""
        self.upstream = upstream
        """Who sends its frames: nobody else may."""
        self.caller = caller
        self.draining = False
        """This stage will soon be gone: said with all that is passed on."""
        self.idle_seconds = idle_seconds
        self.last_frame_at = now
        """When one came, or was done with."""
        self.progress_at = now
        """When more of the text was committed last, or a stage before this one waited for room."""
        self.frames_here = 0
        """That wait for their turn, or have it."""
        self.has_computed = False
        """Whether any frame came out at the other end."""
        self.goes_on = len(read) > 0
        """It began with what an earlier session had read, which is worth keeping even if nothing came after it."""
        self._engine = engine
        self.memory = memory
        self._downstream = downstream
        self._rule = rule
        self._matcher = matcher
        """Of the rule's grammar. The engine's thread has it."""
        self._metrics = metrics
        self._tree = StageTree(most or memory.capacity, read)
        self._grow = grow
        self._kept_to = NodeId(len(read))
        self._end: asyncio.Future[NodeId | None] = asyncio.get_running_loop().create_future()
        """The last node that the owner has committed, once it has said so."""
        self._read_to: NodeId | None = None
        """The last node that came out at the other end."""
        self._reports_prefill = reports_prefill
        self._prefilled_to = NodeId(len(read))
        """The last node that was cached, or computed without a verdict."""
        self._prompt: KeptContext | None = None
        """The path to that node, built when another session first looks for it."""
        self._served = asyncio.Event()
        """Nobody serves it, or will."""
        self._served.set()
        self._ahead = RunAhead(engine, memory, rule, matcher)
        self._inbox = Inbox()
        self._verdicts: asyncio.Queue[stage_pb2.StreamVerdictsResponse | DsdError] = asyncio.Queue(VERDICT_BATCHES)
        self._attached = False
        self._heard = False
        self._closed: asyncio.Future[DsdError] = asyncio.get_running_loop().create_future()

    def attach(self) -> None:
        """Claim the session for a stream of frames. Raises Refused if another has it."""
        if self._attached:
            raise Refused("the session already has a stream of frames; open a session of your own")
        self._attached = True
        self._served.clear()

    async def serve(self, requests: AsyncIterator[stage_pb2.StreamFramesRequest], first: stage_pb2.StreamFramesRequest) -> None:
        """Serve the attached session until its stream ends. Raises what else ended it."""
        jobs = [self._read(requests, first), self._compute(), self.until_closed()]
        if self._downstream is not None:
            jobs += [self._downstream.watch(), self._downstream.watch_writes()]
        try:
            try:
                await first_of(*jobs)
            finally:
                await self._ahead.close()
        finally:
            self._served.set()

    async def verdicts(self) -> AsyncIterator[stage_pb2.StreamVerdictsResponse]:
        """For the client. Ends by raising what ended the session."""
        if self._rule is None:
            raise Refused("this stage is not the last of the session's lane, so it gives no verdicts")
        if self._heard:
            raise Refused("the session's verdicts are being read already; open a session of your own")
        self._heard = True
        while True:
            batch = await self._verdicts.get()
            if isinstance(batch, DsdError):
                raise batch
            yield batch

    def prune(self, nodes: Sequence[int]) -> None:
        """Skip these refuted drafts unless their pass has begun. Raises ProtocolError if there are too many."""
        if len(nodes) > MAX_FRAME_NODES:
            raise ProtocolError(f"a message prunes at most {MAX_FRAME_NODES} nodes, not {len(nodes)}")
        self._tree.prune(map(NodeId, nodes))

    @property
    def is_advancing(self) -> bool:
        """Whether queued frames will be computed. Waits for memory and for the next stage have deadlines of their own."""
        return not self._engine.has_stalled and not self._verdicts.full()

    def prompt(self) -> KeptContext | None:
        """Return what has been prefilled so far, for other sessions of the same caller to copy."""
        if self.caller is None or self._prefilled_to not in self._tree:
            return None
        if self._prompt is None:
            nodes, tokens = self._tree.line(self._prefilled_to)
            self._prompt = KeptContext(self.caller, KeptText(tokens), self.memory, self.last_frame_at, nodes)
        return self._prompt

    def ends_at(self, node: NodeId) -> None:
        """The owner has committed what leads to this node, and closes the session."""
        if not self._end.done():
            self._end.set_result(node or None)

    async def read(self) -> tuple[list[NodeId], NDArray[np.int64]]:
        """The committed line of a closed session, nodes and tokens, as far as there are keys and values for it. Whoever sends
        the frames may have gone before the owner says where it ends, so he is waited for a moment. If nothing is committed yet,
        it is what was read of the prompt: who gave up on a long one will ask again."""
        await self._served.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(END_SECONDS):
                if end := await self._end:
                    return self._tree.line(end)
        return self._tree.line(self._read_to)

    def forget(self) -> None:
        """gRPC keeps the traceback of how a stream ended, and with it this session, until another ends."""
        self._tree, self._prompt = StageTree(0), None

    async def close(self, reason: DsdError) -> None:
        """Stop all work. Twice does no harm. The memory is still there."""
        if self._closed.done():
            return
        self._closed.set_result(reason)
        if self._downstream is not None:
            self._downstream.close()
        if self._verdicts.full():
            self._verdicts.get_nowait()
        self._verdicts.put_nowait(reason)

    def overdue(self, now: float) -> DsdError | None:
        """What to close the session with, if it gets no frames or has lost what it computed."""
        if self.memory.closed:
            return memory_lost()
        limit = self.idle_seconds if self._attached else min(self.idle_seconds, FIRST_FRAME_SECONDS)
        if now - self.last_frame_at > limit:
            return TimedOut(f"the session was closed after {limit:.0f} idle seconds; open a new one")
        return None

    async def until_closed(self) -> None:
        """Raise the reason for closing the session, once there is one."""
        raise await asyncio.shield(self._closed)  # else to cancel this job would be to cancel the future

    # -- in ------------------------------------------------------------------------------------------------------------

    async def _read(
        self, requests: AsyncIterator[stage_pb2.StreamFramesRequest], first: stage_pb2.StreamFramesRequest
    ) -> None:
        await self._accept(first.frame)
        async for request in requests:
            await self._accept(request.frame)

    async def _accept(self, message: stage_pb2.Frame) -> None:
        """Check and register a frame at arrival. A full inbox makes the sender wait."""
        span = self._engine.span
        self.last_frame_at = asyncio.get_running_loop().time()
        self.frames_here += 1
        if message.waiting:
            self.progress_at = self.last_frame_at
            return await self._inbox.put(Arrived(Frame((), ROOT), None, NO_TIME, message.draining, 0.0, is_waiting=True))
        frame = frame_from_wire(message, vocab_size=span.vocab_size)
        hidden = self._hidden(message, len(frame.nodes))
        if frame.keep > self._kept_to:
            self._kept_to, self.progress_at = frame.keep, self.last_frame_at
        self._ahead.arrived(frame)
        self._tree.register(frame)
        now = time.perf_counter()  # a loop's own clock may tick in whole milliseconds
        await self._inbox.put(Arrived(frame, hidden, time_from_wire(message), message.draining, now))

    def _hidden(self, message: stage_pb2.Frame, rows: int) -> HiddenStates | None:
        span = self._engine.span
        if message.HasField("hidden") == span.starts:
            raise ProtocolError("the first stage takes no hidden states, and every other stage takes nothing else")
        if span.starts:
            return None
        return hidden_from_wire(message.hidden, rows=rows, width=span.hidden_size, dtype=span.states)

    # -- out -----------------------------------------------------------------------------------------------------------

    async def _compute(self) -> None:
        while True:
            arrived = await self._inbox.get()
            if arrived.is_waiting:
                await self._say_that_it_waits(arrived)
            elif ahead := await self._ahead.take(arrived.frame):
                await self._go_on(await ahead, arrived)
            else:
                await self._announce_slow_start(arrived)
                for part in self._parts(arrived):
                    await self._have_room(part)
                    given = part.frame, part.hidden, self._rule, self._matcher
                    await self._go_on(await self._engine.compute(self._tree, self.memory, *given), part)
            self.frames_here -= 1
            self.last_frame_at = asyncio.get_running_loop().time()

    def _parts(self, arrived: Arrived) -> Iterator[Arrived]:
        """Split a long frame, so that the next stage begins soon. Parts are resized as other sessions come and go."""
        if len(arrived.frame.nodes) <= SLOW_PART:
            yield arrived
            return
        for part in arrived.parts(max(SOLO_PART, self._engine.part_for(self._tree))):
            yield from part.parts(self._engine.part_for(self._tree))

    async def _announce_slow_start(self, arrived: Arrived) -> None:
        """Keep later stages from closing the session while its first frame is still on the way."""
        is_understood = self._grow is not None  # Sessions grow only where every peer knows the `waiting` field.
        if is_understood and not self.has_computed and len(arrived.frame.nodes) * self._engine.row_seconds > WAITING_SECONDS:
            await self._say_that_it_waits(arrived)

    async def _go_on(self, computed: Computed | None, arrived: Arrived) -> None:
        self._metrics.on_turn(nodes=len(arrived.frame.nodes), alive=len(computed.frame.nodes) if computed else 0)
        if computed is not None:
            self.has_computed, self._read_to = True, computed.frame.nodes[-1].id
            self.last_frame_at = asyncio.get_running_loop().time()
            if prefilled := [node.id for node in computed.frame.nodes if not node.wants_verdict]:
                self._prefilled_to, self._prompt = prefilled[-1], None
            self._ahead.begin(self._tree, arrived.frame, computed.verdicts)
            since = time.perf_counter() - arrived.at
            seconds = min(since, computed.seconds)  # what was computed ahead had begun before
            self._metrics.on_computed(waited_seconds=since - seconds, seconds=seconds)
            await self._pass_on(computed, arrived, seconds)

    async def _have_room(self, arrived: Arrived) -> None:
        """The session's memory grows with it. While others have the room, whoever is behind hears every second that this stage
        lives."""
        needed = self._tree.held + sum(node.id in self._tree for node in arrived.frame.nodes)
        if needed <= self.memory.capacity or self._grow is None:
            return
        growing = asyncio.create_task(self._grow(needed))
        try:
            while not (await asyncio.wait([growing], timeout=WAITING_SECONDS))[0]:
                await self._say_that_it_waits(arrived)
        finally:
            await cancel_all([growing])
        growing.result()

    async def _say_that_it_waits(self, arrived: Arrived) -> None:
        draining = arrived.draining or self.draining
        if self._downstream is not None:
            await self._downstream.send(stage_pb2.Frame(waiting=True, draining=draining))
        else:
            await self._verdicts.put(stage_pb2.StreamVerdictsResponse(waiting=True, draining=draining))

    async def _pass_on(self, computed: Computed, arrived: Arrived, seconds: float) -> None:
        spent, draining = arrived.time.plus(seconds), arrived.draining or self.draining
        if computed.hidden is not None and self._downstream is not None:
            hidden = hidden_to_wire(computed.hidden)
            self._metrics.on_sent(len(hidden.data))  # not all of the message: to learn its size costs as much as to write it
            await self._downstream.send(frame_to_wire(computed.frame, spent, hidden, draining=draining))
        elif computed.verdicts:
            await self._verdicts.put(verdicts_to_wire(computed.verdicts, spent, draining=draining))
        elif self._reports_prefill:
            await self._verdicts.put(stage_pb2.StreamVerdictsResponse(prefilled=self._prefilled_to, draining=draining))


def session_ended() -> PeerLost:
    """What a client hears when the upstream side of a session has gone."""
    return PeerLost("the session was closed")
