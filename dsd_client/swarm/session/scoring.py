"""Prompt log-probabilities: a prefill in which each token asks the last stage for the log-probability of the next one."""

import asyncio
from collections.abc import Callable, Sequence

from dsd_client.processing.results import PromptScores, PromptToken
from dsd_client.swarm.failover.timers import POLL_SECONDS
from dsd_client.swarm.peers.pipeline_costs import pipeline_costs
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_client.swarm.session.lane_source import LaneRequest, LaneSource
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.setup import prefill_chunk_size
from dsd_client.swarm.session.waiting import RequestWait
from dsd_core.errors import DsdError, Fault, PromptTooLong, ProtocolError, UsageError
from dsd_core.speculation.events import LaneEvent, LaneOpened, LanePrefilled, LaneWaiting, VerdictsArrived
from dsd_core.speculation.frames import MAX_TOP_COUNT
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.lanes import Lanes
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.tree import TokenTree
from dsd_core.system.tasks import first_of, run_shielded
from dsd_core.wire.codec import MAX_SCORED_TOKENS
from dsd_engine.model.shape import ModelShape

MAX_SCORED_ROWS = 64
"""The maximum rows per frame. It bounds a session's logits on the last stage: 39 MB for a vocabulary of 152,000."""


class PromptScorer:
    """Scores one prompt. If a stage fails, another lane continues from the first token without a score.

    Its lanes have the deadlines of a session's. An overdue one may only be slow, so it stays open until another has opened.
    """

    def __init__(
        self, prompt: Sequence[int], *, logprobs: int, start: int, timeout: float, on_prefill: Callable[[int, int], None] | None
    ) -> None:
        if not 0 <= logprobs <= MAX_TOP_COUNT:
            raise UsageError(f"logprobs is {logprobs}", f"it must be between 0 and {MAX_TOP_COUNT}")
        if not 1 <= start <= len(prompt):
            raise UsageError(f"start is {start}", f"it must be between 1 and the prompt's length, {len(prompt)}")
        self._prompt = tuple(map(TokenId, prompt))
        self._rule = ChoiceRule(SamplingParams(), top_count=logprobs, scored_tokens=self._prompt)
        self._on_prefill = on_prefill
        self._now = asyncio.get_running_loop().time
        self._scores = {position: PromptToken(prompt[position]) for position in range(start)}
        self._scored = start
        """The first position without a score."""
        self._furthest_prefill = 0
        """The most tokens that any lane has computed."""
        self._tree = TokenTree()
        self._tree.extend(self._prompt[:-1])  # Nothing follows the last token.
        self._lanes = Lanes(self._tree, serving=1, standby=0, round_seconds=timeout)
        self._replacement: LaneLink | None = None
        """The open lane that takes over from an overdue one."""

    async def run(self, swarm: Swarm, model: ModelShape, wait: RequestWait, kept: PrefixIndex | None) -> PromptScores:
        """Return the scores. Raises NoPeers if nothing is scored within the timeout after a lane was lost."""
        prompt, began = self._prompt, self._now()
        if len(prompt) > (limit := min(model.max_positions, MAX_SCORED_TOKENS)):
            raise PromptTooLong.of(len(prompt), limit)
        source = LaneSource(swarm, model, self._rule, len(prompt), wait, kept, prompt_tokens=len(prompt))
        if self._scored < len(prompt):
            await source.fit()
        link: LaneLink | None = None
        cached, reroutes = self._scored - 1, 0
        try:
            while self._scored < len(prompt):
                reroutes += link is not None and link.is_open
                link = await self._next_link(source, is_first=link is None)
                cached = min(cached, len(link.held[0]))
                await self._score_on(link, source)
        finally:
            if self._replacement is not None:
                await run_shielded(_discard(self._replacement))
        tokens = tuple(self._scores[position] for position in range(len(prompt)))
        route = link.route if link else ()
        return PromptScores(tokens, cached if link else 0, reroutes, route, self._now() - began, source.seen_by())

    async def _next_link(self, source: LaneSource, *, is_first: bool) -> LaneLink:
        replacement, self._replacement = self._replacement, None
        self._limit_cached_prefix(source)
        return replacement or await source.open_first(self._prompt, is_at_once=is_first)

    def _limit_cached_prefix(self, source: LaneSource) -> None:
        """The KV cache holds no logits, so the token before the first one to score must be computed again."""
        source.max_cached_tokens = self._scored - 1

    async def _score_on(self, link: LaneLink, source: LaneSource) -> None:
        """Score the remaining tokens on one lane, unless it fails or is replaced. Closing it caches what it computed."""
        costs = pipeline_costs(link.stages, drafts_locally=False)
        self._lanes.opened(LaneOpened(link.lane, *link.held, costs=costs, sends_keepalives=True))
        [lane] = self._lanes.all
        complete = asyncio.Event()

        def on_event(event: LaneEvent) -> None:
            scored, was_overdue = self._scored, lane.overdue
            self._take(lane, event)
            if self._scored > scored:
                source.advanced(link)
            if (prefilled := lane.prefilled_tokens(self._tree)) > self._furthest_prefill or self._scored > scored:
                self._furthest_prefill = max(self._furthest_prefill, prefilled)
                source.wait.budget.resume(self._now())
            if was_overdue and not lane.overdue:
                source.wait.budget.stop_timeout()
            if self._scored == len(self._prompt):
                complete.set()

        async def serve() -> None:
            try:
                self._send_prompt(lane, link)
                await link.serve(on_event)
            except DsdError as error:
                if error.fault < Fault.PEER:
                    raise
                source.lost(link, error)

        try:
            await first_of(complete.wait(), serve(), self._replace_when_overdue(lane, link, source))
        finally:
            self._lanes.lost(link.lane)
            await run_shielded(self._close(link, lane, source))

    def _send_prompt(self, lane: Lane, link: LaneLink) -> None:
        missing = lane.missing_path(self._tree)
        chunk = min(MAX_SCORED_ROWS, prefill_chunk_size(link.stages[0].model.hidden_size, len(link.stages)))
        for start in range(0, len(missing), chunk):
            part = missing[start : start + chunk]
            link.send(lane.frame([(node, node.position + 1 >= self._scored) for node in part], keep=part[-1]))
        lane.clock.wait(self._now(), frames_to_catch_up=1)

    def _take(self, lane: Lane, event: LaneEvent) -> None:
        """Record an event's scores. Only progress renews the deadline."""
        match event:
            case LaneWaiting():
                self._lanes.wait_for_capacity(lane.id, self._now())
            case LanePrefilled():
                self._lanes.note_prefill(event, self._now())
            case VerdictsArrived():
                for verdict in event.verdicts:
                    node = lane.node(verdict.node)
                    if not node or verdict.scored_log_prob is None:
                        raise ProtocolError("the last stage sent a verdict without the prompt's log-probability", "update it")
                    position = self._tree[node].position + 1
                    self._scores.setdefault(position, PromptToken(self._prompt[position], verdict.scored_log_prob, verdict.top))
                    lane.note_prefill(self._tree, verdict.node, self._now())
        while self._scored in self._scores:
            self._scored += 1
        if self._on_prefill is not None:
            self._on_prefill(lane.prefilled_tokens(self._tree), len(self._prompt))

    async def _replace_when_overdue(self, lane: Lane, link: LaneLink, source: LaneSource) -> None:
        """Search for another lane whenever `lane` is overdue, and return once one is open. Raises if the search gives up."""

        async def wanted() -> LaneRequest:
            self._limit_cached_prefix(source)
            source.prefixes.note_cached(link, lane.computed_tokens(self._tree))
            return LaneRequest(self._prompt, [link])

        async def search() -> None:
            self._replacement = await source.open(wanted)
            source.prefixes.left(link)

        while self._replacement is None:
            await self._until(lane, is_overdue=True)
            await first_of(search(), self._until(lane, is_overdue=False))
            source.wait.report(None)

    async def _until(self, lane: Lane, *, is_overdue: bool) -> None:
        """Return once the lane is overdue, or no longer is. Its deadline may move in either direction."""
        while lane.overdue != is_overdue:
            due_in = POLL_SECONDS if lane.overdue else lane.clock.deadline - self._now()
            await asyncio.sleep(min(due_in, POLL_SECONDS))
            self._lanes.mark_overdue(self._now())

    async def _close(self, link: LaneLink, lane: Lane, source: LaneSource) -> None:
        end, tokens = lane.computed_prefix(self._tree)
        source.prefixes.ended(link, tokens[: await link.close(end)])


async def _discard(link: LaneLink) -> None:
    await link.close()
