"""The span and the thread that computes it. The event loop only waits here.

Frames wait in one queue. Whoever waits when the span is free is computed together, a frame each, as far as the span's engine
can do that. Nobody waits for a batch to fill, but for those who are back in a moment: see `_begin`.
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.choice.target import NO_HISTORY, ChoiceRule, verdict
from dsd_core.decoding.frames import Frame, Verdict
from dsd_core.decoding.lookahead.line_fit import LineFit
from dsd_core.decoding.stage_tree import StageTree
from dsd_core.errors import DsdError, PeerLost
from dsd_core.grammar.matcher import Matcher
from dsd_core.model.compute_thread import ComputeThread
from dsd_core.model.interface import Output, SessionMemory, Span, TreeRows, compute_alone
from dsd_core.old_names import old_keywords
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_node.absences import Absences
from dsd_node.pass_costs import PassCosts

log = logging.getLogger(__name__)

Result = TypeVar("Result")

PART_SECONDS = 0.1
"""Seconds that a part of a long frame should take. Others have their turn between two parts, so a prompt holds up their tokens
for no longer."""
LEAST_PART = 16
"""The fewest nodes of such a part. Fewer would cost a prompt more than they spare others."""
SOLO_PART = 64
"""The same for a session that has the engine to itself. llama.cpp's tiled attention needs this many rows."""
SOLO_SECONDS = 2.0
"""A session has the engine to itself once no other has submitted a frame for this long."""
MAX_PART_SECONDS = 3.0
"""The time that the rows of a part may take on a slow stage. Progress is reported, and sessions open, only between parts."""
SLOW_PART = 4
"""The fewest rows of a part on such a stage."""
STALL_SECONDS = 10.0
"""A pass has stalled when it has taken this much longer than four times its predicted time."""

SHARE_TO_WAIT = 0.1
"""Share of a pass's time that frames wait at most for those of sessions that were answered just now. Without it, of sixteen
sessions on the same machine half always come too late for the others' pass, and rows that are computed together cost less. With
0.2 as many come along."""


class _Closable(Protocol):
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Computed:
    """What became of a frame. Its live nodes go on with hidden states, or end here with verdicts."""

    frame: Frame
    """The frame with the nodes that were alive when its turn came."""
    hidden: HiddenStates | None
    verdicts: tuple[Verdict, ...]
    seconds: float
    """That it was in the span, with those that were computed beside it."""


@dataclass(slots=True)
class _Waiting:
    """A frame before its turn. `result` is None if by then none of its nodes is alive."""

    tree: StageTree
    memory: SessionMemory
    frame: Frame
    hidden: HiddenStates | None
    rule: ChoiceRule | None
    matcher: Matcher | None
    result: "asyncio.Future[Computed | None]"


@dataclass(frozen=True, slots=True)
class _Turn:
    """A frame whose turn has come."""

    waiting: _Waiting
    frame: Frame
    """What is alive of it."""
    rows: TreeRows
    histories: Sequence[NDArray[np.int64]]


