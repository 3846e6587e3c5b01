"""A session's output to the next stage. A prefill pass leaves as several frames, while the stage computes the next one."""

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dsd_core.speculation.frames import ComputeTime, Frame
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.activations import Activations
from dsd_core.wire.codec import MAX_FRAME_ROWS, frame_to_wire
from dsd_core.wire.heads import tap_format
from dsd_core.wire.v1 import stage_pb2
from dsd_node.metrics import Metrics
from dsd_node.stage.batch import Computed
from dsd_node.stage.compression import encode_hidden
from dsd_node.stage.downstream import Downstream
from dsd_node.stage.inbox import SharedBytes
from dsd_node.stage.replay import Replay

PROMPT_FRAME_BYTES = 1 << 20
"""The size of the frames into which a pass is split, with taps. A slow link then still delivers one every few seconds."""


@dataclass(slots=True)
class Outgoing:
    """The result of a pass, and what the next stage is told about it."""

    computed: Computed
    spent: ComputeTime
    draining: bool
    later_rows: int
    """The rows of the prompt that this stage has still to compute, as far as it knows."""
    follow_ups: int
    """The requests that have followed the session's first."""


class Outbox:
    """Writes one session's frames in order. At most one pass is in the background, and counts against `unsent`."""

    def __init__(
        self, downstream: Downstream, activations: Activations, replay: Replay, metrics: Metrics, unsent: SharedBytes
    ) -> None:
        self._downstream = downstream
        self._activations = activations
        self._replay = replay
        self._metrics = metrics
        self._unsent = unsent
        self._background: asyncio.Task[None] | None = None
        self._is_writing = False

    async def send(self, message: stage_pb2.Frame) -> None:
        """Write a message after all earlier ones."""
        self._is_writing = True
        try:
            await self._flush()
            await self._downstream.send(message)
        finally:
            self._is_writing = False

    def send_if_idle(self, message: stage_pb2.Frame) -> None:
        """Start writing a keepalive, unless other frames are on their way."""
        if self._is_writing or (self._background is not None and not (self._background.done() and self._succeeded())):
            return
        self._start(self._downstream.send(message))

    async def send_pass(self, outgoing: Outgoing, tree: StageTree, *, is_indivisible: bool) -> None:
        """Write the result of a pass. Return early if it takes several frames, or if more of the prompt is to be computed."""
        frame, hidden, taps = outgoing.computed.frame, outgoing.computed.hidden, outgoing.computed.taps
        assert hidden is not None, "a stage with a successor returns hidden states"
        nbytes = len(hidden.data) + (len(taps.data) if taps else 0)
        rows = hidden.rows if is_indivisible else min(MAX_FRAME_ROWS, max(1, PROMPT_FRAME_BYTES * hidden.rows // nbytes))
        if frame.nodes[-1].wants_verdict and hidden.rows <= rows:
            return await self._send_drafts(outgoing, tree)
        parts = _split(frame, rows, tree)
        self._unsent.free -= nbytes
        try:
            await self._flush()
        except BaseException:
            self._unsent.free += nbytes
            raise

        def release(_: "asyncio.Task[None]") -> None:
            self._unsent.free += nbytes

        self._start(self._write_parts(outgoing, parts)).add_done_callback(release)

    async def close(self) -> None:
        if self._background is not None:
            await cancel_all([self._background])

    def _start(self, writing: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        self._background = asyncio.create_task(writing)
        return self._background

    def _succeeded(self) -> bool:
        assert self._background is not None, "a write has ended"
        return not self._background.cancelled() and self._background.exception() is None

    async def _flush(self) -> None:
        """Wait for the background write, and raise its error."""
        while (background := self._background) is not None:
            await background
            if self._background is background:  # else a keepalive has slipped in
                self._background = None

    async def _send_drafts(self, outgoing: Outgoing, tree: StageTree) -> None:
        """Write a frame when the link can take it, without the rows that have been rejected by then."""
        self._is_writing = True
        try:
            await self._flush()
            await self._downstream.until_turn()
            frame = outgoing.computed.frame
            rows = [index for index, row in enumerate(frame.nodes) if tree.is_alive(row.id)]
            if not rows:
                return
            if len(rows) < len(frame.nodes):
                frame = replace(frame, nodes=tuple(frame.nodes[index] for index in rows))
                frame = replace(frame, keep=tree.keep_of(frame))
            await self._downstream.send(await self._message(outgoing, frame, rows))
        finally:
            self._is_writing = False

    async def _write_parts(self, outgoing: Outgoing, parts: Sequence[tuple[Frame, range]]) -> None:
        for frame, rows in parts:
            await self._downstream.send(await self._message(outgoing, frame, rows), is_prompt=True)

    async def _message(self, outgoing: Outgoing, frame: Frame, rows: Sequence[int]) -> stage_pb2.Frame:
        computed = outgoing.computed
        assert computed.hidden is not None, "a stage with a successor returns hidden states"
        hidden = await encode_hidden(computed.hidden.only(rows), self._activations)
        taps = None if computed.taps is None else await encode_hidden(computed.taps.only(rows), tap_format(self._activations))
        nbytes = len(hidden.data) + (len(taps.data) if taps else 0)  # Sizing the message costs as much as serializing it.
        self._metrics.on_sent(nbytes)
        spent = outgoing.spent.plus_transfer(self._downstream.transfer_seconds(nbytes))
        message = frame_to_wire(frame, spent, hidden, draining=outgoing.draining)
        message.follow_ups = outgoing.follow_ups
        if taps is not None:
            message.taps.CopyFrom(taps)
        if not frame.nodes[-1].wants_verdict:
            message.ready_rows = computed.hidden.rows - 1 - rows[-1]
            message.later_rows = message.ready_rows + outgoing.later_rows
        self._replay.report(message)
        return message


def _split(frame: Frame, max_rows: int, tree: StageTree) -> list[tuple[Frame, range]]:
    """Split a frame into parts with their rows in it. Each part's `keep` is a token that the next stage has by then."""
    parts, keep = [], frame.keep
    for start in reversed(range(0, len(frame.nodes), max_rows)):
        rows = range(start, min(start + max_rows, len(frame.nodes)))
        part = replace(frame, nodes=frame.nodes[rows.start : rows.stop], keep=keep)
        keep = tree.keep_of(part)
        parts.append((replace(part, keep=keep), rows))
    return parts[::-1]
