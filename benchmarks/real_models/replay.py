"""Replay recorded requests in virtual time. The session, its policy, the draft cache and the stage trees are the real ones.

Passes, sampling, hops and the controller take the times in `Costs`, without noise.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.emulation.run_ahead import RunAhead
from benchmarks.emulation.virtual_time import Acceptance, Cell, World
from benchmarks.real_models.costs import Costs
from benchmarks.real_models.recorded_drafter import RecordedDrafter
from benchmarks.real_models.recording import RecordedRequest
from benchmarks.real_models.results import Mode, Timing
from dsd_client.peers.stage import NEAR_SECONDS
from dsd_client.session.setup import BRANCH_SLACK, PIPELINED_PREFILL_CHUNK
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.drafting.belief import Sharpness
from dsd_core.decoding.drafting.guessers import MultiStep, NgramGuesser, WithNgrams
from dsd_core.decoding.drafting.recall import DraftCache, DraftCacheMerger, Recall
from dsd_core.decoding.drafting.successors import WIDTH, Successors
from dsd_core.decoding.events import Ask, Draft, Drafted, Event, LaneOpened, VerdictsArrived
from dsd_core.decoding.frames import ComputeTime, Frame, Verdict
from dsd_core.decoding.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lookahead.estimates import DRAFT_SHARE, Estimates
from dsd_core.decoding.lookahead.one_at_a_time import OneAtATime
from dsd_core.decoding.lookahead.policy import Lookahead, Plain
from dsd_core.decoding.lookahead.streaming import Streaming, WarmState
from dsd_core.decoding.session import Session, SessionConfig

UNRECORDED = TokenId(0)
"""The target's choice on a wrong branch. It never arrives before the verdict that refutes the branch."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """Stages behind links. With `shares_cores`, the passes of stages and drafter take turns on one CPU, in order of arrival."""

    costs: Costs
    delay_ms: float
    shares_cores: bool = False
    draft_share: float = DRAFT_SHARE
    """The drafter's size relative to the target's, as a client estimates it from their shapes."""


class ClientState:
    """What a client carries from one request to the next. A new one is cold: it has only the `shipped` draft cache."""

    def __init__(self, shipped: Successors | None, draft_share: float = DRAFT_SHARE) -> None:
        self.state = WarmState(Estimates(draft_share=draft_share))
        self.sharpness = Sharpness()
        self.memory = DraftCache(Successors(beneath=shipped))


def replay(
    requests: Sequence[RecordedRequest], pipeline: Pipeline, mode: Mode, shipped: Successors | None
) -> Iterator[tuple[RecordedRequest, Timing]]:
    """Replay requests with distinct prompts. A warm client has served the earlier ones, or for the first, the last one."""
    client = ClientState(shipped, pipeline.draft_share)
    for number, request in enumerate(requests):
        if not mode.is_warm:
            client = ClientState(shipped, pipeline.draft_share)
        elif number < 2:
            if len(requests) == 1:
                return
            client = ClientState(shipped, pipeline.draft_share)
            ReplayWorld(requests[number - 1], pipeline, mode, client).answer()
        yield request, ReplayWorld(request, pipeline, mode, client).answer()


def _policy(mode: Mode, client: ClientState) -> Lookahead:
    if mode.name == "off":
        return Plain()
    if mode.lookahead is None:
        return Streaming(state=client.state)
    return OneAtATime(mode.lookahead)


