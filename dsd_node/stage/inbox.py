"""The bounded queue of a session's incoming frames, from which passes take any number of a prompt's rows."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import ComputeTime, Frame
from dsd_core.speculation.ids import ROOT, TreeTokenId
from dsd_core.wire.hidden import HiddenStates, concatenated
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import Taps
from dsd_node.uplink.reassembly import Reassembly

MAX_QUEUED_ROWS = 8192
"""The maximum number of queued rows per session: two of the largest passes. Beyond any limit, the sender is blocked."""
MAX_QUEUED_FRAMES = 64
"""The maximum number of queued frames per session, besides those that a later frame of their prompt will continue."""
MAX_QUEUED_BYTES = 16 << 20
"""The bytes of hidden states and image rows that each session may queue. It takes any more from the stage's `SharedBytes`."""
GATHER_STEPS = 4
"""Into how many waits `gather` divides a pass's fixed cost. One such wait is lost if the sender pauses."""


@dataclass(slots=True)
class SharedBytes:
    """A stage's memory for the hidden states of large passes, beyond what each session may hold."""

    free: int = 0


@dataclass(slots=True)
class InboundFrame:
    """A received frame, with its hidden states and timing."""

    frame: Frame
    hidden: HiddenStates | None
    time: ComputeTime
    draining: bool
    """Whether an earlier stage of the pipeline is draining."""
    at: float
    is_waiting: bool = False
    """Whether this is a keepalive without tokens: an earlier stage is waiting for KV capacity or for a long pass."""
    taps: Taps | None = None
    replay_to: TreeTokenId = ROOT
    """The tree token up to which a keepalive's earlier stage is replaying, if any."""
    embedding_bytes: int = 0
    """The size of its image rows, which wait in the session's tree."""
    is_indivisible: bool = False
    """Whether it is a non-causal image, which is neither split nor merged."""
    ready_rows: int | None = None
    """The rows that its sender sends right after it; None if the sender does not say."""
    is_own: bool = False
    """Whether the node has made it while decoding ahead, so that its verdicts do not go straight to the client."""

    @property
    def nbytes(self) -> int:
        taps = self.taps.earlier if self.taps else None
        return self.embedding_bytes + (len(self.hidden.data) if self.hidden else 0) + (len(taps.data) if taps else 0)

    @property
    def is_open_ended(self) -> bool:
        """Whether it is a part of a prompt that the next frame may be merged with."""
        return bool(self.frame.nodes) and not self.is_indivisible and not any(row.wants_verdict for row in self.frame.nodes)

    def continues(self, earlier: "InboundFrame") -> bool:
        """Return whether its rows can share a pass with those of the open-ended frame before it."""
        if self.is_indivisible or not self.frame.nodes or self.frame.nodes[0].parent != earlier.frame.nodes[-1].id:
            return False
        return (self.taps is None) == (earlier.taps is None)

    def chunks(self, most: int, start: int = 0) -> "Iterator[InboundFrame]":
        """Split the frame and its hidden states, from row `start` on, into chunks of at most `most` rows."""
        nodes = self.frame.nodes
        if start == 0 and len(nodes) <= most:
            yield self
            return
        for first in range(start, len(nodes), most):
            rows = range(first, min(first + most, len(nodes)))
            frame = replace(self.frame, nodes=nodes[rows.start : rows.stop])
            taps = self.taps.only(rows) if self.taps else None
            yield replace(self, frame=frame, hidden=self.hidden.only(rows) if self.hidden else None, taps=taps)


@dataclass(slots=True)
class _Entry:
    arrived: InboundFrame
    nbytes: int
    is_open_ended: bool
    joins_previous: bool


