"""The messages that a session on the last stage has for its client: verdicts, a head's drafts and keepalives."""

import asyncio
from collections.abc import AsyncIterator

from dsd_core.errors import DsdError, Refused, TimedOut
from dsd_core.speculation.ahead.node_decoder import StreamVerdicts
from dsd_core.speculation.frames import MAX_AHEAD_TOKENS, NO_TIME
from dsd_core.wire.ahead import progress_to_wire
from dsd_core.wire.codec import verdicts_to_wire
from dsd_core.wire.heads import head_drafts_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.stage.batch import Computed
from dsd_node.stage.replay import Replay

MAX_VERDICT_BATCHES = 2 * MAX_AHEAD_TOKENS
"""The maximum number of verdict batches queued for the client. A full queue pauses the session's frames."""


class VerdictOutbox:
    def __init__(self, replay: Replay, *, is_last_stage: bool) -> None:
        self.queue: asyncio.Queue[stage_pb2.StreamVerdictsResponse | DsdError] = asyncio.Queue(MAX_VERDICT_BATCHES)
        self._replay = replay
        self._is_last_stage = is_last_stage
        self._has_reader = False

    async def read(self) -> AsyncIterator[stage_pb2.StreamVerdictsResponse]:
        """Yield batches of verdicts for the client, and finally raise the error that ended the session."""
        if not self._is_last_stage:
            raise Refused("this stage is not the last of the session's lane, so it gives no verdicts")
        if self._has_reader:
            raise Refused("the session's verdicts are being read already", "open a session of your own")
        self._has_reader = True
        while True:
            batch = await self.queue.get()
            if isinstance(batch, DsdError):
                raise batch
            yield batch

    async def send(self, message: stage_pb2.StreamVerdictsResponse, computed: Computed) -> None:
        """Send verdicts with the head's drafts, or ahead of them if the frame has asked for that."""
        self._replay.report(message)
        message.refuted.extend(computed.refuted)
        if computed.drafts_follow:
            message.drafts_follow = True
            await self.queue.put(message)
            message = stage_pb2.StreamVerdictsResponse()
        if (drafts := await computed.head_drafts()) is not None:
            message.drafts.CopyFrom(head_drafts_to_wire(drafts))
        await self.queue.put(message)
        await asyncio.sleep(0)  # The stream writes it before this task tidies up.

    def send_run(self, stream: StreamVerdicts, *, draining: bool) -> None:
        """Send the verdicts of a run. Raises TimedOut if the client renews its grant, but reads nothing."""
        if self.queue.full():
            raise TimedOut("the client has stopped reading its verdicts", "open a new session")
        message = verdicts_to_wire(stream.verdicts, NO_TIME, draining=draining)
        message.run.CopyFrom(progress_to_wire(stream.run))
        self.queue.put_nowait(message)

    def close(self, reason: DsdError) -> None:
        if self.queue.full():
            self.queue.get_nowait()
        self.queue.put_nowait(reason)
