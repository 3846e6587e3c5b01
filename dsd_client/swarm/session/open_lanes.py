"""The open lanes of a session: each is listened to, checked for exclusions and faster pipelines, and closed."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial

from dsd_client.swarm.failover.timers import RECHECK_SECONDS
from dsd_client.swarm.peers.pipeline_costs import pipeline_costs, with_head_costs
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session.audit_arbiter import Arbiter
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_client.swarm.session.lane_source import LaneRequest, LaneSource
from dsd_client.swarm.session.tracing import RequestTrace
from dsd_core.errors import DsdError, Fault
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import Event, LaneDescribed, LaneDraining, LaneLost, LaneOpened, Send
from dsd_core.speculation.frames import HeadInfo
from dsd_core.speculation.ids import LaneId, TokenId, TreeTokenId
from dsd_core.speculation.session import Session
from dsd_core.system.tasks import TaskSet, first_of
from dsd_engine.drafters.local import SessionDrafter

log = logging.getLogger(__name__)

EXCLUSION_SECONDS = 5.0
"""Seconds between checks that no stage of a lane has been revoked or banned. A conversation may stay open for hours."""


class OpenLanes:
    """Reports its lanes' events to `on_event`. `start(work, *arguments)` runs a task that the driver owns."""

    def __init__(
        self,
        session: Session,
        link: LaneLink,
        source: LaneSource,
        drafter: SessionDrafter | None,
        arbiter: Arbiter | None,
        on_event: Callable[[Event], None],
        start: Callable[..., None],
    ) -> None:
        self._session = session
        self._source = source
        self._drafter = drafter
        self._arbiter = arbiter
        self._on_event = on_event
        self._start = start
        self.links: dict[LaneId, LaneLink] = {link.lane: link}
        self.trace: RequestTrace | None = None
        """The trace that records the rounds of the current request, if tracing is enabled."""
        self.unshared_prompt: Sequence[TokenId] = ()
        """The prompt until its first token is committed. Other requests may then reuse its KV cache."""
        self.is_lacking = asyncio.Event()
        """The event is set while a request is running with too few lanes. Failed searches for one are retried only then."""
        self._looking = {replica: asyncio.Lock() for replica in (True, False)}
        """Locks that allow one search for a replica, and one for any other lane, at a time."""
        self._closing = TaskSet()
        self._closed_sent = self._closed_received = 0

    @property
    def bytes_sent(self) -> int:
        return self._closed_sent + sum(link.bytes_sent for link in self.links.values())

    @property
    def bytes_received(self) -> int:
        return self._closed_received + sum(link.bytes_received for link in self.links.values())

    def send(self, send: Send) -> None:
        link = self.links.get(send.lane)
        if link is not None:  # Otherwise the lane is lost, and the session will get a LaneLost.
            link.send(send.frame)
            if self.trace:
                self.trace.sent(send.lane, send.frame, link.route)

    def follow(self, link: LaneLink) -> None:
        self._start(self._listen, link)
        self._start(self._watch_exclusions, link)
        if link.lane in self._source.races:
            self._start(self._race, link)
        self._start(self._recheck, link)

    async def _listen(self, link: LaneLink) -> None:
        try:
            await link.serve(self._on_event)
        except DsdError as error:
            if error.fault < Fault.PEER:
                raise
            self.lose(link.lane, error)
            self._on_event(LaneLost(link.lane))

    async def _watch_exclusions(self, link: LaneLink) -> None:
        await asyncio.sleep(EXCLUSION_SECONDS)
        while link.lane in self.links:
            if error := self._source.exclusion_of(link):
                self.lose(link.lane, error)
                return self._on_event(LaneLost(link.lane))
            await asyncio.sleep(EXCLUSION_SECONDS)

    async def _race(self, link: LaneLink) -> None:
        """Give up a cold lane's prefill if the warm pipeline is back first. Shared stages may lack KV capacity for both."""
        is_back = self._source.until_back(self._source.races.pop(link.lane), partial(self._session.computed_tokens, link.lane))
        await first_of(is_back, link.answered.wait())
        if not link.answered.is_set():
            self._source.prefixes.left(link)
            self.close(link.lane)
            self._on_event(LaneLost(link.lane))

    async def _recheck(self, link: LaneLink) -> None:
        """Refresh a lane's advertised costs periodically, and migrate the session's only lane to a much faster pipeline."""
        may_migrate = self._session.config.lanes + self._session.config.standby == 1
        stages: Sequence[Stage] = link.stages
        await asyncio.sleep(RECHECK_SECONDS)
        while link.lane in self.links:
            stages = await self._source.remeasure(stages)
            self._on_event(LaneDescribed(link.lane, self._costs(stages, link.head)))
            if may_migrate and await self._source.has_faster_pipeline(link, len(self._session.tree.tokens)):
                return self._on_event(LaneDraining(link.lane))
            await asyncio.sleep(RECHECK_SECONDS)

    async def open(self, replica: bool) -> None:
        async with self._looking[replica]:
            link = await self._source.open(partial(self._wanted_lane, replica), is_replica=replica)
        self.links[link.lane] = link
        self.follow(link)
        self._on_event(self.opened(link))

    async def _wanted_lane(self, replica: bool) -> LaneRequest:
        if not (self.links or self._source.has_opened):  # A refusal of the first lane is raised to the caller.
            return LaneRequest(self._session.tree.tokens)
        if self._source.wait.search.is_suspended and self._closing:
            await asyncio.wait(self._closing)  # The stages cache its prefix as it closes.
        session, links = self._session, list(self.links.values())
        for link in links:
            self._source.prefixes.note_cached(link, session.computed_tokens(link.lane))
        is_stalled = session.answering and not session.has_serving_lane
        return LaneRequest(
            session.tree.tokens, links, self.is_lacking, is_disjoint=replica, is_extra=session.has_staying_lane,
            is_stalled=is_stalled,
        )  # fmt: skip

    def opened(self, link: LaneLink) -> LaneOpened:
        is_short = link.capacity < self._session.config.capacity
        costs = self._costs(link.stages, link.head)
        # Images may take long to reach the first stage, which says nothing meanwhile.
        sends_keepalives = not self._source.images
        return LaneOpened(link.lane, *link.held, link.capacity if is_short else None, costs, sends_keepalives)

    def _costs(self, stages: Sequence[Stage], head: HeadInfo | None) -> PipelineCosts:
        drafts_locally = self._drafter is not None and self._drafter.is_local and self._drafter.name != "ngram"
        device = self._drafter.device if self._drafter is not None else ""
        return with_head_costs(pipeline_costs(stages, drafts_locally=drafts_locally, drafter_device=device), stages, head)

    def lose(self, lane: LaneId, error: DsdError) -> None:
        """Close a failed lane."""
        link = self.links.get(lane)
        if link is None:
            return
        log.debug("the lane by %s failed: %s", " -> ".join(link.route), error)
        self._source.lost(link, error, is_answering=self._session.answering)
        if link.refuted and self._arbiter is not None:
            self._arbiter.report_invalid_verdict(link.stages[-1].peer, link.refuted)
        self.close(lane)

    def close(self, lane: LaneId) -> None:
        link = self.links.pop(lane, None)
        if link is None:
            return
        if self.trace:
            self.trace.lost(lane)
        self._closed_sent += link.bytes_sent
        self._closed_received += link.bytes_received
        end, tokens = self._session.computed_prefix(lane)
        if self._session.answering:
            self._source.prefixes.note_cached(link, len(tokens))
        if self.unshared_prompt:
            # The prefill was interrupted. A stage in a long pass confirms the close too late for the retry.
            self._source.prefixes.prefilled(link, tokens)
        # Progress may not have been reported yet, but the stages say on closing how much of the prompt they have cached.
        self._closing.start(self._close_link(link, end, tokens or self.unshared_prompt))

    async def close_all(self) -> None:
        for lane in list(self.links):
            self.close(lane)
        while self._closing:
            await asyncio.wait(self._closing)

    async def _close_link(self, link: LaneLink, end: TreeTokenId, tokens: Sequence[TokenId]) -> None:
        """Close a lane whose KV cache is valid up to tree token `end`, and record the prefix that its stages cached."""
        kept = await link.close(end)
        self._source.prefixes.ended(link, tokens[:kept])
