"""Compute a whole model's verdicts in this process, for recordings."""

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field

from dsd_core.speculation.drafting.successors import WIDTH
from dsd_core.speculation.frames import Frame, FrameRow, Verdict
from dsd_core.speculation.ids import ROOT, TokenId, TreeTokenId
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.model.interface import Output, Span, TreeRows
from testbed.emulation.recorded import Trace


def rule_at(temperature: float) -> ChoiceRule:
    """Return the sampling rule that a recording and its readers share."""
    return ChoiceRule(SamplingParams(temperature=temperature, seed=0), top_count=WIDTH)


GREEDY = rule_at(0.0)
REPEATED = 12
"""A completion ends once this many consecutive tokens repeat, because loops are trivial to draft."""

Tokens = tuple[TokenId, ...]


class Line:
    """A single sequence in a span's KV cache. Each call reuses the prefix that it shares with the previous call."""

    def __init__(self, span: Span, positions: int) -> None:
        self._span = span
        self.memory = span.reserve(positions)
        self._tree = StageTree(positions)
        self._tokens: list[TokenId] = []
        self._nodes = [ROOT]
        """The tree ids of the root and of each cached token."""
        self._latest = 0

    def rows(self, text: Tokens) -> TreeRows:
        """Return the uncached rows that are needed for the logits after `text`."""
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


@dataclass(slots=True)
class _Request:
    """A completion that is being generated."""

    prompt: Tokens
    line: Line
    verdicts: list[Verdict] = field(default_factory=list)

    @property
    def tokens(self) -> Tokens:
        return tuple(result.choice for result in self.verdicts)


def generate(
    span: Span, prompts: Sequence[Tokens], tokens: int, end_tokens: Set[TokenId], batch_size: int, rule: ChoiceRule = GREEDY
) -> Iterator[Trace]:
    """Yield completions of at most `tokens` tokens as they finish, decoding `batch_size` of them per batch."""
    waiting, live = list(reversed(prompts)), list[_Request]()
    while waiting or live:
        while waiting and len(live) < batch_size:
            prompt = waiting.pop()
            live.append(_Request(prompt, Line(span, len(prompt) + tokens)))
        verdicts = _verdicts(span, [answer.line.rows(answer.prompt + answer.tokens) for answer in live], rule)
        for answer, result in zip(tuple(live), verdicts, strict=True):
            answer.verdicts.append(result)
            if len(answer.tokens) == tokens or result.choice in end_tokens or repeats(answer.tokens):
                answer.line.memory.close()
                live.remove(answer)
                yield Trace(answer.prompt, answer.tokens, tuple(answer.verdicts))


def repeats(tokens: Sequence[TokenId]) -> bool:
    """Return whether the last `REPEATED` tokens also occur earlier."""
    end = tuple(tokens[-REPEATED:])
    earlier = range(len(tokens) - REPEATED)
    return len(end) == REPEATED and any(tuple(tokens[start : start + REPEATED]) == end for start in earlier)


def _verdicts(span: Span, batch: Sequence[TreeRows], rule: ChoiceRule = GREEDY) -> list[Verdict]:
    """Return the verdict on each session's last row, raising the first error of any."""
    outputs = [output for done in span.compute(batch) for output in done]
    return [_verdict(output, rows, rule) for output, rows in zip(outputs, batch, strict=True)]


def _verdict(output: Output | Exception, rows: TreeRows, rule: ChoiceRule) -> Verdict:
    if isinstance(output, Exception):
        raise output
    assert output.scores is not None, "the span ends the model"
    return verdict(ROOT, output.scores[0], rule, position=int(rows.positions[-1]) + 1)