class ReplayWorld(World):
    """One recorded request, drafted as a client would in `mode`. A `policy` replaces the mode's own."""

    def __init__(
        self, request: RecordedRequest, pipeline: Pipeline, mode: Mode, client: ClientState, policy: Lookahead | None = None
    ) -> None:
        self._request = request
        self._pipeline = pipeline
        self._text = request.prompt.tokens + request.answer
        capacity = len(self._text) + BRANCH_SLACK
        has_model = bool(request.drafts) and mode.name in ("default", "blocking")
        policy = policy or _policy(mode, client)
        cell = Cell(len(pipeline.costs.stages), pipeline.delay_ms + 1000 * pipeline.costs.overhead.hop_seconds, 0.0, 0.0, 0.0)
        super().__init__(policy, cell, Acceptance(range(len(self._text)), (), (0.0,)))

        top_count = 0 if mode.name in ("off", "ngram") else WIDTH // 2 if has_model else WIDTH
        self._rule = ChoiceRule(request.prompt.sampling(request.temperature), top_count=top_count)
        cost = pipeline.costs.drafter
        self._model = RecordedDrafter(request, cost, client.sharpness, capacity) if has_model and cost else None
        self._drafter = MultiStep(WithNgrams(self._model) if self._model else NgramGuesser())
        self._beside = DraftCacheMerger(client.memory, self._rule)
        recall = None if mode.name in ("off", "ngram") else Recall(client.memory, self._rule, capacity)
        asks_drafter = has_model or recall is None
        config = SessionConfig(capacity, BRANCH_SLACK, PIPELINED_PREFILL_CHUNK, round_seconds=1e6, asks_drafter=asks_drafter)
        self.session = Session(policy, config, None, recall)

        self.steps = 0
        """The number of draft results and messages of verdicts that the client has handled."""
        self._cpu_free_at = self._client_free_at = 0.0
        self._run_ahead = RunAhead(pipeline.costs.stages[0].decode.seconds(1))
        self._held_draft: Callable[[], None] | None = None
        self._depths: dict[TreeTokenId, int] = {ROOT: 0}
        """The number of tokens up to each node that lies on the recorded text."""

    def answer(self) -> Timing:
        self._step(Ask(self._request.prompt.tokens, len(self._request.verdicts)))
        while not self._finished:
            self._advance()
        first, last = 1000 * self.committed_at[0], 1000 * self.committed_at[-1]
        tokens = [each.token for each in self.committed]
        return Timing(first, (last - first) / max(1, len(tokens) - 1), self.session.counts.wasted, tokens)

    def _advertised(self) -> PipelineCosts:
        return PipelineCosts(
            stages=tuple(stage.decode for stage in self._pipeline.costs.stages),
            network_seconds=(self._cell.stages + 1) * self._cell.delay / 1000,
            stages_share_cores=self._pipeline.shares_cores,
            drafter_shares_cores=self._pipeline.shares_cores and self._model is not None,
        )

    def _step(self, event: Event) -> None:
        """Queue an event for the client's event loop, which handles one at a time."""
        if not isinstance(event, Drafted | VerdictsArrived):
            return self._handle(event)
        self.steps += 1
        self._client_free_at = max(self.now, self._client_free_at) + self._pipeline.costs.overhead.step_seconds
        self._at(self._client_free_at, partial(self._handle, event))

    def _handle(self, event: Event) -> None:
        super()._step(replace(event, costs=self._advertised()) if isinstance(event, LaneOpened) else event)
        if self._held_draft is not None and self.committed:
            start, self._held_draft = self._held_draft, None
            start()

    def _work(self, passes: Sequence[float], done: Callable[[], None]) -> None:
        """Run forward passes of these durations in seconds, one after the other."""
        if not passes:
            return done()
        start = max(self.now, self._cpu_free_at) if self._pipeline.shares_cores else self.now
        self._cpu_free_at = start + passes[0]
        self._at(self._cpu_free_at, partial(self._work, passes[1:], done))

    def _draft(self, draft: Draft) -> None:
        contexts = self.session.tree.contexts(draft.parents)
        proposals = self._drafter.propose(contexts, steps=draft.steps, candidates=draft.candidates, least=draft.least)
        passes: list[float] = []
        if self._model is not None:
            proposals = self._beside.added(contexts, proposals, draft.candidates)
            sampling = len(draft.parents) * self._pipeline.costs.overhead.sampling_seconds(self._rule)
            passes, self._model.passes = [seconds + sampling for seconds in self._model.passes], []
        deliver = partial(self._step, draft.answered(proposals))
        start = partial(self._work, passes, deliver)
        if not self.committed and 2 * self._cell.delay / 1000 < NEAR_SECONDS:
            self._held_draft = start  # As in `Conversation`: beside near stages, the drafter waits for the first token.
        else:
            start()

    def _occupy(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        self._lanes[lane][number].busy = True
        began, costs = self.now, self._pipeline.costs
        seconds = costs.stages[number].seconds(frame)
        if number == len(costs.stages) - 1:
            seconds += sum(row.wants_verdict for row in frame.nodes) * costs.overhead.sampling_seconds(self._rule)
        if len(costs.stages) == 1:
            seconds = self._run_ahead.seconds_left(frame, seconds, self.now)

        def computed() -> None:
            self._run_ahead.answered_at = self.now
            self._pass_on(lane, number, frame, time.plus(self.now - began))

        self._work([seconds], computed)

    def _verdicts(self, lane: LaneId, frame: Frame) -> tuple[Verdict, ...]:
        for node in frame.nodes:
            depth = self._depths.get(node.parent)
            if depth is not None and depth + 1 < len(self._text) and self._text[depth] == node.token:
                self._depths[node.id] = depth + 1
        return tuple(self._verdict(node.id) for node in frame.nodes if node.wants_verdict)

    def _verdict(self, node: TreeTokenId) -> Verdict:
        if node not in self._depths:
            return Verdict(node, UNRECORDED, margin=1.0)
        recorded = self._request.verdicts[self._depths[node] - len(self._request.prompt.tokens)]
        return replace(recorded, node=node, top=recorded.top[: self._rule.top_count])
