"""Record a target's choices and a drafter's scores once, so that any policy can be replayed without the models.

A recording is a file of JSON lines, one request each. The drafter is recorded along the target's answer and also along its own
likely wrong branches, because a policy spends most of its rows there.
"""

import json
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import ExitStack
from dataclasses import astuple, dataclass
from pathlib import Path

import numpy as np

from benchmarks.emulation.verdicts import Line, Tokens
from benchmarks.real_models.prompts import Prompt
from dsd_core.decoding.choice.coupling import Scores, scores
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import NO_HISTORY, ChoiceRule, verdict
from dsd_core.decoding.drafting.belief import Sharpness
from dsd_core.decoding.drafting.contexts import CANDIDATES, MAX_CANDIDATES
from dsd_core.decoding.drafting.successors import WIDTH
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import ROOT, TokenId
from dsd_core.model.interface import Span

MIN_BRANCH_PROBABILITY, MAX_BRANCH_DEPTH = 0.08, 6
"""A wrong branch is recorded while the drafter gives it this probability, and up to this many tokens."""


@dataclass(frozen=True, slots=True)
class DraftScores:
    """The drafter's best tokens at a position, with their perturbed logits relative to the best, in nats.

    The rest of the vocabulary is summarised as `tail_count` tokens at `tail_logit`, which keeps its probability mass.
    """

    tokens: Sequence[TokenId]
    logits: Sequence[float]
    tail_count: int
    tail_logit: float

    @classmethod
    def summarise(cls, perturbed: Scores, temperature: float) -> "DraftScores":
        best = perturbed.best(MAX_CANDIDATES)
        logits = (perturbed.scores - perturbed.scores[best[0]]).astype(np.float64) * (temperature or 1.0)
        tail = np.exp(np.delete(logits, best))
        count = int(np.ceil(tail.sum() ** 2 / np.square(tail).sum()))
        tail_logit = round(float(np.log(tail.sum() / count)), 3)
        return cls(perturbed.tokens[best].tolist(), logits[best].round(3).tolist(), count, tail_logit)

    def scores(self) -> Scores:
        """Return scores for `Sharpness.believe` at temperature 1. The tail never ranks among the candidates."""
        logits = np.concatenate([self.logits, np.full(self.tail_count, self.tail_logit)])
        tokens = np.concatenate([self.tokens, np.full(self.tail_count, -1)])
        return Scores(tokens, logits, logits)


@dataclass(frozen=True, slots=True)
class RecordedRequest:
    """The target's verdict at each position of an answer, and the drafter's scores keyed by the tokens after the prompt."""

    prompt: Prompt
    temperature: float
    verdicts: Sequence[Verdict]
    drafts: Mapping[Tokens, DraftScores]

    @property
    def answer(self) -> Tokens:
        return tuple(each.choice for each in self.verdicts)

    def to_json(self) -> str:
        fields = {
            "prompt": astuple(self.prompt),
            "temperature": self.temperature,
            "verdicts": [(each.choice, each.margin, list(map(astuple, each.top)), each.entropy) for each in self.verdicts],
            "drafts": [(path, astuple(drafted)) for path, drafted in self.drafts.items()],
        }
        return json.dumps(fields, separators=(",", ":"))

    @classmethod
    def from_json(cls, line: str) -> "RecordedRequest":
        fields = json.loads(line)
        dataset, index, tokens = fields["prompt"]
        verdicts = [
            Verdict(ROOT, choice, margin, tuple(Candidate(*each) for each in top), entropy)
            for choice, margin, top, entropy in fields["verdicts"]
        ]
        drafts = {tuple(path): DraftScores(*drafted) for path, drafted in fields["drafts"]}
        return cls(Prompt(dataset, index, tuple(tokens)), fields["temperature"], verdicts, drafts)


def read_recording(path: Path) -> list[RecordedRequest]:
    """Return the latest recording of each request; none if there is no such file."""
    requests = map(RecordedRequest.from_json, path.read_text().splitlines() if path.exists() else ())
    return list({(each.prompt.dataset, each.prompt.index, each.temperature): each for each in requests}.values())


def record(
    target: Span, drafter: Span | None, prompt: Prompt, temperatures: Sequence[float], tokens: int, end_tokens: Set[TokenId]
) -> Iterator[RecordedRequest]:
    """Answer a prompt with at most `tokens` tokens at each temperature. The prompt is prefilled once."""
    with ExitStack() as stack:
        lines = [Line(span, len(prompt.tokens) + tokens + MAX_BRANCH_DEPTH) for span in (target, drafter) if span is not None]
        for line in lines:
            stack.callback(line.memory.close)
        for temperature in temperatures:
            sampling = prompt.sampling(temperature)
            verdicts = _decode(lines[0], prompt.tokens, sampling, tokens, end_tokens)
            answer = tuple(each.choice for each in verdicts)
            drafts = _draft_along(lines[1], prompt.tokens, answer, sampling) if drafter is not None else {}
            yield RecordedRequest(prompt, temperature, verdicts, drafts)


def _decode(target: Line, text: Tokens, sampling: SamplingParams, tokens: int, end_tokens: Set[TokenId]) -> list[Verdict]:
    rule, verdicts = ChoiceRule(sampling, top_count=WIDTH), list[Verdict]()
    for _ in range(tokens):
        verdicts.append(verdict(ROOT, target.logits(text), rule, position=len(text)))
        text += (verdicts[-1].choice,)
        if text[-1] in end_tokens:
            break
    return verdicts


def _draft_along(drafter: Line, prompt: Tokens, answer: Tokens, sampling: SamplingParams) -> dict[Tokens, DraftScores]:
    """Score every prefix of the answer and the likely wrong branches off it, depth first so that each costs one row."""
    drafts: dict[Tokens, DraftScores] = {}
    for length in range(len(answer)):
        pending = [(answer[:length], 1.0)]
        while pending:
            path, probability = pending.pop()
            text = prompt + path
            perturbed = scores(drafter.logits(text), NO_HISTORY, sampling, position=len(text), normalised=False)
            drafts[path] = DraftScores.summarise(perturbed, sampling.temperature)
            if len(path) == length + MAX_BRANCH_DEPTH:
                continue
            for candidate in Sharpness().believe(drafts[path].scores(), 1.0).candidates(CANDIDATES):
                branch, chance = (*path, candidate.token), probability * candidate.confidence
                if chance >= MIN_BRANCH_PROBABILITY and branch != answer[: length + 1]:
                    pending.append((branch, chance))
    return drafts
