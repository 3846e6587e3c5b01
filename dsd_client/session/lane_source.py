"""Opens lanes for a conversation, preferring stages that have it cached, have not failed, and are not already serving it."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial

from dsd_client.capacity import KvCacheTooSmall
from dsd_client.peers.contact import PeerName
from dsd_client.peers.draft_head import usable_head
from dsd_client.peers.drafter_peer import DrafterPeer
from dsd_client.peers.pipeline_choice import RouteConstraints
from dsd_client.peers.stage import Stage, have_queues, names_of
from dsd_client.peers.swarm import WAKE_WAIT_SECONDS, Swarm
from dsd_client.peers.transfer import prefill_seconds
from dsd_client.session.absence_wait import AbsenceWait, StageAwaited
from dsd_client.session.first_session import run_first_session
from dsd_client.session.image_frames import NO_IMAGES, SessionImages
from dsd_client.session.lane_link import LaneLink
from dsd_client.session.lane_search import LaneFailures, LaneSearch, Names, is_full, is_silence
from dsd_client.session.prefix_index import PrefixIndex
from dsd_client.session.prefix_tracker import PrefixTracker
from dsd_client.session.queueing import REROUTE_SECONDS, NotAdmitted, QueueStalled, QueueWait
from dsd_client.session.warm_routing import WarmRouting
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.ids import LaneId, TokenId
from dsd_core.errors import DsdError, ErrorText, Fault, NoPeers, OutOfCapacity, TimedOut
from dsd_core.model.shape import ModelShape
from dsd_core.model.swapping import LONG_PREFIX_TOKENS
from dsd_core.network.status import unreachable
from dsd_core.pipelines.routes.load import ROUNDS
from dsd_core.pipelines.routes.routing import is_worth_migrating
from dsd_core.reporting.missing_machines import describe_outage
from dsd_core.reporting.swarm_wait import wait_for
from dsd_core.tasks import first_of
from dsd_core.wire.hidden import DType

log = logging.getLogger(__name__)

KV_HEADROOM_TOKENS = 1024
"""KV tokens reserved beyond the current context on stages whose sessions cannot grow.

Most completions are shorter, and reserved capacity is unavailable to other requests.
"""
ANSWER_TOKENS = 256
"""KV tokens reserved beyond the prompt on stages with a queue. A longer answer grows as KV cache is free."""
MIN_COMPLETION_TOKENS = 4096
"""A completion goes to a slower pipeline, or waits for an absent one, rather than be cut shorter than this."""
RESUMED_HEADROOM_SHARE = 0.25
"""The share of its context that a resumed answer reserves in addition, so that it is suspended ever more rarely."""
NODES_ARE_FULL = "the nodes are full, and too old to keep a queue"
STAGE_HANGS = "a stage answers calls but does not compute; the request goes on when it does"


@dataclass(frozen=True, slots=True)
class LaneRequest:
    """A lane for the context `text`, on another pipeline than `others`. Their peers are avoided, strictly if `is_disjoint`."""

    text: Sequence[TokenId]
    others: Collection[LaneLink] = ()
    is_disjoint: bool = False
    may_queue: bool = True
    retries_while: asyncio.Event | None = None
    """With it, any peer's failure is retried whenever the event is set. Without it, a lasting one is raised."""
    is_extra: bool = False
    """One of `others` stays, so the lane replaces none."""
    is_stalled: bool = False
    """None of `others` serves."""


