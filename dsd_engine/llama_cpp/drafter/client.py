"""The client's side of a draft model that runs in a worker process. `worker/draft_server.py` describes the requests."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

from dsd_core.errors import DsdError, PeerLost
from dsd_core.speculation.drafting.contexts import Contexts, Proposal, TimedProposals
from dsd_core.speculation.drafting.text_index import MIN_SHARED
from dsd_core.speculation.events import DraftedToken, DraftKind
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Trunk, as_array, common_prefix
from dsd_core.system.tasks import TaskSet
from dsd_engine.llama_cpp.drafter.request_queue import ALONE, MAX_BATCH_TOKENS, PROPOSE, Fields, RequestQueue
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.replies import DraftOpened, Drafts
from dsd_engine.llama_cpp.passes.sampling import sampler_fields
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.drafter_memory import MAX_PREFIXES
from dsd_engine.model.sampler import Sampler
from dsd_engine.weights.retention.in_use import FileClaim

if TYPE_CHECKING:
    from dsd_engine.llama_cpp.ipc.process import WorkerProcess

MAX_ADDED_TOKENS = MAX_BATCH_TOKENS
"""The committed tokens of one request."""
CLOSE_SECONDS = 1.0
"""How long the end of a request waits for a busy or frozen worker. The session is closed later all the same."""

_KINDS = {kind.value: kind for kind in DraftKind}


class DraftWorker:
    """A worker that holds a draft model. All its sessions are on one event loop."""

    def __init__(self, start: Callable[[], "WorkerProcess"], thread: ComputeThread) -> None:
        """Call `start`, which returns a worker with the model loaded. It is called again in `thread` if that one dies."""
        self.process = start()
        self._start = start
        self._thread = thread
        self._ids = count()
        self._is_closed = False
        self._closed: deque[tuple[str, int, Sequence[TokenId]]] = deque(maxlen=MAX_PREFIXES)
        """The caller, id and committed tokens of the latest closed sessions. The worker holds their tokens too."""
        self.closing = TaskSet()
        """The requests that close sessions. They end with the process at the latest."""
        self._queue = RequestQueue(partial(self._send, self.process))

    def open(self, sampler: Sampler, capacity: int, caller: str | None = None) -> "DraftSession":
        """Return a session of `capacity` tree tokens, which continues a cached prefix of `caller` and leaves one."""
        return DraftSession(self, next(self._ids), {"sampler": sampler_fields(sampler), "capacity": capacity, "caller": caller})

    def close(self) -> None:
        self._is_closed = True
        self.process.close()
        FileClaim.of(self).close()

    def note_closed(self, caller: str, session_id: int, committed: Sequence[TokenId]) -> None:
        self._closed.append((caller, session_id, committed))

    def take_previous_turn(self, caller: str | None, text: Sequence[TokenId]) -> tuple[int | None, Sequence[TokenId]]:
        """Return the id and committed tokens of the caller's latest closed session that `text` continues, if there is one."""
        for index, (owner, session_id, committed) in reversed(list(enumerate(self._closed))):
            if owner == caller and common_prefix(committed, text) >= MIN_SHARED * len(committed):
                del self._closed[index]
                return session_id, committed
        return None, ()

    async def revive(self) -> RequestQueue:
        """Return the queue of the worker's process, after replacing a dead one. Raises what loading raises."""
        if self.process.ended and not self._is_closed:
            await self._thread.submit(self._restart)
        return self._queue

    def _send(self, process: "WorkerProcess", request: Message) -> asyncio.Future[Message]:
        if process is not self.process or self._is_closed:
            raise PeerLost("llama.cpp ended, and the drafter's KV cache with it", "open the session again")
        return self._thread.submit(lambda: process.ask(request.kind, **request.fields))

    def _restart(self) -> None:
        if self.process.ended:  # Another session may have asked first.
            self.process.close()
            process = self._start()
            self._queue, self.process = RequestQueue(partial(self._send, process)), process


class DraftSession:
    """One session's drafter in the worker. It sends only the committed tokens that the worker lacks."""

    def __init__(self, worker: DraftWorker, session_id: int, settings: dict[str, Any]) -> None:
        self._worker = worker
        self._id = session_id
        self._settings = settings
        self._queue: RequestQueue | None = None
        """The queue of the process that holds the session, once it has been asked to."""
        self._committed: Sequence[TokenId] = ()

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        """Do what `BranchDrafter.propose` does, in one request after any prefill. Raises a DsdError if the worker fails."""
        if self._queue is None:
            self._queue = await self._worker.revive()
            self._queue.sessions.add(self._id)
            previous, committed = self._worker.take_previous_turn(self._settings["caller"], contexts.trunk)
            opened = await self._ask("drafter open", continues=previous, **self._settings)
            self._committed = committed if DraftOpened(**opened).held_tokens else ()
        trunk, kept = contexts.trunk, common_prefix(self._committed, contexts.trunk)
        if kept < len(self._committed):  # The worker holds at least these tokens, even after a cancellation.
            self._committed = Trunk(as_array(trunk, 0, kept))
        while len(trunk) - kept > MAX_ADDED_TOKENS:
            await self._ask("drafter append", kept=kept, added=trunk[kept : kept + MAX_ADDED_TOKENS])
            kept += MAX_ADDED_TOKENS
        wanted = {"tails": contexts.tails, "steps": steps, "candidates": candidates, "least": least}
        reply = await self._ask(PROPOSE, max(1, contexts.group_size), kept=kept, added=trunk[kept:], **wanted)
        while not reply:
            reply = await self._ask(PROPOSE, ALONE, kept=len(trunk), added=(), **wanted)
        drafts = Drafts(**reply)
        if drafts.error is not None:
            raise DsdError(drafts.error)
        self._committed = trunk
        return TimedProposals((tuple(map(_decode, proposal)) for proposal in drafts.proposals), drafts.seconds)

    async def close(self) -> None:
        if self._queue is not None:
            self._queue.sessions.discard(self._id)
            await asyncio.wait([self._worker.closing.start(self._close())], timeout=CLOSE_SECONDS)

    async def _close(self) -> None:
        caller = self._settings["caller"]
        if keeps := caller is not None and len(self._committed) > MAX_ADDED_TOKENS:
            self._worker.note_closed(caller, self._id, self._committed)
        with suppress(DsdError):  # A dead worker has freed the session too.
            await self._ask("drafter close", keeps=keeps)

    async def _ask(self, kind: str, group_size: int = ALONE, **fields: Any) -> Fields:
        assert self._queue is not None, "the session is open"
        return await self._queue.ask(kind, {"session": self._id, **fields}, group_size)


def _decode(encoded: Sequence[Sequence[Any]]) -> tuple[DraftedToken, ...]:
    return tuple(
        DraftedToken(token, confidence, _KINDS[kind], None if siblings is None else _decode(siblings))
        for token, confidence, kind, siblings in encoded
    )
