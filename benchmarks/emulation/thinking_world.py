"""A target that says what it thinks, recorded or for real, behind stages and links that take their time in virtual time.

What is drafted, forgiven and learnt is what a client of such a swarm would see. Only the clock is modelled, so a busy machine
changes no figure.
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
"""What the target is made to say where no answer leads."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What a prompt was answered with."""

    tokens: Sequence[CommittedToken]
    milliseconds: float
    """From the first token to the last."""
    frames: int
    """After the prompt's."""


class ThinkingWorld(World):
    """One answer of a target that thinks `after` each text. The session drafts from `memory`, or asks a `drafter` that
    takes no time.

    Only texts that may come to stand are thought about: those that the target chooses, or that lie within `tolerance` nats of
    it. The memory learns nothing from others.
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
        """What leads to a node; None where that cannot come to stand."""
        self._thoughts: dict[TreeTokenId, Verdict] = {}

    def answer(
        self, prompt: Tokens, tokens: int, end_tokens: Set[TokenId] = frozenset(), *, until_it_repeats: bool = True
    ) -> Answer:
        """With so many tokens at most."""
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
        """Parents first: what is thought after them decides which of their children may come to stand."""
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
