"""The memory of a node's sessions: claimed when they open, grown as they write, and kept for their callers when they end.

    claim --open--> held --grow--> held --end--> kept, or given back
      \\--give_up--> as before

What is kept takes only what sessions leave free, so the books (`quotas.py`) know nothing of it.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from dsd_core.decoding.beginning import BLOCK, Beginning, KeptText
from dsd_core.errors import DsdError, PeerLost
from dsd_core.membership.ids import PeerId
from dsd_core.model.interface import SessionMemory
from dsd_node.engine import Engine
from dsd_node.kept_contexts import Caller, KeptContext, KeptContexts
from dsd_node.quotas import Quotas
from dsd_node.served_session import ServedSession

log = logging.getLogger(__name__)

GROWTH = 256
"""Positions beyond those needed that a session is given whenever its memory grows. With fewer it would grow, and perhaps wait,
more often; with more it would hold what others could have."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a session is opened with."""

    owner: PeerId
    first: int
    """Positions that it takes at once ..."""
    most: int | None
    """... and that it may grow to; None if it does not grow."""
    caller: Caller | None = None
    """Whom its text is kept for; None if it is not."""
    beginning: Beginning = Beginning()  # noqa: RUF009  # frozen
    """Of its text the caller's earlier sessions may have read some."""
    is_expected: bool = False
    """They have to have read all of the beginning."""


@dataclass(slots=True)
class MemoryClaim:
    """Room that is booked for a session. Open it, or give it up."""

    session_id: bytes
    wanted: Wanted
    first: int
    """Positions that are booked."""
    context: KeptContext | None
    """What the session goes on from ..."""
    read: int
    """... and how many tokens of it."""
    takes_context: bool
    """Rather than a copy of its first tokens."""
    is_lost: bool = False
    """Whoever asked left while the engine made the context the session's, and the engine gives it back."""
    numbering: int = 0
    """How often the context's nodes had been renumbered at the time of the claim."""

    @property
    def tokens(self) -> Sequence[int]:
        """That were read before."""
        return self.context.text.tokens[: self.read].tolist() if self.context else ()


