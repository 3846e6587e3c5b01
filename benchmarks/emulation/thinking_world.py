"""Simulate stages and links in virtual time around a real target's verdicts, recorded or computed on demand.

Drafting, acceptance and draft cache updates are those of a real client. Only time is modelled, so machine load does not
affect the results.
"""

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.emulation.thoughts import GREEDY, Tokens, repeats
from benchmarks.emulation.virtual_time import SLACK, Cell, World
from benchmarks.emulation.virtual_time import Acceptance as NobodyDrafts
from dsd_core.decoding.choice.acceptance import Acceptance
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.contexts import Drafter
from dsd_core.decoding.drafting.recall import DraftCache, Recall
from dsd_core.decoding.events import Ask, CommittedToken, Draft, FinishReason, Stop
from dsd_core.decoding.frames import Frame, FrameRow, Verdict
from dsd_core.decoding.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.decoding.lookahead.policy import Lookahead
from dsd_core.decoding.session import Session, SessionConfig

SOMETHING_ELSE = TokenId(0)
"""The placeholder choice after a prefix that has no verdict."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The tokens and cost of one simulated completion."""

    tokens: Sequence[CommittedToken]
    milliseconds: float
    """The virtual time from the first token to the last."""
    frames: int
    """The number of frames sent after prefill."""


class ThinkingWorld(World):
    """Simulates one completion by a target whose verdict on a prefix is `after(prefix)`.

    Drafts come from the draft cache `memory` or from a `drafter` that takes no time. Only prefixes that could be accepted are
    evaluated: the target's choices and tokens within `tolerance` nats of them. The draft cache learns nothing from other
    prefixes.
    """

    def __init__(
        self,
        policy: Lookahead,
        cell: Cell,
        after: Callable[[Tokens], Verdict | None],
        positions: int,
        memory: DraftCache | None,
        rule: Acceptance | None = None,
        tolerance: float = 0.0,
        drafter: Drafter | None = None,
        choice: ChoiceRule = GREEDY,
    ) -> None:
        super().__init__(policy, cell, NobodyDrafts(range(positions), (), (0.0,)))
        config = SessionConfig(positions + SLACK, draft_slack=SLACK, round_seconds=1e6, asks_drafter=drafter is not None)
        recall = Recall(memory, choice, config.capacity) if memory is not None else None
        self.session = Session(policy, config, rule, recall)
        self._after = after
        self._drafter = drafter
        self._tolerance = tolerance
        self._texts: dict[TreeTokenId, Tokens | None] = {ROOT: ()}
        """The prefix ending at each tree token, or None if it cannot be accepted."""
        self._thoughts: dict[TreeTokenId, Verdict] = {}

    def answer(
        self, prompt: Tokens, tokens: int, end_tokens: Set[TokenId] = frozenset(), *, until_it_repeats: bool = True
    ) -> Answer:
        """Generate a completion of at most `tokens` tokens."""
        self._step(Ask(prompt, tokens, frozenset(end_tokens)))
        while not self._finished:
            self._advance()
            if until_it_repeats and repeats([each.token for each in self.committed]):
                self._step(Stop(FinishReason.CANCELLED))
        milliseconds = 1000 * (self.committed_at[-1] - self.committed_at[0])
        return Answer(self.committed, milliseconds, self.session.counts.frames)

    def _draft(self, draft: Draft) -> None:
        assert self._drafter is not None, "only who has one is told to ask it"
        contexts = self.session.tree.contexts(draft.parents)
        proposals = self._drafter.propose(contexts, steps=draft.steps, candidates=draft.candidates, least=draft.least)
        self._later(0.0, partial(self._step, draft.answered(proposals)))

    def _verdicts(self, lane: LaneId, frame: Frame) -> tuple[Verdict, ...]:
        """Evaluate a frame parents first, because a parent's verdict decides which children can be accepted."""
        verdicts = []
        for node in frame.nodes:
            self._texts[node.id] = self._text_to(node)
            if node.wants_verdict:
                verdicts.append(self._verdict(node.id))
        return tuple(verdicts)

    def _text_to(self, node: FrameRow) -> Tokens | None:
        above, thought = self._texts[node.parent], self._thoughts.get(node.parent)
        if above is None or (thought is not None and not self._may_stand(node.token, thought)):
            return None
        return (*above, node.token)

    def _may_stand(self, token: TokenId, thought: Verdict) -> bool:
        near = (best.token for best in thought.top if best.score >= thought.top[0].score - self._tolerance)
        return token == thought.choice or (self._tolerance > 0 and token in near)

    def _verdict(self, node: TreeTokenId) -> Verdict:
        text = self._texts[node]
        thought = self._after(text) if text is not None else None
        if thought is None:
            return Verdict(node, SOMETHING_ELSE, margin=1.0)
        self._thoughts[node] = thought
        return replace(thought, node=node)
