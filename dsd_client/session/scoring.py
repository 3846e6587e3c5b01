"""Prompt log-probabilities: a prefill in which each token asks the last stage for the log-probability of the next one."""

import asyncio
from collections.abc import Callable, Sequence

from dsd_client.peers.pipeline_costs import pipeline_costs
from dsd_client.peers.swarm import Swarm
from dsd_client.results import PromptScores, PromptToken
from dsd_client.session.lane_link import LaneLink
from dsd_client.session.lane_source import LaneSource
from dsd_client.session.prefix_index import PrefixIndex
from dsd_client.session.setup import prefill_chunk_size
from dsd_client.session.waiting import RequestWait
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.events import LaneEvent, LanePrefilled, LaneWaiting, VerdictsArrived
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.round_clock import RoundClock
from dsd_core.decoding.tree import TokenTree
from dsd_core.errors import DsdError, Fault, PromptTooLong, ProtocolError, TimedOut, UsageError
from dsd_core.model.shape import ModelShape
from dsd_core.tasks import first_of, run_shielded
from dsd_core.wire.codec import MAX_SCORED_TOKENS

MAX_SCORED_ROWS = 64
"""The maximum rows per frame. It bounds a session's logits on the last stage: 39 MB for a vocabulary of 152,000."""


class PromptScorer:
    """Scores one prompt. If a stage fails, another lane continues from the first token without a score."""

    def __init__(
        self, prompt: Sequence[int], *, logprobs: int, start: int, timeout: float, on_prefill: Callable[[int, int], None] | None
    ) -> None:
        if not 0 <= logprobs <= MAX_TOP_COUNT:
            raise UsageError(f"logprobs is {logprobs}", f"it must be between 0 and {MAX_TOP_COUNT}")
        if not 1 <= start <= len(prompt):
            raise UsageError(f"start is {start}", f"it must be between 1 and the prompt's length, {len(prompt)}")
        self._prompt = tuple(map(TokenId, prompt))
        self._rule = ChoiceRule(SamplingParams(), top_count=logprobs, scored_tokens=self._prompt)
        self._timeout = timeout
        self._on_prefill = on_prefill
        self._now = asyncio.get_running_loop().time
        self._scores = {position: PromptToken(prompt[position]) for position in range(start)}
        self._scored = start
        """The first position without a score."""
        self._tree = TokenTree()
        self._tree.extend(self._prompt)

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
        while self._scored < len(prompt):
            # The KV cache holds no logits, so the token before the first one to score must be computed again.
            source.max_cached_tokens = self._scored - 1
            reroutes += link is not None and link.is_open
            link = await (source.begin(prompt) if link is None else source.open_first(prompt))
            cached = min(cached, len(link.held[0]))
            await self._score_on(link, source)
        tokens = tuple(self._scores[position] for position in range(len(prompt)))
        route = link.route if link else ()
        return PromptScores(tokens, cached if link else 0, reroutes, route, self._now() - began, source.seen_by())

    async def _score_on(self, link: LaneLink, source: LaneSource) -> None:
        """Score the remaining tokens on one lane, unless it fails. Closing it caches what it computed."""
        costs = pipeline_costs(link.stages, drafts_locally=False)
        lane = Lane(link.lane, RoundClock(self._timeout, row_seconds=costs.transfer_seconds(1)), *link.held)
        complete = asyncio.Event()

        def on_event(event: LaneEvent) -> None:
            scored = self._scored
            self._take(lane, event)
            if self._scored > scored:
                source.advanced(link)
                source.wait.budget.resume(self._now())
            if self._scored == len(self._prompt):
                complete.set()

        try:
            lane.match_cached_prefix(self._tree)
            missing = lane.missing_path(self._tree)[:-1]  # Nothing follows the last token.
            chunk = min(MAX_SCORED_ROWS, prefill_chunk_size(link.stages[0].model.hidden_size, len(link.stages)))
            for start in range(0, len(missing), chunk):
                part = missing[start : start + chunk]
                link.send(lane.frame([(node, node.position + 1 >= self._scored) for node in part], keep=part[-1]))
            lane.clock.wait(self._now())
            await first_of(complete.wait(), link.serve(on_event), self._watch(lane, link))
        except DsdError as error:
            if error.fault < Fault.PEER:
                raise
            source.lost(link, error)
        finally:
            await run_shielded(self._close(link, lane, source))

    def _take(self, lane: Lane, event: LaneEvent) -> None:
        """Record an event's scores. Only progress renews the deadline."""
        match event:
            case LaneWaiting():
                lane.clock.wait_for_capacity(self._now())
            case LanePrefilled():
                lane.note_prefill(self._tree, event.node, self._now())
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

    async def _watch(self, lane: Lane, link: LaneLink) -> None:
        while True:
            await asyncio.sleep(lane.clock.deadline - self._now())
            if lane.clock.is_overdue(self._now()):
                raise TimedOut(f"the lane by {link.route[0]} made no progress in {self._timeout:g} s", "a stage may be frozen")

    async def _close(self, link: LaneLink, lane: Lane, source: LaneSource) -> None:
        end, tokens = lane.computed_prefix(self._tree)
        source.prefixes.ended(link, tokens[: await link.close(end)])