class SessionMemories:
    """Of one node."""

    def __init__(self, engine: Engine, quotas: Quotas, keep_seconds: float) -> None:
        """What sessions have read is kept for so long after their end; 0: not at all."""
        self._engine = engine
        self._quotas = quotas
        self.kept = KeptContexts(keep_seconds)
        self._renumberings: WeakKeyDictionary[SessionMemory, int] = WeakKeyDictionary()
        """How often the nodes of each memory were renumbered. That invalidates a copy that was planned earlier."""

    def claim(self, session_id: bytes, wanted: Wanted, open_prompts: Sequence[KeptContext] = ()) -> MemoryClaim:
        """Raises OutOfCapacity, or PeerLost where what is expected to be kept is not."""
        context, read = self.kept.best(wanted.caller, wanted.beginning, open_prompts) if wanted.caller else (None, 0)
        if wanted.is_expected and read < len(wanted.beginning):
            raise _text_gone()
        first = self._first(wanted, read, context)
        self._quotas.open_session(session_id, wanted.owner, *self._nbytes(first, wanted.most))
        takes_context = context is not None and context in self.kept and self._may_take(context, read)
        if takes_context and context is not None:
            self.kept.take(context, read)
        numbering = self._renumberings.get(context.memory, 0) if context else 0
        return MemoryClaim(session_id, wanted, first, context, read, takes_context, numbering=numbering)

    def _may_take(self, context: KeptContext, read: int) -> bool:
        """Rather than copy what was read of it: who has an answer written anew, or edits a question, may go on from the earlier
        one later. Only where there is no room for both, the end of a text is given up."""
        rest = len(context.text) - read
        return rest == 0 or (rest < BLOCK and context.memory.nbytes > self._quotas.free_bytes)

    def in_the_way_of(self, session_id: bytes, wanted: Wanted, quiet: Sequence[bytes]) -> Sequence[bytes]:
        """Which of the quiet sessions would have to be closed for a new one."""
        nbytes = self._nbytes(self._first(wanted, 0), wanted.most)
        return self._quotas.to_close_for(quiet, session_id, wanted.owner, *nbytes)

    async def open(self, claim: MemoryClaim) -> SessionMemory:
        """What was claimed. Raises DsdError; the claim stands then, and has to be given up."""
        span, context = self._engine.span, claim.context
        await self._make_room(claim.wanted.owner, spared=context)
        if context is None:
            return await self._engine.reserve(claim.first)

        def copy() -> SessionMemory:
            if not context.memory.closed and self._renumberings.get(context.memory, 0) == claim.numbering:
                line = context.nodes[: claim.read] if context.nodes else range(1, claim.read + 1)
                with suppress(DsdError):
                    return span.copy(context.memory, line, claim.first)
            if claim.wanted.is_expected:
                raise _text_gone()
            claim.context, claim.read = None, 0
            return span.reserve(claim.first)

        if not claim.takes_context:  # and others may have needed its room, or have changed it
            return await self._engine.take(copy)

        def resume() -> SessionMemory:
            span.resume(context.memory, claim.read, claim.first)
            return context.memory

        try:
            return await self._engine.take(resume)
        except asyncio.CancelledError:
            claim.is_lost = True
            raise

    def give_up(self, claim: MemoryClaim) -> None:
        self._quotas.close_session(claim.session_id)
        if claim.takes_context and claim.context is not None:
            self.kept.end(claim.context.memory)
            if not claim.is_lost:
                self.kept.put_back(claim.context)

    async def grow(self, claim: MemoryClaim, memory: SessionMemory, needed: int) -> None:
        """Returns when an open session has room for the nodes that it needs, and some more: others may have to end before."""
        assert claim.wanted.most is not None, "only sessions that grow ask for it"
        nodes, span = min(claim.wanted.most, needed + GROWTH), self._engine.span
        await self._quotas.grow(claim.session_id, span.kv_bytes(nodes))
        await self._make_room(claim.wanted.owner)
        await self._engine.run(lambda: span.grow(memory, nodes))

    async def end(self, session_id: bytes, session: ServedSession) -> int:
        """Keep what a closed session has read, or give its memory back. Returns how many tokens are kept."""
        self.kept.end(session.memory)
        kept = await self._keep(session)
        if not kept:
            await self._engine.release(session.memory)
        self._quotas.close_session(session_id)
        await self._make_room(session.owner)
        return kept

    async def drop_expired(self, now: float) -> None:
        """And what a session began with a copy of, where there is no room for both."""
        await self._drop(self.kept.expired(now))
        await self._make_room()

    async def drop_all(self) -> None:
        await self._drop(self.kept.clear())

    async def _keep(self, session: ServedSession) -> int:
        caller, memory = session.caller, session.memory
        if caller is None or memory.closed or not (session.has_computed or session.goes_on):
            return 0
        line, tokens = await session.read()
        if not line:
            return 0

        def keep() -> None:
            self._renumberings[memory] = self._renumberings.get(memory, 0) + 1
            self._engine.span.keep(memory, line)

        try:
            await self._engine.run(keep)
        except DsdError as error:
            log.info("a session's text is not kept: %s", error)
            return 0
        if memory.closed or session.caller is None:  # the engine had no room for it, or the node is being shut down
            return 0
        await self._drop(self.kept.add(KeptContext(caller, KeptText(tokens), memory, session.last_frame_at)))
        return len(line)

    def _first(self, wanted: Wanted, read: int, context: KeptContext | None = None) -> int:
        """What a session begins with has to fit, and its first frame. To give a long text more room than it has may be to move
        it, so that waits until the room is needed."""
        if wanted.most is None:
            return wanted.first
        held, needed = context.memory.capacity if context else 0, read + GROWTH
        return min(wanted.most, max(wanted.first, min(held, needed) if held >= read + BLOCK else needed))

    def _nbytes(self, first: int, most: int | None) -> tuple[int, int | None]:
        """What the first and the most positions of a session take."""
        kv_bytes = self._engine.span.kv_bytes
        return kv_bytes(first), kv_bytes(most) if most else None

    async def _make_room(self, peer: PeerId | None = None, spared: KeptContext | None = None) -> None:
        await self._drop(self.kept.make_room(self.kept.nbytes - self._quotas.free_bytes, peer, spared))

    async def _drop(self, contexts: Sequence[KeptContext]) -> None:
        if contexts:  # all in one step: who waits here may leave, and nobody else knows of them
            await self._engine.release(*(context.memory for context in contexts))


def _text_gone() -> PeerLost:
    return PeerLost("what was kept of this text is gone; open the session without it")
