"""The I/O driver of a session: it performs the session's actions on lanes and a drafter, and feeds the results back.

    verdicts, drafts, lanes found and lost, deadlines --> session.step --> send, draft, emit, open and close lanes

A step's frames reach gRPC first. Deadlines, the output and the session's own upkeep follow, while the stages compute.
Events are handled as they arrive, however slowly the output is consumed. The session can be replayed from this module's
DEBUG log. `open_lanes.py` watches and closes the lanes, and `lane_source.py` performs the actions of the search for them.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVarTuple

from dsd_client.swarm.drafters.remote import peers_behind, swarm_drafter_in
from dsd_client.swarm.failover.timers import POLL_SECONDS
from dsd_client.swarm.peers.pipeline_costs import leads_on_own_cores
from dsd_client.swarm.peers.stage import Stage, are_near
from dsd_client.swarm.plugins.runner import PluginRunner
from dsd_client.swarm.session.alarm import Alarm
from dsd_client.swarm.session.audit_arbiter import Arbiter
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_client.swarm.session.open_lanes import OpenLanes
from dsd_core.errors import ProtocolError
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.drafting.contexts import Contexts, compute_seconds
from dsd_core.speculation.events import (
    Action,
    Ask,
    CloseLane,
    CommittedToken,
    Draft,
    Emit,
    Event,
    Finish,
    FinishReason,
    HeadDrafted,
    Judge,
    Judged,
    LaneLost,
    LanePrefilled,
    LaneWaiting,
    OpenLane,
    Prune,
    Send,
    Stop,
    Tick,
    VerdictsArrived,
)
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.prefix import packed
from dsd_core.speculation.session import Session
from dsd_core.system.tasks import TaskSet, run_shielded
from dsd_engine.drafters.local import SessionDrafter

log = logging.getLogger(__name__)

Given = TypeVarTuple("Given")


class Conversation:
    """Drives one session through any number of requests. Use `async with`; it owns the lanes, drafter and plug-ins.

    It starts on `link` and opens further lanes from `source` on demand. It fails if no lane serves when the source's
    budget for waiting runs out. It cannot be reused after an error.
    """

    def __init__(
        self,
        session: Session,
        link: LaneLink,
        source: LaneSource,
        drafter: SessionDrafter | None,
        plugins: PluginRunner,
        *,
        arbiter: Arbiter | None = None,
        on_prefill: Callable[[int, int], None] | None = None,
    ) -> None:
        self.session = session
        self.finish_reason: FinishReason | None = None
        self.stages = link.stages
        """The stages of the current or most recent leading lane."""
        self.route = link.route
        """The addresses of those stages."""
        self.activations = link.activations
        """The format of the hidden states on each of that lane's hops."""
        self.heard: dict[LaneId, tuple[Stage, ...]] = {}
        """The stages of each lane that has returned verdicts for the current request."""
        self.images = source.images
        self.plugins = plugins
        self._source = source
        self._drafter = drafter
        self._budget = source.wait.budget
        self._loop = asyncio.get_running_loop()
        self._now = self._loop.time
        self._on_prefill = on_prefill
        self._is_reporting_wait = False
        self._committed: list[CommittedToken] = []
        """The committed tokens of the current completion that have not been yielded yet."""
        self._asked = object()
        """A marker that identifies the current or most recent request."""
        self._failure: Exception | None = None
        self._output_ready = asyncio.Event()
        """The event is set when new tokens, the end of the completion or a failure is ready for the consumer."""
        self._alarm = Alarm(self._on_timer)
        self._upkeep: asyncio.Handle | None = None
        """The pending call of `_keep_up`."""
        self.lanes = OpenLanes(session, link, source, drafter, arbiter, self._on_event, self._start)
        self._links = self.lanes.links
        self._may_draft = link.answered if are_near(link.stages) and not leads_on_own_cores(link.stages) else link.begun
        """The event is set once drafting may start. Near stages may be on this machine, so that is after the first verdict,
        unless the policy knows when these cores are idle."""
        self._tasks = TaskSet()
        self._alive_at = self._now()
        """When the request last advanced, or got a keepalive."""
        self._furthest_prefill = 0
        """The most tokens that any lane has prefilled since the last commit."""
        self._last_commit: tuple[LaneId, float] | None = None
        """The lane and the time of the request's latest tokens."""

    @property
    def drafter_name(self) -> str:
        """The name of the drafter, or "" if there is none."""
        return self._drafter.name if self._drafter is not None else ""

    @property
    def seen_by(self) -> tuple[dict[str, str | None], ...]:
        return self._source.seen_by(peers_behind(self._drafter))

    async def __aenter__(self) -> "Conversation":
        for link in self._links.values():
            self.lanes.follow(link)
            self._step(self.lanes.opened(link))
        return self

    async def __aexit__(self, *_: object) -> None:
        await run_shielded(self._end())

    async def _end(self) -> None:
        for task in self._tasks:
            task.cancel()
        while self._tasks:
            await asyncio.wait(self._tasks)
        if self._upkeep is not None:
            self._upkeep.cancel()
        self._alarm.stop()
        await self.lanes.close_all()
        if self._drafter is not None:
            await self._drafter.close()
        await self.plugins.close()

    async def answer(
        self,
        prompt: Sequence[int],
        max_new_tokens: int,
        end_tokens: frozenset[TokenId] = frozenset(),
        zones: Zones | None = None,
        is_exact: bool = False,
        *,
        is_resumed: bool = False,
    ) -> AsyncGenerator[tuple[CommittedToken, ...], None]:
        """Generate tokens after `prompt`, which is the whole context, and yield them as they are committed.

        `is_resumed` says that `prompt` ends with the last request's output, which goes on. Closing the iterator early cancels
        the request and leaves the conversation usable. Failures raise DsdError.
        """
        self.finish_reason = self._last_commit = None
        if not is_resumed:
            self.heard.clear()
            self._note_request()
        self._note_progress()
        tokens = packed(prompt)
        self._act(Ask(tokens, max_new_tokens, end_tokens, zones, is_exact))
        self.lanes.unshared_prompt = () if is_resumed else tokens
        asked = self._asked = object()
        self._committed.clear()
        try:
            while self.finish_reason is None or self._committed:
                if self._committed:
                    committed, self._committed = tuple(self._committed), []
                    yield committed
                elif self._failure is not None:
                    raise self._failure
                else:
                    await self._output_ready.wait()
                    self._output_ready.clear()
        finally:
            if self._asked is asked:  # An abandoned iterator may be finalized during a later request.
                self._act(Stop(FinishReason.CANCELLED))
                self._committed.clear()

    def _note_request(self) -> None:
        for link in self._links.values():
            link.note_request()
        if remote := swarm_drafter_in(self._drafter):
            remote.note_request()

    def _on_event(self, event: Event) -> None:
        """Handle an event, and forward any exception to the consumer of the completion."""
        try:
            self._act(event)
        except Exception as error:  # Bugs must reach the consumer too, or it would wait forever.
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._output_ready.set()

    def _act(self, event: Event) -> None:
        was_stalled = isinstance(event, LaneWaiting) and not self.session.has_serving_lane
        self._perform_all(self._step(event))
        if isinstance(event, LaneWaiting) and self.session.has_serving_lane:
            self._alive_at = self._now()
            if was_stalled:
                self._budget.stop_timeout()
        if not isinstance(event, LanePrefilled):
            return
        if (reached := self.session.furthest_prefill) > self._furthest_prefill:  # A long prefill outlasts the timeout.
            self._note_progress(reached)
        if self._on_prefill and (done := self.session.prefilled_tokens()) is not None:
            self._on_prefill(done, len(self.session.tree.tokens))

    def _note_progress(self, prefilled_tokens: int = 0) -> None:
        self._furthest_prefill, self._alive_at = prefilled_tokens, self._now()
        self._budget.resume(self._alive_at)

    def _perform_all(self, actions: Sequence[Action]) -> None:
        for action in actions:
            self._perform(action)
        if self._upkeep is None:  # It runs after the tasks that the actions have woken to send and to draft.
            self._upkeep = self._loop.call_soon(self._keep_up)

    def _keep_up(self) -> None:
        """Do what the latest steps' frames did not need."""
        self._upkeep = None
        if self._committed:
            self._output_ready.set()
        try:
            self.session.settle()
        except Exception as error:  # as in `_on_event`
            self._fail(error)
        if self.session.lacks_lane:
            self.lanes.is_lacking.set()
        else:
            self.lanes.is_lacking.clear()
        if self.session.answering:
            self._set_alarm()
        else:
            self._alarm.stop()

    def _set_alarm(self) -> None:
        due = self.session.deadline
        if not self.session.has_serving_lane:
            self._note_stall()
            due = time.perf_counter() + min(self._budget.deadline - self._now(), POLL_SECONDS)  # It may move any time.
        if due is None:
            self._alarm.stop()
        else:
            self._alarm.set(due)

    def _perform(self, action: Action) -> None:
        match action:
            case Send():
                self.lanes.send(action)
            case Prune():
                if link := self._links.get(action.lane):
                    link.prune(action.nodes)
            case Draft():
                self._start(self._draft, action, self.session.tree.contexts(action.parents, action.group_size))
            case Judge():
                self._start(self._judge, action)
            case OpenLane():
                self._start(self.lanes.open, action.replica)
            case CloseLane():
                if link := self._links.get(action.lane):
                    self._source.prefixes.left(link)
                self.lanes.close(action.lane)
            case Finish():
                self.finish_reason = action.reason
                self._source.end_request()
                self._output_ready.set()
            case Emit():
                if (judge := action.tokens[0].judge) in self._links:
                    self._source.advanced(self._links[judge])
                    self._time_commit(self._links[judge], len(action.tokens))
                    if self.lanes.unshared_prompt:
                        self._source.prefixes.prefilled(self._links[judge], self.lanes.unshared_prompt[:-1])
                self.lanes.unshared_prompt = ()
                self._note_progress()
                self._committed += action.tokens

    def _time_commit(self, link: LaneLink, tokens: int) -> None:
        earlier, now = self._last_commit, self._now()
        self._last_commit = link.lane, now
        if earlier is not None and earlier[0] == link.lane:  # Otherwise the time includes a prefill.
            self._source.decoded(link, tokens, now - earlier[1])

    def _step(self, event: Event) -> list[Action]:
        try:
            actions = self.session.step(event, time.perf_counter())  # The loop's clock may have only millisecond resolution.
        except ProtocolError as error:
            if not isinstance(event, VerdictsArrived | HeadDrafted):
                raise
            self.lanes.lose(event.lane, error)
            return self._step(LaneLost(event.lane))
        log.debug("%s -> %s", event, actions)
        if isinstance(event, VerdictsArrived):
            if self.lanes.trace:
                self.lanes.trace.answered(event)
            if event.lane not in self.heard and (link := self._links.get(event.lane)):
                self.heard[event.lane] = tuple(link.stages)
        if (leading := self.session.leading) in self._links:
            link = self._links[leading]
            self.stages, self.route, self.activations = link.stages, link.route, link.activations
        return actions

    def _on_timer(self) -> None:
        """Handle the timer: tick the session, or fail if it has had no lane for too long."""
        if self.session.has_serving_lane:
            self._on_event(Tick())
        elif self._now() < self._budget.deadline:
            self._set_alarm()
        else:
            self._fail(self._budget.error())

    def _note_stall(self) -> None:
        self._budget.stall(self._now(), since=self._alive_at)
        if self._source.wait.has_reader and not self._is_reporting_wait:
            self._is_reporting_wait = True
            self._start(self._report_wait)

    async def _report_wait(self) -> None:
        """Say what the swarm lacks while no lane serves. The search for a lane learns that later: it probes a lost machine."""
        is_waiting = True
        while is_waiting:
            await asyncio.sleep(POLL_SECONDS)
            reason = await self._source.wait.what_is_missing() if not self.session.has_serving_lane else None
            is_waiting = self.session.answering and not self.session.has_serving_lane
            if not is_waiting or (reason := reason or self._source.wait.reason):
                self._source.wait.report(reason if is_waiting else None)
        self._is_reporting_wait = False

    async def _draft(self, draft: Draft, contexts: Contexts) -> None:
        """Ask the drafter. While its drafts only lead to another request, go on here, which saves a turn of the event loop."""
        assert self._drafter is not None, "a policy that drafts comes with a drafter"
        await self._may_draft.wait()
        while True:
            proposals = await self._drafter.propose(contexts, steps=draft.steps, candidates=draft.candidates, least=draft.least)
            actions = self._step(draft.answered(proposals, compute_seconds(proposals)))
            if len(actions) != 1 or not isinstance(actions[0], Draft):
                return self._perform_all(actions)
            draft, contexts = actions[0], self.session.tree.contexts(actions[0].parents)
            self._set_alarm()

    async def _judge(self, judge: Judge) -> None:
        assert self.session.acceptance is not None, "only relaxed acceptance asks for rulings"
        ruling = await self.plugins.call("acceptance", partial(self.session.acceptance.judge, judge.draft))
        self._act(Judged(judge.node, ruling))

    def _start(self, work: Callable[[*Given], Coroutine[Any, Any, None]], *given: *Given) -> None:
        self._tasks.start(self._report(work, *given))

    async def _report(self, work: Callable[[*Given], Coroutine[Any, Any, None]], *given: *Given) -> None:
        try:
            await work(*given)
        except Exception as error:
            self._fail(error)