@dataclass(slots=True)
class _Work:
    """Anything else that wants the span for itself."""

    do: Callable[[], Any]
    result: "asyncio.Future[Any]" = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class Engine:
    """Gives each session its turn. It asks for its next frame only when it has the last one, so all go on alike however long
    their queues are."""

    def __init__(self, span: Span, device: str = "cpu") -> None:
        self.span = span
        self.uses_cpu = device == "cpu" and span.weight_bytes > 0
        """Whether its passes compete for this machine's cores. An emulated span has no weights, and sleeps."""
        self.costs = PassCosts()
        self.frames_submitted = 0
        self.row_seconds = 0.0
        """The time per row of the latest probe or prefill pass."""
        self._thread = ComputeThread("engine")
        self._queue: deque[_Waiting | _Work] = deque()
        self._at_work = False
        self._absences = Absences()
        self._waking: asyncio.TimerHandle | None = None
        self._computed_at = -math.inf
        self._stalls_at = math.inf
        self._submitted_at: WeakKeyDictionary[StageTree, float] = WeakKeyDictionary()
        """When each open session last submitted a frame."""
        self.times = LineFit()
        """Seconds that a pass through the span takes, by how many nodes it has."""

    @old_keywords(slots="nodes")
    async def reserve(self, nodes: int) -> SessionMemory:
        """Memory for a session. Raises OutOfCapacity."""
        reserved = self._thread.submit(lambda: self.span.reserve(nodes))
        try:
            return await asyncio.shield(reserved)
        except asyncio.CancelledError:
            reserved.add_done_callback(self._return_unwanted)
            raise

    async def compute(
        self,
        tree: StageTree,
        memory: SessionMemory,
        frame: Frame,
        hidden: HiddenStates | None,
        rule: ChoiceRule | None,
        matcher: Matcher | None = None,
    ) -> Computed | None:
        """Compute a registered frame when its turn comes; None if by then none of its nodes is alive. Raises PeerLost if its
        memory is not. `matcher` is that of the rule's grammar."""
        waiting = _Waiting(tree, memory, frame, hidden, rule, matcher, asyncio.get_running_loop().create_future())
        self.frames_submitted += 1
        self._submitted_at[tree] = asyncio.get_running_loop().time()
        self._enqueue(waiting)
        return await waiting.result

    async def run(self, work: Callable[[], Result]) -> Result:
        """Other work on the span, when its turn comes; none for whoever is cancelled before that."""
        waiting = _Work(work)
        self._enqueue(waiting)
        result: Result = await waiting.result
        return result

    async def take(self, work: Callable[[], SessionMemory]) -> SessionMemory:
        """Memory that work on the span brings, when its turn comes. For whoever leaves meanwhile it is given back."""
        waiting = _Work(work)
        self._enqueue(waiting)
        try:
            memory: SessionMemory = await asyncio.shield(waiting.result)
            return memory
        except asyncio.CancelledError:
            waiting.result.add_done_callback(self._return_unwanted)
            raise

    async def release(self, *held: _Closable) -> None:
        """Give memory of sessions back, once nothing is being computed for them, even if whoever asks for it leaves."""

        def close() -> None:
            for each in held:
                each.close()

        waiting = _Work(close)
        self._enqueue(waiting)
        await asyncio.shield(waiting.result)

    async def canary(self, *, unless_within: float = 0.0) -> None:
        """One token through the span, in turn, as a session's would go; or nothing, if one has just gone.

        Raises whatever keeps sessions from being served.
        """
        if asyncio.get_running_loop().time() - self._computed_at >= unless_within:
            seconds = await self.run(lambda: _time_synthetic_pass(self.span, 1))
            self._note(1, seconds)
            self.costs.add_pass(1, seconds)

    async def probe(self, rows: int) -> float:
        """Time a synthetic decode pass, add it to the cost curve, and return its seconds. Raises OutOfCapacity."""
        seconds = await self.run(lambda: _time_synthetic_pass(self.span, rows))
        self._note(rows, seconds)
        self.costs.add_probe(rows, seconds)
        self.row_seconds = seconds / rows
        return seconds

    @property
    def part(self) -> int:
        """How many nodes of a long frame are computed at a time."""
        slope = self.times.slope or self.row_seconds
        if not slope:
            return 1 << 20
        rows = int((PART_SECONDS - self.times.at(0)) / slope) // LEAST_PART * LEAST_PART
        return min(max(LEAST_PART, rows), max(SLOW_PART, int(MAX_PART_SECONDS / slope)))

    def part_for(self, tree: StageTree) -> int:
        """Return the rows of this session's next part: a multiple of SOLO_PART, unless that would delay other sessions."""
        since = asyncio.get_running_loop().time() - SOLO_SECONDS
        is_alone = all(other is tree or at < since for other, at in self._submitted_at.items())
        if is_alone and SOLO_PART * (self.times.slope or self.row_seconds) <= MAX_PART_SECONDS:
            return max(SOLO_PART, self.part // SOLO_PART * SOLO_PART)
        return self.part

    @property
    def has_stalled(self) -> bool:
        """Whether the compute thread has been on one job for far longer than predicted."""
        return self._at_work and asyncio.get_running_loop().time() > self._stalls_at

    def close(self) -> None:
        """Nobody is computed for any more; the span is given back."""
        for waiting in self._queue:
            waiting.result.cancel()
        self._queue.clear()
        self._thread.close()
        self.span.close()

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _enqueue(self, waiting: _Waiting | _Work) -> None:
        self._queue.append(waiting)
        if isinstance(waiting, _Waiting):
            self._absences.came(waiting.tree)
        self._begin()

    def _begin(self) -> None:
        """The next turn; or, if others will be back in a moment, a little later, to take them along."""
        if self._waking is not None:
            self._waking.cancel()
            self._waking = None
        if self._at_work or not self._queue:
            return
        loop = asyncio.get_running_loop()
        over = self._absences.over(loop.time(), SHARE_TO_WAIT * self.times.mean_y)
        if over > loop.time() and isinstance(self._queue[0], _Waiting):
            self._waking = loop.call_at(over, self._begin)
        else:
            self._next_turn()

    def _next_turn(self) -> None:
        """What is first in the queue: work alone, or its frame and all others that wait."""
        while self._queue and not self._at_work:
            if isinstance(self._queue[0], _Work):
                self._begin_work(self._queue.popleft())  # type: ignore[arg-type]
            else:
                frames = [waiting for waiting in self._queue if isinstance(waiting, _Waiting)]
                self._queue = deque(waiting for waiting in self._queue if isinstance(waiting, _Work))
                self._begin_turns([turn for waiting in frames if (turn := _take_turn(waiting)) is not None])

    def _occupy(self, rows: int) -> None:
        self._at_work = True
        self._stalls_at = asyncio.get_running_loop().time() + STALL_SECONDS + 4 * rows * self.row_seconds

    def _begin_work(self, work: _Work) -> None:
        if work.result.cancelled():
            return
        self._occupy(rows=0)
        done = self._thread.submit(work.do)
        done.add_done_callback(partial(self._work_is_done, work.result))

    def _work_is_done(self, result: "asyncio.Future[Any]", done: "asyncio.Future[Any]") -> None:
        _pass_on(done, result)
        self._at_work = False
        self._begin()

    def _begin_turns(self, turns: Sequence[_Turn]) -> None:
        if not turns:
            return
        self._occupy(sum(len(turn.frame.nodes) for turn in turns))
        done = self._thread.submit(partial(self._compute, turns, asyncio.get_running_loop()))
        done.add_done_callback(partial(self._turns_are_over, turns))

    def _turns_are_over(self, turns: Sequence[_Turn], done: "asyncio.Future[None]") -> None:
        if not done.cancelled() and (error := done.exception()):
            log.error("the engine failed, and every session with it: %s", error)
        for turn in turns:
            _pass_on(done, turn.waiting.result)  # if the span failed as a whole; else it has been told
        self._at_work = False
        self._begin()

    def _note(self, nodes: int, seconds: float) -> None:
        self.times.add(nodes, seconds)
        self._computed_at = asyncio.get_running_loop().time()

    def _return_unwanted(self, reserved: "asyncio.Future[SessionMemory]") -> None:
        if not reserved.cancelled() and reserved.exception() is None:
            self._thread.submit(reserved.result().close)

    # -- in the thread -------------------------------------------------------------------------------------------------

    def _compute(self, turns: Sequence[_Turn], loop: asyncio.AbstractEventLoop) -> None:
        """Each is told as soon as its part is done."""
        began, following = time.perf_counter(), iter(turns)
        for outputs in self.span.compute([turn.rows for turn in turns]):
            together = [next(following) for _ in outputs]
            found = [self._judge(turn, output) for turn, output in zip(together, outputs, strict=True)]
            ended = time.perf_counter()
            loop.call_soon_threadsafe(self._tell, together, found, ended - began)
            began = ended

    def _judge(self, turn: _Turn, output: Output | Exception) -> "tuple[Verdict, ...] | HiddenStates | Exception":
        """Hidden states go on as they are. Where the model ends each node that wants a verdict gets one."""
        if isinstance(output, Exception):
            return output
        rule = turn.waiting.rule
        if rule is None or output.scores is None:
            return output.hidden or ()
        try:
            return self._verdicts(turn, output.scores, rule)
        except DsdError as error:  # a grammar that has become too complex is its session's affair
            return error

    def _verdicts(self, turn: _Turn, scores: NDArray[np.float32], rule: ChoiceRule) -> tuple[Verdict, ...]:
        found: list[Verdict] = []
        for row, here, history in zip(turn.rows.asked, scores, turn.histories, strict=True):
            node, position = turn.frame.nodes[row].id, int(turn.rows.positions[row]) + 1
            allowed = _allowed(turn.waiting.matcher, history, rule.answer_at)
            found.append(verdict(node, here, rule, position=position, history=history, allowed=allowed))
        return tuple(found)

    def _tell(
        self, turns: Sequence[_Turn], found: Sequence[tuple[Verdict, ...] | HiddenStates | Exception], seconds: float
    ) -> None:
        rows = sum(len(turn.frame.nodes) for turn in turns)
        self._note(rows, seconds)
        if not any(isinstance(result, Exception) for result in found):
            if rows == sum(len(turn.rows.asked) for turn in turns):
                self.costs.add_pass(rows, seconds)
            else:
                self.row_seconds = seconds / rows
        now = asyncio.get_running_loop().time()
        for turn, became in zip(turns, found, strict=True):
            self._absences.left(turn.waiting.tree, now)
            result = turn.waiting.result
            if result.done():
                continue
            if isinstance(became, Exception):
                result.set_exception(became)
            elif isinstance(became, HiddenStates):
                result.set_result(Computed(turn.frame, became, (), seconds))
            else:
                result.set_result(Computed(turn.frame, None, became, seconds))


def memory_lost() -> PeerLost:
    """What becomes of a session whose memory was closed under it: an engine that ended has taken it along."""
    return PeerLost("the session's keys and values are gone; open it again")


def _take_turn(waiting: _Waiting) -> _Turn | None:
    """Only now do the nodes that are still alive take memory."""
    if waiting.result.cancelled():
        return None
    if waiting.memory.closed:
        waiting.result.set_exception(memory_lost())
        return None
    placement = waiting.tree.place(waiting.frame)
    if not placement.rows.size:
        waiting.result.set_result(None)
        return None
    alive = Frame(tuple(waiting.frame.nodes[row] for row in placement.rows), placement.keep)
    hidden = waiting.hidden.only(placement.rows.tolist()) if waiting.hidden else None
    rows = TreeRows.placed(waiting.memory, alive, placement, hidden)
    return _Turn(waiting, alive, rows, _histories(waiting.tree, alive, waiting.rule))


def _allowed(matcher: Matcher | None, history: NDArray[np.int64], answer_at: int) -> NDArray[np.int64] | None:
    """What may follow `history`; None for anything: where no grammar is, or not yet, and where nothing will be committed."""
    return None if matcher is None or len(history) < answer_at else matcher.allowed(history[answer_at:])


def _pass_on(done: "asyncio.Future[Any]", result: "asyncio.Future[Any]") -> None:
    """What became of work, to who waits for it."""
    if result.done():
        return
    if done.cancelled():
        result.cancel()
    elif error := done.exception():
        result.set_exception(error)
    else:
        result.set_result(done.result())


def _time_synthetic_pass(span: Span, rows: int) -> float:
    """Return the seconds of a pass over a chain of `rows` tokens, with logits for each."""
    positions = np.arange(rows, dtype=np.int64)
    hidden = None
    if not span.starts:
        # Identical rows would all be routed to the same experts, and look too cheap.
        values = np.random.default_rng(0).random((rows, span.hidden_size), dtype=np.float32) - np.float32(0.5)
        data = values.view(np.uint16)[:, 1::2] if span.states is DType.BFLOAT16 else values.astype(span.states.value)
        hidden = HiddenStates(span.states, rows, span.hidden_size, data.tobytes())
    memory, tokens = span.reserve(rows), positions % span.vocab_size
    started = time.perf_counter()
    try:
        compute_alone(span, TreeRows(memory, positions + 1, positions, positions, (), tokens, hidden, list(range(rows))))
        return time.perf_counter() - started
    finally:
        memory.close()


def _histories(tree: StageTree, frame: Frame, rule: ChoiceRule | None) -> list[NDArray[np.int64]]:
    """For each node that wants a verdict, the tokens up to its own, where the rule looks at them."""
    wanted = [node.id for node in frame.nodes if node.wants_verdict]
    if rule is None or not rule.needs_history:
        return [NO_HISTORY] * len(wanted)
    return tree.paths(wanted)