class LaneSource:
    """Opens interchangeable lanes, which share a model, dtype, sampling rule and context length."""

    def __init__(
        self,
        swarm: Swarm,
        model: ModelShape,
        rule: ChoiceRule,
        positions: int,
        patience: float = 0.0,
        kept: PrefixIndex | None = None,
        *,
        uses_head: bool = False,
        prompt_tokens: int | None = None,
        images: SessionImages = NO_IMAGES,
        on_queue: Callable[[int | None], None] | None = None,
        on_wait: Callable[[str | None], None] | None = None,
        is_tool_step: bool = False,
        absence_seconds: float = 0.0,
    ) -> None:
        """Create a source of lanes with a context length of `positions` tokens.

        The first lane waits up to `patience` seconds for peers that are loading missing layers. `kept` indexes the caller's
        cached prefixes; None disables prefix caching. With `uses_head`, lanes ask for the drafts of any head they have.
        `prompt_tokens` is the length of the first prompt, for error messages. The callbacks are a conversation's options.
        A request waits at most `absence_seconds` for absent stages.
        """
        self._swarm = swarm
        self._model = model
        self._rule = rule
        self.images = images
        self._required = RouteConstraints.of(rule, images.needs)
        self._positions = min(positions, model.max_positions)
        self._prompt_tokens = prompt_tokens
        self.capacity = self._positions
        """The session's KV capacity in tokens. On stages whose sessions cannot grow, it starts smaller and is reopened."""
        self.max_cached_tokens = self.capacity
        """The longest prefix that a new lane may take from the prefix cache."""
        self._has_shrunk = False
        """Whether the swarm has lost the pipelines that `fit` found large enough for the slack."""
        self._patience = patience
        self._first: LaneLink | None = None
        """The first lane that was opened. Later lanes must use its dtype."""
        self.failures = LaneFailures()
        self.last_failure: DsdError | None = None
        self._opening = asyncio.Lock()
        """Serializes the attempts, so that each choice of stages takes the other lanes into account."""
        self._lane_lost = asyncio.Event()
        """Set when the next lane is lost. Searches then retry immediately, because its stages may have become eligible."""
        self._used: dict[PeerName, Stage] = {}
        """The stages of every lane that was begun."""
        self._next = LaneId(1)
        self._uses_head = uses_head
        self._may_be_stranger = not swarm.is_private
        """Whether the stages that remain after an absence may grant more KV cache once they have served this client."""
        self.prefixes = PrefixTracker(kept, swarm.absences, is_tool_step=is_tool_step)
        self.wait = AbsenceWait(swarm, model, absence_seconds, on_wait)
        self.warm = WarmRouting(swarm, model, self.failures, self.wait)
        self.queue = QueueWait(swarm, patience, on_queue)

    @property
    def has_opened(self) -> bool:
        """True if this source has ever opened a lane successfully."""
        return self._first is not None and self._first.is_open

    @property
    def _needed_tokens(self) -> int:
        """The KV capacity that a pipeline must offer. A replacement may lack the slack for draft branches."""
        return min(self._positions, self.capacity) if self.has_opened or self._has_shrunk else self.capacity

    def wait_counts_from(self, began: float) -> float:
        """Return the time from which a wait for a lane counts as a failure. Queues, wakes and absences have other limits."""
        return max(began, self.queue.left_at, min(self._swarm.waking_at, began + WAKE_WAIT_SECONDS), self.wait.excused_at)

    def end_request(self) -> None:
        """Forget the failures and the waits of a request, which say little about the next one."""
        self.wait.reset()
        self.wait.report(None)
        self.failures.failed, self.failures.lost_lanes, self.failures.hung = {}, {}, set()
        self.warm.returned = ()
        self.prefixes.end_request()

    def seen_by(self, drafters: Sequence[DrafterPeer] = ()) -> tuple[dict[str, str | None], ...]:
        """Describe the stages of all lanes so far, and `drafters`."""
        nodes: list[Stage | DrafterPeer] = [*self._used.values(), *drafters]
        return tuple(self._swarm.roster.reader_at(node.peer, node.address) for node in nodes if node.peer)

    async def fit(self, slack: int = 0) -> None:
        """Raise KvCacheTooSmall unless some pipeline can hold the session, and add up to `slack` tokens to its capacity.

        Call this before the first lane is opened. Draft branches get only the KV capacity that the context leaves.
        """
        least = min(self._positions, (self._prompt_tokens or self._positions) + MIN_COMPLETION_TOKENS)
        limit = await self.wait.outlast(partial(self._checked_context_length, least), replace(self._required, tokens=least))
        self.capacity = self.max_cached_tokens = min(self._positions + slack, limit)

    async def _checked_context_length(self, least: int = 0) -> int:
        """Return the context length. While an absence has shortened it below `least`, the request is not at fault."""
        limit = await self._swarm.context_length(self._model, self._required, patience=self._patience)
        usual = self._swarm.usual_context
        if limit < least <= usual.tokens and self._may_be_stranger:
            for_prompt = (self._prompt_tokens or least) + 1
            self._may_be_stranger = not await run_first_session(self._swarm, self._rule, self._required, least, for_prompt)
            limit = await self._swarm.context_length(self._model, self._required, patience=self._patience)
        if limit < least and limit < usual.tokens and (self._prompt_tokens or least) <= usual.tokens:
            awaited = [each for name, each in self._swarm.absences.awaited().items() if name in usual.stages]
            if (seconds := max((self.wait.seconds_left([each]) for each in awaited), default=0.0)) > 0:
                raise StageAwaited(ErrorText.of(usual.refusal(limit)), seconds)
            if limit <= (self._prompt_tokens or 0) < usual.tokens:
                raise usual.refusal(limit)
        if self._positions > limit:
            raise KvCacheTooSmall.of_session(self._positions, limit, self._prompt_tokens, self._model.max_positions)
        return limit

    async def begin(self, text: Sequence[TokenId] = ()) -> LaneLink:
        """Start the first lane without waiting for KV cache reservations, which cuts one round trip from TTFT.

        If a stage refuses, `open_first` takes over. A pipeline that has cached most of the prompt `text` may be preferred to a
        faster one. If none is known and the prompt is long, this waits for a prefix cache lookup.
        """
        stages = await self.wait.outlast(partial(self._choose, LaneRequest(text)), self._wishes(()))
        self.wait.report(None)
        length = self.prefixes.indexed_tokens(stages, text)
        if self._must_queue(stages, text) or self.prefixes.must_look_up(stages, text, length):
            return await self.open_first(text, stages)
        return self._begin(stages, text, text[:length], is_expected=length > 0).expect_frames()

    async def open_first(self, text: Sequence[TokenId] = (), first: tuple[Stage, ...] = ()) -> LaneLink:
        """Open a lane for a caller that has no other, trying the pipeline `first` before any routing."""

        async def wanted() -> LaneRequest:
            return LaneRequest(text)

        return await self.open(wanted, first)

    async def open(self, wanted: Callable[[], Awaitable[LaneRequest]], first: tuple[Stage, ...] = ()) -> LaneLink:
        """Retry until a lane opens or the search gives up. The conversation goes on, so each attempt asks what is `wanted`."""
        began = time.perf_counter()
        search = LaneSearch(self.failures, began, first)
        link = None
        while link is None:
            lane_lost = self._lane_lost
            try:
                async with self._opening:
                    request = await wanted()
                    with self.wait.attempting(self._wishes(()), reports=request.retries_while is None):
                        link = await self._attempt(search, request)
            except DsdError as error:
                if _is_final(error):
                    raise
                if request.retries_while is not None:
                    await self._back_off(search, error, lane_lost, request)
                    await request.retries_while.wait()
                    continue
                self.wait.stall(began)
                if await self.wait.pause(error, self._wishes(())):
                    search.end_sweep()
                    continue
                now, excused_until = time.perf_counter(), self.wait_counts_from(began)
                pause = search.pause_of_first_lane(error, now, self._patience, excused_until, routing_waits=not self.has_opened)
                if pause is None:
                    if isinstance(error, OutOfCapacity) and not is_full(error):
                        await self._checked_context_length()  # The refusal may have revealed a lower limit.
                    raise unreachable(error) from None
                if not have_queues(search.preferred):
                    self.wait.report(NODES_ARE_FULL)
                await asyncio.sleep(pause)
        self.wait.report(None)
        self.queue.resumes, self.queue.false_admissions = b"", 0
        return link

    async def _attempt(self, search: LaneSearch, request: LaneRequest) -> LaneLink | None:
        """Try the next pipeline, and return None if it fails. Once all have failed, raise the preferred one's error."""
        others, text = request.others, request.text
        # A lane that is too small is replaced by a larger one, possibly on the same stages.
        taken = {names_of(link.stages): _taken(link) for link in others if link.capacity >= self._needed_tokens}
        for link in others if request.is_stalled else ():
            if names_of(link.stages) in taken and link.lane not in self.failures.lost_lanes.get(names_of(link.stages), ()):
                self.failures.blame(link.stages, was_silent=True, lane=link.lane)
        lane_lost, unusable = self._lane_lost, {*taken, *search.tried, *self.failures.refused}
        best = search.preferred or await self._choose(request, unusable)
        if request.is_stalled and others and request.retries_while and not request.retries_while.is_set():
            raise _taken(next(iter(others)))  # An overdue lane has recovered during the probes.
        if lane_lost.is_set():  # Its pipeline may be the best one now.
            return None
        attempt = search.next_attempt(best, taken, may_queue=request.may_queue, looks_full=self._must_queue(best, text))
        if attempt is None:
            return None
        stages, names = attempt.stages, names_of(attempt.stages)
        if request.is_disjoint and (shared := [link for link in others if set(names) & set(names_of(link.stages))]):
            raise _taken(shared[0])
        try:
            opening = self._open_in_turn(stages, request) if attempt.queues else self._open_at_once(stages, text)
            if self.warm.passed_over is None:
                return await opening
            return await first_of(opening, self.warm.until_back(lambda: 0))  # A cold pipeline may open slowly.
        except DsdError as error:
            if _is_final(error):
                raise
            search.tried[names] = error
            if isinstance(error, TimedOut) and names == self.warm.returned:
                self.failures.hung.add(names)
            self._swarm.note_refusal(stages, self._capacity_on(stages, text), error)
            self._blame(stages, error)
            return None

    async def _back_off(self, search: LaneSearch, error: DsdError, lane_lost: asyncio.Event, request: LaneRequest) -> None:
        is_news = not request.others and not search.backoff
        log.log(logging.WARNING if is_news else logging.DEBUG, "waiting for other peers: %s", error)
        hangs = request.is_stalled and search.has_tried_all and is_silence(error) and self.failures.lost_lanes
        awaited = StageAwaited(STAGE_HANGS, self.wait.seconds_left(())) if hangs else error
        seconds = search.pause_of_further_lane()
        if not lane_lost.is_set():  # Otherwise the search has avoided that lane, and would hide why it failed.
            self.last_failure = error

        async def pause() -> bool:
            is_awaited = request.is_stalled or isinstance(error, StageAwaited)
            if not (is_awaited and await self.wait.pause(awaited, self._wishes(request.others), reports=False)):
                await asyncio.sleep(seconds)
            return False

        if await first_of(lane_lost.wait(), pause()):
            search.backoff = 0.0

    async def _open_at_once(self, stages: tuple[Stage, ...], text: Sequence[TokenId]) -> LaneLink:
        return await self._begin(stages, text, text[:-1]).opened()

    def _must_queue(self, stages: Sequence[Stage], text: Sequence[TokenId]) -> bool:
        tokens = self._reserved_tokens(text)
        return have_queues(stages) and any(self._swarm.load.of(stage, tokens).is_full for stage in stages)

    async def _open_in_turn(self, stages: tuple[Stage, ...], request: LaneRequest) -> LaneLink:
        text, names, began = request.text, names_of(stages), time.perf_counter()

        def begin(session_id: bytes) -> LaneLink:
            return self._begin(stages, text, text[:-1], session_id=session_id)

        async def open_elsewhere(still_seconds: float) -> LaneLink | None:
            passed_over, unusable = self.warm.passed_over, [names_of(link.stages) for link in request.others]
            if hangs := still_seconds >= REROUTE_SECONDS:
                self.wait.stall(time.perf_counter() - still_seconds)
                self.failures.blame(stages, was_silent=True)
                self.failures.hung.add(names)
                unusable.append(names)
            try:
                async with asyncio.timeout(REROUTE_SECONDS):
                    best = await self._choose(request, unusable)
            finally:
                self.warm.passed_over = passed_over  # `request` may be outdated, and the wait for that pipeline goes on.
            if hangs and names_of(best) not in (*unusable, *self.failures.hung):
                raise QueueStalled(still_seconds)
            is_free = names_of(best) != names and not self._must_queue(best, text)
            return await self._open_at_once(best, text) if is_free else None

        absence_seconds = self.wait.seconds_left(()) if self.failures.lost_lanes else None
        try:
            tokens = self._reserved_tokens(text)
            return await self.queue.open(stages, tokens, begin, open_elsewhere, request.others, absence_seconds)
        except QueueStalled as stall:
            began += stall.seconds  # That time counts as an absence.
            raise
        finally:
            self.wait.excuse(max(0.0, self.queue.left_at - began))

    async def what_is_missing(self) -> str | None:
        """Return the machines or layers that the model lacks according to the peer list, or None if that shows no gap."""
        try:
            listing = await self._swarm.roster.listing_of(self._model)
        except DsdError:
            return None
        if outage := self._swarm.roster.informants.silence or describe_outage(self._model, listing.records, listing.departed):
            return outage
        wait = wait_for(model, listing.records) if (model := listing.held(self._model)) else None
        return wait.message if wait else None

    async def has_faster_pipeline(self, link: LaneLink, tokens: int = 0) -> bool:
        """Return whether another pipeline is now enough faster than that of `link` to justify prefilling `tokens` there."""
        try:
            await self._swarm.remeasure(link.stages, times=1)  # Routing does not wait to measure stages in use.
            stages = await self._choose(LaneRequest((), [link], is_extra=True))
        except DsdError as error:
            if error.fault < Fault.PEER:
                raise
            return False
        if names_of(stages) == names_of(link.stages):
            return False  # The same peers at other addresses would hold the session twice.
        there, here = self._swarm.traversal_seconds(stages), self._swarm.traversal_seconds(link.stages)
        there += prefill_seconds(stages, tokens) / ROUNDS
        delay_there, delay_here = (self._swarm.load.delay_seconds(each, 0) for each in (stages, link.stages))
        # Load alone moves nobody: all sessions of a busy stage would move together.
        return is_worth_migrating(there, than=here) and is_worth_migrating(there + delay_there, than=here + delay_here)

    def exclusion_of(self, link: LaneLink) -> DsdError | None:
        """Return the reason if a stage of an open lane has been revoked or banned since it was chosen."""
        return self._swarm.exclusion_of(link.stages)

    def lost(self, link: LaneLink, error: DsdError, *, is_answering: bool = False) -> None:
        """Record a lane's failure and blame its pipeline, unless a prefix cache miss may be the only cause."""
        self.last_failure = error
        self._lane_lost.set()
        self._lane_lost = asyncio.Event()
        if not is_full(error):
            self.prefixes.left(link)
        if is_answering and link.is_open:
            self.queue.resumes = link.session_id
        if is_full(error) and link.is_open and have_queues(link.stages):
            self.failures.suspended_on = tuple(link.stages)
            return None
        if not isinstance(error, OutOfCapacity) and link.held[0] and not link.answered.is_set():
            self.prefixes.doubt(link)
            if not link.is_open:
                return self._swarm.invalidate_pipelines()
            self.prefixes.failed_resumes += not (is_silence(error) and self._may_be_outage(link))
        if not link.is_open:
            self.failures.refused = {names_of(link.stages): error}
            self._swarm.note_refusal(link.stages, link.capacity, error)
        self._blame(link.stages, error, link.lane if link.is_open else None)

    def _may_be_outage(self, link: LaneLink) -> bool:
        """Return whether to put a resumed lane's silence down to its machines or links, rather than to its prefix."""
        was_away = any(self._swarm.absences.missed_at(stage.name) > stage.described_at for stage in link.stages)
        is_long = len(link.held[0]) >= LONG_PREFIX_TOKENS
        return was_away or (is_long and self.wait.seconds_left((), prefill_seconds(link.stages, len(link.held[0]))) > 0)

    def _blame(self, stages: Sequence[Stage], error: DsdError, lane: LaneId | None = None) -> None:
        self.failures.blame(stages, was_silent=is_silence(error), lane=lane)
        self._swarm.invalidate_pipelines()

    def _wishes(self, others: Collection[LaneLink]) -> RouteConstraints:
        failed = self.failures.suspects(self._swarm.absences)
        serving = frozenset(name for link in others for name in names_of(link.stages))
        return replace(self._required, tokens=self._needed_tokens, dtype=self._dtype(others), failed=failed, serving=serving)

    async def _choose(self, request: LaneRequest, unusable: Collection[Names] = ()) -> tuple[Stage, ...]:
        """Return the pipeline that is expected to finish first, given its load and what it has cached of the request."""
        text, wishes, tokens = request.text, self._wishes(request.others), self._reserved_tokens(request.text)
        patience = 0.0 if self.has_opened else self._patience
        without_slack = replace(wishes, tokens=self._positions)
        try:
            stages = await self._swarm.pipeline(self._model, wishes, patience=patience, reserved_tokens=tokens)
        except DsdError:
            if wishes.tokens <= self._positions or not self._swarm.absences.has_pipeline(self._model.num_layers, without_slack):
                raise
            self._has_shrunk = True
            return await self._choose(request, unusable)
        if (informed := self._wishes(request.others)).failed < wishes.failed:  # The probes have shown which stage is silent.
            wishes, stages = informed, self._swarm.reselect(stages, informed, tokens)
        if request.is_extra:
            return stages
        return self.warm.choose(stages, await self.prefixes.known(text, stages, wishes), wishes, tokens, unusable)

    def _dtype(self, others: Collection[LaneLink]) -> DType | None:
        alike = [*others, *([self._first] if self._first is not None and self._first.is_open else [])]
        return alike[0].stages[0].dtype if alike else None

    def _begin(
        self,
        stages: tuple[Stage, ...],
        text: Sequence[TokenId],
        beginning: Sequence[TokenId] = (),
        *,
        is_expected: bool = False,
        session_id: bytes = b"",
    ) -> LaneLink:
        """Start opening a lane for the context `text`, whose prefix `beginning` may be cached on the stages."""
        lane, self._next = self._next, LaneId(self._next + 1)
        beginning = beginning[: min(self.max_cached_tokens, self.warm.max_cached_tokens(stages))]
        self._used |= {stage.name: stage for stage in stages}
        keeping = self.prefixes.begin(stages, beginning, is_expected=is_expected)
        head = usable_head(stages) if self._uses_head else None
        capacity = self._capacity_on(stages, text)
        link = LaneLink(
            lane, stages, self._rule, capacity, keeping=keeping, head=head, images=self.images,
            reserved_tokens=self._reserved_tokens(text), session_id=session_id,
        )  # fmt: skip
        link.on_close(self._swarm.load.add(stages))
        if not self.has_opened:
            self._first = link
        return link

    def _reserved_tokens(self, text: Sequence[TokenId]) -> int:
        """Return the KV tokens that a lane for the context `text` reserves on stages with a queue."""
        headroom = ANSWER_TOKENS + (int(RESUMED_HEADROOM_SHARE * len(text)) if self.has_opened else 0)
        return min(self._needed_tokens, len(text) + headroom)

    def _capacity_on(self, stages: Sequence[Stage], text: Sequence[TokenId]) -> int:
        grows = all(stage.description.sessions_grow for stage in stages)
        limits = [stage.max_session_tokens for stage in stages if stage.max_session_tokens is not None]
        capacity = max(self._needed_tokens, min([self.capacity, *limits]))
        return capacity if grows else min(capacity, len(text) + KV_HEADROOM_TOKENS)


def _is_final(error: DsdError) -> bool:
    return error.fault < Fault.PEER or isinstance(error, NotAdmitted)


def _taken(link: LaneLink) -> NoPeers:
    route = " -> ".join(link.route)
    return NoPeers(f"there is no pipeline besides {route}", "start more nodes")