class Inbox:
    """A queue between one producer and one consumer. Rows count towards its limits until they are `consume`d."""

    def __init__(self, shared: SharedBytes | None = None) -> None:
        self._shared = shared or SharedBytes()
        self._entries: deque[_Entry] = deque()
        self._start = 0
        """The consumed rows of the first frame."""
        self._rows = self._closed_frames = self._bytes = 0
        self._producer: asyncio.Future[None] | None = None
        """The producer's wait for space."""
        self._consumer: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._entries)

    async def put(self, arrived: InboundFrame) -> None:
        """Queue a frame, waiting while the inbox is full."""
        entry = _Entry(arrived, arrived.nbytes, arrived.is_open_ended, False)
        while self._entries and not self._has_room(entry):
            self._producer = asyncio.Future()
            _wake(self._consumer)
            await self._producer
        self._append(entry)

    def put_own(self, arrived: InboundFrame) -> None:
        """Queue one of the node's own frames at once. The session's KV capacity bounds those."""
        self._append(_Entry(arrived, arrived.nbytes, arrived.is_open_ended, False))

    def _append(self, entry: _Entry) -> None:
        if self._entries and self._entries[-1].is_open_ended:
            entry.joins_previous = entry.arrived.continues(self._entries[-1].arrived)
        self._entries.append(entry)
        self._account(entry, +1)
        _wake(self._consumer)

    def first(self) -> InboundFrame:
        """Return the oldest frame whole. It stays queued."""
        return self._entries[0].arrived

    def peek(self, max_rows: int) -> InboundFrame:
        """Return the next rows as one frame: at most `max_rows`, from as many frames of a prompt as that takes."""
        first = self._entries[0].arrived
        is_whole = not self._start and len(first.frame.nodes) <= max_rows
        if first.is_indivisible or (is_whole and not self._entries[0].is_open_ended):
            return first
        parts, start = [], self._start
        for entry in self._run():
            parts.append(next(entry.arrived.chunks(max_rows, start)))
            max_rows, start = max_rows - len(parts[-1].frame.nodes), 0
            if not max_rows:
                break
        return _merged(parts)

    def consume(self, rows: int) -> int:
        """Remove the next `rows` rows, or a frame without any, and return the number of frames that this has finished."""
        self._start += rows
        finished = 0
        while not finished or self._start:
            if self._start < (length := len(self._entries[0].arrived.frame.nodes)):
                break
            self._start -= length
            self._account(self._entries.popleft(), -1)
            finished += 1
        _wake(self._producer)
        return finished

    async def gather(self, rows: int, fixed_seconds: float) -> None:
        """Wait until `rows` rows can be merged, as long as they promise to arrive sooner than a further pass would cost."""
        loop = asyncio.get_running_loop()
        while missing := self._missing(rows):
            before = self._rows
            with suppress(TimeoutError):
                async with asyncio.timeout_at(loop.time() + fixed_seconds / GATHER_STEPS):
                    while self._missing(rows):
                        self._consumer = asyncio.Future()
                        await self._consumer
            if (self._rows - before) * (GATHER_STEPS + 1) < missing:
                return

    def close(self) -> None:
        """Drop all frames, and return what they took of the stage's memory."""
        while self._entries:
            self._account(self._entries.popleft(), -1)

    def _run(self) -> Iterator[_Entry]:
        """Yield the first frame and those that can be merged with it."""
        for index, entry in enumerate(self._entries):
            if index and not entry.joins_previous:
                return
            yield entry

    def _missing(self, rows: int) -> int:
        """Return how many of the next `rows` rows are still on their way."""
        last = self._entries[-1]
        is_blocked = self._producer is not None and not self._producer.done()
        if is_blocked or not last.is_open_ended or self._rows - self._start >= rows:
            return 0
        if sum(1 for _ in self._run()) < len(self._entries):
            return 0
        missing = rows - (self._rows - self._start)
        return missing if last.arrived.ready_rows is None else min(missing, last.arrived.ready_rows)

    def _has_room(self, entry: _Entry) -> bool:
        return (
            self._rows + len(entry.arrived.frame.nodes) <= MAX_QUEUED_ROWS
            and (entry.is_open_ended or self._closed_frames < MAX_QUEUED_FRAMES)
            and _excess(self._bytes + entry.nbytes) - _excess(self._bytes) <= max(0, self._shared.free)
        )

    def _account(self, entry: _Entry, sign: int) -> None:
        self._shared.free += _excess(self._bytes) - _excess(self._bytes + sign * entry.nbytes)
        self._bytes += sign * entry.nbytes
        self._rows += sign * len(entry.arrived.frame.nodes)
        self._closed_frames += 0 if entry.is_open_ended else sign


def _excess(nbytes: int) -> int:
    return max(0, nbytes - MAX_QUEUED_BYTES)


def _wake(waiter: "asyncio.Future[None] | None") -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


def _merged(parts: Sequence[InboundFrame]) -> InboundFrame:
    """Join consecutive frames. The last one's `keep`, head depth and times stand for all."""
    last = parts[-1]
    if len(parts) == 1:
        return last
    frame = replace(last.frame, nodes=tuple(chain.from_iterable(part.frame.nodes for part in parts)))
    taps = last.taps and Taps(last.taps.layers, concatenated([part.taps.earlier for part in parts if part.taps]))
    return replace(last, frame=frame, hidden=concatenated([part.hidden for part in parts]), taps=taps)


class FrameStream:
    """The source of a session's frames: its gRPC stream, or a striped link's pieces. Only one task may read at a time."""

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
