"""The session in which an audit recomputes a text: a prefill in which some tokens request a verdict."""

import asyncio
from collections.abc import Collection, Sequence

from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.errors import DsdError, TimedOut
from dsd_core.speculation.events import LaneEvent, LanePrefilled, LaneWaiting, VerdictsArrived
from dsd_core.speculation.frames import MAX_VERDICT_ROWS, Frame, FrameRow, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.round_clock import RoundClock
from dsd_core.system.tasks import first_of

CHUNK = MAX_VERDICT_ROWS
"""The number of tokens per audit frame, small enough that every token may request a verdict."""
CHUNK_SECONDS = 60.0
"""The time limit for the next `CHUNK` rows. An audit as a whole has none, since a long context may take an hour."""


class AuditLane:
    """Gets the verdicts after the `wanted` positions of `text` from an open link. Cached tokens are not sent."""

    def __init__(self, link: LaneLink, text: Sequence[TokenId], wanted: Collection[int]) -> None:
        self._link = link
        self._text = text
        self._wanted = frozenset(wanted)
        held, highest = link.held
        self._cached = len(held)
        self._id_offset = max(highest, self._cached) + 1 - self._cached
        """A new row's id minus its position. A stage that has cached more than the others has used the ids in between."""
        self._verdicts: dict[int, Verdict] = {}
        self._complete = asyncio.Event()
        self._chunks_done = 0
        self._clock = RoundClock(CHUNK_SECONDS)
        self._now = asyncio.get_running_loop().time

    async def run(self) -> dict[int, Verdict]:
        """Return the verdicts by position, and close the link. Raises DsdError if the lane fails or makes no progress."""
        self._clock.wait(self._now(), frames_to_catch_up=1)
        try:
            await first_of(self._prefill(), self._link.serve(self._on_event), self._watch())
        except DsdError:
            if not self._complete.is_set():
                raise
        finally:
            await self._link.close()
        return self._verdicts

    async def _prefill(self) -> None:
        parent = TreeTokenId(self._cached)
        for start in range(self._cached, len(self._text), CHUNK):
            rows = []
            for position, token in enumerate(self._text[start : start + CHUNK], start):
                rows.append(FrameRow(TreeTokenId(position + self._id_offset), parent, token, position in self._wanted))
                parent = rows[-1].id
            self._link.send(Frame(tuple(rows), keep=parent))
            await asyncio.sleep(0)  # Building a long context's frames at once would stall the running answers.
        await self._complete.wait()

    def _on_event(self, event: LaneEvent) -> None:
        match event:
            case LaneWaiting():
                self._clock.wait_for_capacity(self._now())
            case LanePrefilled():
                self._note_progress(event.node - self._id_offset)
            case VerdictsArrived():
                for verdict in event.verdicts:
                    if (position := verdict.node - self._id_offset) in self._wanted:
                        self._verdicts[position] = verdict
                        self._note_progress(position)
                if len(self._verdicts) == len(self._wanted):
                    self._complete.set()

    def _note_progress(self, position: int) -> None:
        """Renew the deadline for whole chunks only, so that a stage cannot hold up later audits by trickling rows."""
        chunks = (min(position + 1, len(self._text)) - self._cached) // CHUNK
        if chunks > self._chunks_done:
            self._chunks_done = chunks
            self._clock.on_prefill_progress(self._now())

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(min(CHUNK_SECONDS, self._clock.deadline - self._now()))
            if self._clock.is_overdue(self._now()):
                raise TimedOut(f"the lane by {self._link.route[0]} made no progress in {CHUNK_SECONDS:g} s")
