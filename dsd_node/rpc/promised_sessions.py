"""Sessions whose OpenSession call is answered before they are open, because of a long pass, copy or load, or a grammar.

Clients give that call ten seconds, but wait a minute for their prompt's progress or a keepalive.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakValueDictionary

from dsd_core.errors import DsdError, PeerLost, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.speculation.round_clock import MAX_CAPACITY_WAIT_SECONDS
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.grammar.grammars import COMPILE_SECONDS
from dsd_node.limits.quotas import Pool
from dsd_node.stage.downstream import Downstream
from dsd_node.stage.kv_allocator import KvClaim, KvRequest
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import KEEPALIVE_SECONDS
from dsd_node.stage.session_options import SessionOptions

MAX_OPENING_WAIT_SECONDS = 3.0
"""How long a caller waits for the real outcome. A refusal for lack of quota comes at once."""
MAX_COMPILING_WAIT_SECONDS = COMPILE_SECONDS + 1.0
"""The wait if a grammar must be compiled. A client would take a compile timeout after the promise for a lost stage."""
MAX_PROMISE_SECONDS = MAX_CAPACITY_WAIT_SECONDS
"""How long a promised session may take to open: as long as its client accepts keepalives."""
RECHECK_SECONDS = 0.1

Opener = Callable[[], Coroutine[Any, Any, stage_pb2.OpenSessionResponse]]
MAX_WAITING_BYTES = 64 << 20
"""The maximum bytes of messages that wait for their sessions to open. No session's quota covers them yet."""
MAX_PEER_SHARE = 0.5
"""The fraction of the early-stream budget that one peer may use. It is large because the previous stage forwards the first
frames of all clients, and below 1 to leave capacity for other peers."""


@dataclass(slots=True)
class Opening:
    """The KV cache that an opening session wants, and its claim once it has one."""

    wanted: KvRequest
    claim: KvClaim | None = None
    is_dialling: bool = False
    """Whether it waits for the next stage. The caller should learn of that failure from OpenSession itself."""
    downstream: Downstream | None = None
    """The stream that gets keepalives, until the session takes it over."""
    _sending: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def keep_alive(self, scheduler: Scheduler) -> None:
        """Tell the later stages, and through them the client, that the session is still opening. Runs until cancelled."""
        with suppress(DsdError):  # The session will find the stream broken.
            while True:
                await asyncio.sleep(KEEPALIVE_SECONDS)
                async with self._sending:
                    if self.downstream is not None and not scheduler.has_stalled:
                        await self.downstream.send(stage_pb2.Frame(waiting=True))

    async def hand_over(self) -> Downstream | None:
        """Return the stream once no keepalive is being written. Cancelling a write would end it."""
        async with self._sending:
            downstream, self.downstream = self.downstream, None
        return downstream

    def promise(self, cached_tokens: int) -> int:
        """Return the cached tokens to report to the caller, of those that seem available. Opening then fails without them."""
        if self.claim is not None:
            self.claim.wanted = replace(self.wanted, is_expected=True)
            return self.claim.cached_tokens
        if not self.wanted.is_expected:
            self.wanted = replace(self.wanted, prefix=self.wanted.prefix.truncated(cached_tokens), is_expected=True)
        return len(self.wanted.prefix)


class PromisedSessions:
    """Owns the tasks that open such sessions. A failure reaches the client through the session's streams."""

    def __init__(self, on_promise: Callable[[bytes], None]) -> None:
        self._on_promise = on_promise
        self._opening: dict[bytes, tuple[SessionOptions, asyncio.Task[stage_pb2.OpenSessionResponse | DsdError]]] = {}

    async def open(
        self,
        session_id: bytes,
        options: SessionOptions,
        opener: Opener,
        *,
        compiles: bool = False,
        may_promise: Callable[[], bool] = lambda: True,
    ) -> stage_pb2.OpenSessionResponse | None:
        """Run `opener`, and return its result or raise its error. Return None if it goes on in the background."""
        if session_id in self._opening:
            raise Refused("this session id is already in use", "generate another")

        async def outcome() -> stage_pb2.OpenSessionResponse | DsdError:
            try:
                async with asyncio.timeout(MAX_PROMISE_SECONDS):
                    return await opener()
            except DsdError as error:
                return error
            except TimeoutError:
                return _not_opened()

        task = asyncio.create_task(outcome())
        self._opening[session_id] = options, task
        task.add_done_callback(lambda _: self._opening.pop(session_id))
        self._on_promise(session_id)
        try:
            await asyncio.wait([task], timeout=MAX_COMPILING_WAIT_SECONDS if compiles else MAX_OPENING_WAIT_SECONDS)
            while not (task.done() or may_promise()):
                await asyncio.wait([task], timeout=RECHECK_SECONDS)
        except asyncio.CancelledError:
            task.cancel()
            raise
        return _result_of(task) if task.done() else None

    def options_of(self, session_id: bytes) -> SessionOptions | None:
        """Return the options of a session that is still opening."""
        options, task = self._opening.get(session_id, (None, None))
        return None if task is None or task.done() else options

    async def until_open(self, session_id: bytes) -> None:
        """Wait for a session that is still opening, and raise the reason if it fails."""
        _, task = self._opening[session_id]
        await asyncio.wait([task])
        _result_of(task)

    async def cancel(self, session_id: bytes, caller: PeerId) -> None:
        """Give up a session that is still opening, if `caller` owns it."""
        if (options := self.options_of(session_id)) and options.owner == caller:
            await cancel_all([self._opening[session_id][1]])

    async def close(self) -> None:
        await cancel_all([task for _, task in self._opening.values()])


def _result_of(task: "asyncio.Task[stage_pb2.OpenSessionResponse | DsdError]") -> stage_pb2.OpenSessionResponse:
    outcome = _not_opened() if task.cancelled() else task.result()
    if isinstance(outcome, DsdError):
        raise outcome
    return outcome


def _not_opened() -> PeerLost:
    return PeerLost("the session could not be opened", "open it again")


class EarlyStreams:
    """Lets streams wait for a session to open. An entry disappears once no stream waits for it."""

    def __init__(self) -> None:
        self._awaited: WeakValueDictionary[bytes, asyncio.Event] = WeakValueDictionary()
        self._budget = Pool("bytes of frames that wait for their sessions", MAX_WAITING_BYTES, MAX_PEER_SHARE)

    def __contains__(self, session_id: bytes) -> bool:
        """Return whether any stream is waiting for this session."""
        return session_id in self._awaited

    def notify_opened(self, session_id: bytes) -> None:
        opened = self._awaited.pop(session_id, None)
        if opened is not None:
            opened.set()

    async def wait_opened(self, session_id: bytes, peer: PeerId, holding: int = 0) -> None:
        """Wait until the session opens, charging `holding` bytes to `peer`. Raises OutOfCapacity if they exceed the budget."""
        with self.holding(peer, holding):
            opened = self._awaited.setdefault(session_id, asyncio.Event())
            await opened.wait()

    @contextmanager
    def holding(self, peer: PeerId, nbytes: int) -> Iterator[None]:
        """Charge a waiting message to `peer` during the block. Raises OutOfCapacity if it exceeds the budget."""
        held = self._budget.claim(peer, nbytes, stranger=False)
        try:
            yield
        finally:
            self._budget.release(held)
