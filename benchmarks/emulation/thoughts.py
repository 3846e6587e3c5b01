"""What a whole model thinks after a text: for answers to record, and for worlds in which only the clock is modelled."""

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from benchmarks.emulation.recorded import Thought
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule, verdict
from dsd_core.decoding.drafting.successors import WIDTH
from dsd_core.decoding.frames import Frame, FrameRow, Verdict
from dsd_core.decoding.ids import ROOT, TokenId, TreeTokenId
from dsd_core.decoding.prefix import common_prefix
from dsd_core.decoding.stage_tree import StageTree
from dsd_core.model.interface import Output, Span, TreeRows, compute_alone


def rule_at(temperature: float) -> ChoiceRule:
    """How a recorded answer's tokens are chosen, and those of its replay."""
    return ChoiceRule(SamplingParams(temperature=temperature, seed=0), top_count=WIDTH)


GREEDY = rule_at(0.0)
REPEATED = 12
"""An answer ends where so many tokens are those that came before: from there on it repeats itself, and anything drafts it."""

Tokens = tuple[TokenId, ...]


class Line:
    """One text on a span. Of the next one only what differs is read."""

    def __init__(self, span: Span, positions: int) -> None:
        self._span = span
        self.memory = span.reserve(positions)
        self._tree = StageTree(positions)
        self._tokens: list[TokenId] = []
        self._nodes = [ROOT]
        """The root, and a node for each token."""
        self._latest = 0

    def rows(self, text: Tokens) -> TreeRows:
        """What has to be computed to hear what follows the text."""
        shared = min(common_prefix(self._tokens, text), len(text) - 1)
        del self._tokens[shared:], self._nodes[shared + 1 :]
        new = []
        for place, token in enumerate(text[shared:], shared + 1):
            self._latest += 1
            new.append(FrameRow(TreeTokenId(self._latest), self._nodes[-1], token, wants_verdict=place == len(text)))
            self._tokens.append(token)
            self._nodes.append(TreeTokenId(self._latest))
        frame = Frame(tuple(new), self._nodes[-1])
        self._tree.register(frame)
        return TreeRows.placed(self.memory, frame, self._tree.place(frame))

    def logits(self, text: Tokens) -> NDArray[np.float32]:
        """Compute the logits [vocab] that follow the text."""
        scores = compute_alone(self._span, self.rows(text)).scores
        assert scores is not None, "the span ends the model"
        return scores.reshape(-1)


class Thoughts:
    """Asked one text at a time, and about each computed once."""

    def __init__(self, span: Span, positions: int, known: Sequence[Thought] = ()) -> None:
        """Texts have at most so many. What was recorded is known."""
        self._span = span
        self._line = Line(span, positions)
        self._known = {text: thought for answer in known for text, thought in answer.after()}

    def after(self, text: Tokens) -> Verdict:
        if text not in self._known:
            [self._known[text]] = _thoughts(self._span, [self._line.rows(text)])
        return self._known[text]


@dataclass(slots=True)
class _Answer:
    """One under way."""

    prompt: Tokens
    line: Line
    thoughts: list[Verdict] = field(default_factory=list)

    @property
    def tokens(self) -> Tokens:
        return tuple(thought.choice for thought in self.thoughts)


def answers(
    span: Span, prompts: Sequence[Tokens], tokens: int, end_tokens: Set[TokenId], at_once: int, rule: ChoiceRule = GREEDY
) -> Iterator[Thought]:
    """Ones of at most so many tokens, in order of their ends. `at_once` are written together."""
    waiting, live = list(reversed(prompts)), list[_Answer]()
    while waiting or live:
        while waiting and len(live) < at_once:
            prompt = waiting.pop()
            live.append(_Answer(prompt, Line(span, len(prompt) + tokens)))
        thoughts = _thoughts(span, [answer.line.rows(answer.prompt + answer.tokens) for answer in live], rule)
        for answer, thought in zip(tuple(live), thoughts, strict=True):
            answer.thoughts.append(thought)
            if len(answer.tokens) == tokens or thought.choice in end_tokens or repeats(answer.tokens):
                answer.line.memory.close()
                live.remove(answer)
                yield Thought(answer.prompt, answer.tokens, tuple(answer.thoughts))


def repeats(tokens: Sequence[TokenId]) -> bool:
    """Whether the latest tokens are there before."""
    end = tuple(tokens[-REPEATED:])
    earlier = range(len(tokens) - REPEATED)
    return len(end) == REPEATED and any(tuple(tokens[start : start + REPEATED]) == end for start in earlier)


def _thoughts(span: Span, batch: Sequence[TreeRows], rule: ChoiceRule = GREEDY) -> list[Verdict]:
    """Of the last row of each session. Raises what is wrong with any."""
    outputs = [output for done in span.compute(batch) for output in done]
    return [_thought(output, rows, rule) for output, rows in zip(outputs, batch, strict=True)]


def _thought(output: Output | Exception, rows: TreeRows, rule: ChoiceRule) -> Verdict:
    if isinstance(output, Exception):
        raise output
    assert output.scores is not None, "the span ends the model"
    return verdict(ROOT, output.scores[0], rule, position=int(rows.positions[-1]) + 1)
