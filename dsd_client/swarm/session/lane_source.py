"""Opens the lanes of a conversation. It performs the actions of a `PipelineSearch`, and tells that what has come of them."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from dsd_client.swarm.capacity import KvCacheTooSmall
from dsd_client.swarm.failover.events import (
    Fail,
    InQueue,
    LaneFound,
    LeaveAttempt,
    NoRoute,
    Open,
    PipelineOption,
    Probe,
    Race,
    RaceProgress,
    Routed,
    StageAwaited,
    Suspended,
    Wait,
    Wanted,
)
from dsd_client.swarm.failover.health import Answered, LaneFailed, RequestEnded, Route
from dsd_client.swarm.failover.search import PipelineSearch
from dsd_client.swarm.failover.sweep import is_full
from dsd_client.swarm.failover.timers import BLIP_SECONDS
from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.drafter_peer import DrafterPeer
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints
from dsd_client.swarm.peers.pipeline_costs import usable_head
from dsd_client.swarm.peers.stage import Decoding, Names, Stage, are_near, is_pipeline, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.transfer import prefill_seconds
from dsd_client.swarm.session.first_session import run_first_session
from dsd_client.swarm.session.image_frames import NO_IMAGES, SessionImages
from dsd_client.swarm.session.lane_failures import failure_of, hang_of, is_silence, stall_of
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.prefix_tracker import PrefixTracker
from dsd_client.swarm.session.queueing import NotAdmitted, QueueWait
from dsd_client.swarm.session.waiting import RequestWait, now
from dsd_core.errors import DsdError, ErrorText, Fault, NoPeers, OutOfCapacity, Refused, TimedOut
from dsd_core.network.status import unreachable, unreached_address
from dsd_core.planning.routes.load import ROUNDS
from dsd_core.planning.routes.routing import is_worth_migrating
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.system.tasks import first_of
from dsd_core.wire.hidden import DType
from dsd_engine.model.shape import ModelShape
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS

log = logging.getLogger(__name__)

ANSWER_TOKENS = 256
"""KV tokens reserved beyond the prompt. A longer answer grows as KV cache is free."""
MIN_COMPLETION_TOKENS = 4096
"""A completion goes to a slower pipeline, or waits for an absent one, rather than be cut shorter than this."""
RESUMED_HEADROOM_SHARE = 0.25
"""The share of its context that a resumed answer reserves in addition, so that it is suspended ever more rarely."""


@dataclass(frozen=True, slots=True)
class LaneRequest:
    """A lane for the context `text`, on another pipeline than `others`. Their peers are avoided, strictly if `is_disjoint`."""

    text: Sequence[TokenId]
    others: Collection[LaneLink] = ()
    retries_while: asyncio.Event | None = None
    """A failed search goes on only while this is set."""
    is_disjoint: bool = False
    is_extra: bool = False
    """Whether one of `others` stays, so that the lane replaces none."""
    is_stalled: bool = True
    """Whether none of `others` serves."""
    is_at_once: bool = False
    """The lane is returned before it is open, unless it has to queue or to look up a prefix."""


class _QueueLeft(Exception):
    """The request gives up its place for another pipeline, which may need what it has reserved."""


class LaneSource:
    """Opens interchangeable lanes, which share a model, dtype, sampling rule and context length."""

    def __init__(
        self,
        swarm: Swarm,
        model: ModelShape,
        rule: ChoiceRule,
        positions: int,
        wait: RequestWait | None = None,
        kept: PrefixIndex | None = None,
        *,
        head_rule: ChoiceRule | None = None,
        prompt_tokens: int | None = None,
        images: SessionImages = NO_IMAGES,
        on_queue: Callable[[int | None], None] | None = None,
        is_tool_step: bool = False,
        boundaries: Sequence[int] = (),
        decoding: Decoding = ANY.decoding,
    ) -> None:
        """Create a source of lanes with a context length of `positions` tokens.

        `kept` indexes the caller's cached prefixes; None disables prefix caching. With a `head_rule`, lanes that have a head
        ask for its drafts, and sample by that rule. `prompt_tokens` is the length of the first prompt, for error messages.
        """
        self._swarm = swarm
        self._model = model
        self._rule = rule
        self.images = images
        self._required = replace(RouteConstraints.of(rule, images.needs), decoding=decoding)
        self._positions = min(positions, model.max_positions)
        self._prompt_tokens = prompt_tokens
        self.capacity = self._positions
        """The session's KV capacity in tokens."""
        self.max_cached_tokens = self.capacity
        """The longest prefix that a new lane may take from the prefix cache."""
        self._has_shrunk = False
        """Whether the swarm has lost the pipelines that `fit` found large enough for the slack."""
        self._first: LaneLink | None = None
        """The first lane that was opened. Later lanes must use its dtype."""
        self.wait = wait or RequestWait(swarm, model, 0.0)
        self._searches = self.wait.search, self.wait.new_search()
        """The second one finds replicas, which may never exist. It must not hold up the first."""
        self._routed: dict[Route, tuple[Stage, ...]] = {}
        self._cached_tokens: dict[Names, int] = {}
        self._advancing: set[LaneId] = set()
        """The lanes that have delivered a token since they last stalled."""
        self.races: dict[LaneId, Race] = {}
        self._has_warned = False
        self._opening = asyncio.Lock()
        """Serializes the attempts, so that each choice of stages takes the other lanes into account."""
        self._lane_lost = asyncio.Event()
        """The next loss of a lane sets this event. Searches then retry at once, since its stages may be eligible again."""
        self._used: dict[PeerName, Stage] = {}
        """The stages of every lane that was begun."""
        self._next = LaneId(1)
        self._head_rule = head_rule
        self._may_be_stranger = not swarm.is_private
        """Whether the stages that remain after an absence may grant more KV cache once they have served this client."""
        self.prefixes = PrefixTracker(kept, swarm.stages, is_tool_step=is_tool_step, boundaries=boundaries)
        self.queue = QueueWait(swarm, self.wait.budget.timeout, on_queue)

    @property
    def has_opened(self) -> bool:
        """True if this source has ever opened a lane successfully."""
        return self._first is not None and self._first.is_open

    @property
    def _needed_tokens(self) -> int:
        """The KV capacity that a pipeline must offer. A replacement may lack the slack for draft branches."""
        return min(self._positions, self.capacity) if self.has_opened or self._has_shrunk else self.capacity

    def end_request(self) -> None:
        """Forget the failures and the waits of a request, which say little about the next one."""
        self._tell(RequestEnded(self.wait.witness))
        self.wait.report(None)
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
        limit, usual = await self._swarm.context_length(self._model, self._required), self._swarm.usual_context
        if limit < least <= usual.tokens and self._may_be_stranger:
            for_prompt = (self._prompt_tokens or least) + 1
            self._may_be_stranger = not await run_first_session(self._swarm, self._rule, self._required, least, for_prompt)
            limit = await self._swarm.context_length(self._model, self._required)
        if limit < least and limit < usual.tokens and (self._prompt_tokens or least) <= usual.tokens:
            awaited = self._swarm.stages.awaited(usual.stages)
            if (seconds := max((self.wait.budget.seconds_left(now(), each.since) for each in awaited), default=0.0)) > 0:
                raise StageAwaited(ErrorText.of(usual.refusal(limit)), seconds)
            if limit <= (self._prompt_tokens or 0) < usual.tokens:
                raise usual.refusal(limit)
        if self._positions > limit:
            raise KvCacheTooSmall.of_session(self._positions, limit, self._prompt_tokens, self._model.max_positions)
        return limit

    async def begin(self, text: Sequence[TokenId] = ()) -> LaneLink:
        """Start the first lane without waiting for KV cache reservations, which cuts one round trip from TTFT.

        If a stage refuses, the search goes on. A pipeline that has cached most of the prompt `text` may be preferred to a
        faster one. If none is known and the prompt is long, this waits for a prefix cache lookup.
        """
        return await self.open_first(text, is_at_once=True)

    async def open_first(self, text: Sequence[TokenId] = (), *, is_at_once: bool = False) -> LaneLink:
        """Open a lane for a caller that has no other."""

        async def wanted() -> LaneRequest:
            return LaneRequest(text, is_at_once=is_at_once)

        return await self.open(wanted)

    async def open(self, wanted: Callable[[], Awaitable[LaneRequest]], *, is_replica: bool = False) -> LaneLink:
        """Go on until a lane opens or the search gives up. So does the conversation, so each attempt asks what is `wanted`."""
        search = self._searches[is_replica]
        while True:
            lane_lost = self._lane_lost
            async with self._opening:
                request = await wanted()
                with self.wait.attempting(self._wishes(search, ()), reports=request.retries_while is None):
                    outcome = await self._attempt(search, request)
            if isinstance(outcome, LaneLink):
                break
            if outcome and self.has_opened:
                is_news, self._has_warned = not (request.others or self._has_warned), self._has_warned or not request.others
                level = logging.WARNING if is_news else logging.DEBUG
                log.log(level, "waiting for other peers: %s", self.wait.budget.last_failure)
            if outcome:
                await first_of(lane_lost.wait(), self.wait.pause(outcome, reports=request.retries_while is None))
            if request.retries_while is not None:
                await request.retries_while.wait()
        search.step(LaneFound(), now())
        self.wait.report(None)
        self.queue.resumes, self.queue.false_admissions = b"", 0
        return outcome

    async def _attempt(self, search: PipelineSearch, request: LaneRequest) -> LaneLink | Wait | None:
        """Try the next pipeline. Return its lane, or the pause before another attempt, if any."""
        # A lane that is too small is replaced by a larger one, possibly on the same stages.
        others, lane_lost = [link for link in request.others if link.capacity >= self._needed_tokens], self._lane_lost

        def is_outdated() -> bool:
            """Return whether an overdue lane has recovered, or a lane is lost whose pipeline may be the best one now."""
            has_recovered = request.is_stalled and others and request.retries_while and not request.retries_while.is_set()
            return bool(has_recovered) or lane_lost.is_set()

        for link in others if request.is_stalled else ():
            stall = await stall_of(self.wait, link)
            if is_outdated():
                return None
            self._advancing.discard(link.lane)
            self._blame(stall)
        taken: dict[Route, DsdError] = {names_of(link.stages): _taken(link) for link in others}
        taken |= {(stage.name,): _taken(link) for link in request.others if request.is_disjoint for stage in link.stages}
        is_first = request.retries_while is None and not self.has_opened
        may_queue = request.is_stalled and not request.is_disjoint
        action = search.step(Wanted(is_first, request.is_stalled, may_queue, taken, request.is_extra), now())
        while isinstance(action, Probe):
            routed = await self._route(search, request)
            if is_outdated():
                return None
            action = search.step(routed, now())
        if isinstance(action, Fail):
            if isinstance(action.error, OutOfCapacity) and not is_full(action.error):
                await self._checked_context_length()  # The probes may have shown a lower limit.
            raise unreachable(action.error)
        if isinstance(action, Open):
            return await self._open(search, action, request)
        return action if isinstance(action, Wait) else None

    async def _route(self, search: PipelineSearch, request: LaneRequest) -> Routed | NoRoute:
        """Find the pipeline that is expected to finish first, given its load and what it has cached of the request."""
        text, tokens, began = request.text, self._reserved_tokens(request.text), now()
        try:
            best = await self._fastest(search, request)
        except DsdError as error:
            without_slack = replace(self._wishes(search, request.others), tokens=min(self._positions, self.capacity))
            stages = self._swarm.stages.pipeline_once_awake(without_slack)
            self._routed[names_of(stages)] = stages
            return self.wait.no_route(error, without_slack, began)._replace(once_awake=names_of(stages))
        wishes = self._wishes(search, request.others)
        known = self._cached_tokens = {} if request.is_extra else await self.prefixes.known(text, best, wishes)
        if usable := {names: length for names, length in known.items() if search.may_use_cache(names, now())}:
            best = self._swarm.cache_aware_pipeline(best, usable, wishes, tokens)

        def candidate(stages: tuple[Stage, ...]) -> PipelineOption:
            names, looks_full = names_of(stages), self._must_queue(stages, text)
            self._routed[names] = stages
            return PipelineOption(names, looks_full, known.get(names, 0), prefill_seconds(stages, 1))

        longer = (names for names, length in known.items() if length > known.get(names_of(best), 0))
        warm = map(self._swarm.stages.last_seen, sorted(longer, key=known.__getitem__, reverse=True))
        suited = [each for each in warm if each and is_pipeline(each) and all(map(wishes.allow, each))]
        return Routed(candidate(best), list(map(candidate, suited)))

    async def _fastest(self, search: PipelineSearch, request: LaneRequest) -> tuple[Stage, ...]:
        wishes, tokens = self._wishes(search, request.others), self._reserved_tokens(request.text)
        try:
            stages = await self._swarm.pipeline(self._model, wishes, reserved_tokens=tokens)
        except DsdError:
            without_slack = replace(wishes, tokens=self._positions)
            if wishes.tokens <= self._positions or not self._swarm.stages.has_pipeline(self._model.num_layers, without_slack):
                raise
            self._has_shrunk = True
            return await self._fastest(search, request)
        informed = self._wishes(search, request.others)  # The probes may have shown which stage is silent.
        return stages if informed.strikes == wishes.strikes else self._swarm.reselect(stages, informed, tokens)

    async def _open(self, search: PipelineSearch, action: Open, request: LaneRequest) -> LaneLink | None:
        """Open a lane, and return None if that fails, or if the search has found something better meanwhile."""
        stages, text, race, begun = self._routed[action.route], request.text, action.race, list[LaneLink]()
        # Stages that the lane shares with a pipeline that may return must keep the rest of their prefix.
        is_shared = race and not set(race.warm.route).isdisjoint(action.route)
        most = min(len(text) - 1, self._cached_tokens.get(names_of(stages), 0) if is_shared else len(text))
        patience = search.queue_patience(action.route, now())

        def begin(session_id: bytes = b"", tokens: int = most, is_expected: bool = False) -> LaneLink:
            if error := self._swarm.exclusion_of(stages):  # A queue or a wake may have taken long since they were chosen.
                raise error
            if session_id:
                search.step(InQueue(has_left=True), now())
            begun.append(self._begin(stages, text, text[:tokens], is_expected=is_expected, session_id=session_id))
            return begun[-1]

        async def open_elsewhere(still_seconds: float) -> LaneLink | None:
            search.step(InQueue(still_seconds), now())
            other = None
            with suppress(TimeoutError):
                async with asyncio.timeout(BLIP_SECONDS):
                    other = search.step(await self._route(search, request), now())
            if isinstance(other, LeaveAttempt):
                raise _QueueLeft
            return await self._open(search, other, replace(request, is_at_once=False)) if isinstance(other, Open) else None

        async def opened() -> LaneLink:
            if action.queues:
                tokens = self._reserved_tokens(text)
                return await self.queue.open(stages, tokens, begin, open_elsewhere, request.others, patience)
            length = self.prefixes.indexed_tokens(stages, text) if request.is_at_once else 0
            if request.is_at_once and not self.prefixes.must_look_up(stages, text, length):
                return begin(tokens=min(length, most), is_expected=length > 0).expect_frames()
            return await begin().opened()

        try:  # A cold pipeline may open slowly.
            link = await (first_of(opened(), self.until_back(race, lambda: 0)) if race else opened())
        except _QueueLeft:
            return None
        except DsdError as error:
            may_hang = isinstance(error, NotAdmitted) and patience is None and search.queue_patience(action.route, now())
            if may_hang and self.wait.budget.seconds_left(now()) > 0 and (hang := await hang_of(self.wait, stages)):
                self._blame(hang)
                return None
            if error.fault < Fault.PEER or isinstance(error, NotAdmitted):
                raise
            self._blame(failure_of(self.wait, stages, error, begun[-1] if begun else None))
            return None
        finally:
            if action.queues:
                search.step(InQueue(has_left=True), now())
        if race and link in begun:
            self.races[link.lane] = race
        return link

    async def until_back(self, race: Race, prefilled_tokens: Callable[[], int]) -> None:
        """Probe the warm pipeline of a race, and return only if it is back in time to be sooner."""
        began = now()
        while isinstance(action := self.wait.search.step(RaceProgress(race, prefilled_tokens(), now() - began), now()), Wait):
            await self._swarm.wait_for_change(self._model, action.seconds)
        if not isinstance(action, LeaveAttempt):
            await asyncio.Event().wait()

    def _must_queue(self, stages: Sequence[Stage], text: Sequence[TokenId]) -> bool:
        tokens = self._reserved_tokens(text)
        return any(self._swarm.load.of(stage, tokens).is_full for stage in stages)

    async def remeasure(self, stages: Sequence[Stage]) -> list[Stage]:
        """Probe a lane's stages, which routing does not wait for. One that is silent, or has moved, keeps its description."""
        probed = await self._swarm.remeasure(stages, times=1)
        return [new if new.span == old.span else old for old, new in zip(stages, probed, strict=True)]

    async def has_faster_pipeline(self, link: LaneLink, tokens: int = 0) -> bool:
        """Return whether another pipeline is now enough faster than that of `link` to justify prefilling `tokens` there."""
        try:
            stages = await self._fastest(self.wait.new_search(), LaneRequest((), [link]))
        except DsdError as error:
            if error.fault < Fault.PEER:
                raise
            return False
        if names_of(stages) == names_of(link.stages):
            return False  # The same peers at other addresses would hold the session twice.
        there, here = (self._swarm.traversal_seconds(each, self._required.decoding) for each in (stages, link.stages))
        there += prefill_seconds(stages, tokens) / ROUNDS
        delay_there, delay_here = (self._swarm.load.delay_seconds(each, 0) for each in (stages, link.stages))
        # Load alone moves nobody: all sessions of a busy stage would move together.
        return is_worth_migrating(there, than=here) and is_worth_migrating(there + delay_there, than=here + delay_here)

    def exclusion_of(self, link: LaneLink) -> DsdError | None:
        """Return the reason if a stage of an open lane has been revoked or banned since it was chosen."""
        return self._swarm.exclusion_of(link.stages)

    def advanced(self, link: LaneLink) -> None:
        """Note that a lane has delivered a token."""
        if link.lane not in self._advancing:
            self._advancing.add(link.lane)
            self._has_warned = False
            self._tell(Answered(names_of(link.stages)))

    def decoded(self, link: LaneLink, tokens: int, seconds: float) -> None:
        """Note the `seconds` that a lane took for further `tokens` of an answer, if routing has hidden its distance."""
        stage = link.stages[0]
        may_decode_ahead = len(link.stages) == 1 and stage.description.decodes_ahead and self._required.decoding.allows_ahead
        if may_decode_ahead and not are_near(link.stages):
            self._swarm.token_times.add(stage.peer, tokens, seconds, now())

    def lost(self, link: LaneLink, error: DsdError, *, is_answering: bool = False) -> None:
        """Record a lane's failure and blame its stages, unless a prefix cache miss may be the only cause."""
        failed = failure_of(self.wait, link.stages, error, link)._replace(has_advanced=link.lane in self._advancing)
        self._lane_lost.set()
        self._lane_lost = asyncio.Event()
        if not is_full(error):
            self.prefixes.left(link)
        if is_answering and link.is_open:
            self.queue.resumes = link.session_id
        if is_full(error) and link.is_open:
            return self._tell(Suspended(failed))
        if not isinstance(error, OutOfCapacity) and link.held[0] and not link.answered.is_set():
            self.prefixes.doubt(link)
            is_waking = isinstance(failed.error, Refused) and failed.error.is_waking
            if not (link.is_open or is_waking or isinstance(error, TimedOut)):
                return self._swarm.invalidate_pipelines()
            self.prefixes.failed_resumes += link.is_open and not self._may_be_outage(link, error)
        self._blame(failed)

    def _may_be_outage(self, link: LaneLink, error: DsdError) -> bool:
        """Return whether to put a resumed lane's failure down to its machines or links, rather than to its prefix."""
        was_away = any(self._swarm.stages.health.missed_at(stage.name) > stage.described_at for stage in link.stages)
        tokens = len(link.held[0])
        seconds = self.wait.budget.seconds_left(now(), price_seconds=prefill_seconds(link.stages, tokens))
        is_dear = tokens >= LONG_PREFIX_TOKENS and seconds > 0
        return is_silence(error) and (was_away or is_dear or unreached_address(error) is not None)

    def _blame(self, failed: LaneFailed) -> None:
        self._tell(failed)
        self._swarm.invalidate_pipelines()

    def _tell(self, event: LaneFailed | Answered | Suspended | RequestEnded) -> None:
        for search in self._searches:
            search.step(event, now())

    def _wishes(self, search: PipelineSearch, others: Collection[LaneLink]) -> RouteConstraints:
        serving = frozenset(name for link in others for name in names_of(link.stages))
        required = replace(self._required, tokens=self._needed_tokens, dtype=self._dtype(others))
        return replace(required, strikes=tuple(search.avoided(now()).items()), tried=search.tried, serving=serving)

    def _dtype(self, others: Collection[LaneLink]) -> DType | None:
        alike = [*others, *([self._first] if self._first is not None and self._first.is_open else [])]
        return alike[0].stages[0].dtype if alike else None

    def _begin(
        self,
        stages: tuple[Stage, ...],
        text: Sequence[TokenId],
        beginning: Sequence[TokenId],
        *,
        is_expected: bool,
        session_id: bytes,
    ) -> LaneLink:
        """Start opening a lane for the context `text`, whose prefix `beginning` may be cached on the stages."""
        lane, self._next = self._next, LaneId(self._next + 1)
        beginning = beginning[: self.max_cached_tokens]
        self._used |= {stage.name: stage for stage in stages}
        keeping = self.prefixes.begin(stages, beginning, is_expected=is_expected)
        head = usable_head(stages) if self._head_rule else None
        rule = self._head_rule if head and self._head_rule else self._rule
        capacity = self._capacity_on(stages)
        link = LaneLink(
            lane, stages, rule, capacity, keeping=keeping, head=head, images=self.images,
            reserved_tokens=self._reserved_tokens(text), session_id=session_id, prompt_tokens=len(text),
        )  # fmt: skip
        link.on_close(self._swarm.load.add(stages))
        if not self.has_opened:
            self._first = link
        return link

    def _reserved_tokens(self, text: Sequence[TokenId]) -> int:
        """Return the KV tokens that a lane for the context `text` reserves."""
        headroom = ANSWER_TOKENS + (int(RESUMED_HEADROOM_SHARE * len(text)) if self.has_opened else 0)
        return min(self._needed_tokens, len(text) + headroom)

    def _capacity_on(self, stages: Sequence[Stage]) -> int:
        """Return a lane's KV tokens. A stage that has restarted since it was chosen may lack the slack for draft branches."""
        described = *stages, *self._swarm.stages.last_seen(names_of(stages))
        limits = [stage.max_session_tokens for stage in described]
        return max(min(self._positions, self.capacity), min([self.capacity, *limits]))


def _taken(link: LaneLink) -> NoPeers:
    route = " -> ".join(link.route)
    return NoPeers(f"there is no pipeline besides {route}", "start more nodes")
