"""Answers of a real target under several acceptance rules, computed without a network.

Each position is decided by the session's own rule and gain guard, from the target's verdict and the drafter's candidates. Only
the timing is assumed: which candidates are in flight when the verdict arrives. So no row is spent on a rejected draft.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from benchmarks.real_models.humaneval import function_body
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_batch import Batcher, Prefix, PrefixTree
from benchmarks.real_models.recording import Position, Recording
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.acceptance import Acceptance, contenders
from dsd_core.decoding.choice.coupling import scores
from dsd_core.decoding.choice.gain import Gain
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import NO_HISTORY, ChoiceRule, verdict
from dsd_core.decoding.choice.zones import Zones
from dsd_core.decoding.drafting.belief import Belief, Sharpness
from dsd_core.decoding.drafting.contexts import CANDIDATES, Candidates, Contexts
from dsd_core.decoding.drafting.guessers import WithNgrams
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import ROOT
from dsd_core.decoding.prefix import common_prefix
from dsd_core.decoding.tree import TokenTree
from dsd_core.model.interface import Span
from dsd_core.wire.codec import MAX_TOP_COUNT_V1

GREEDY = ChoiceRule(SamplingParams(temperature=0.0, seed=0), top_count=MAX_TOP_COUNT_V1)
PARALLEL_PROMPTS = 40
"""Prompts in progress at once: enough rows to fill a pass, in about 6 GB of KV cache for a 1.7B target and two rules."""
MIN_SENT_CONFIDENCE = 0.2
"""The first candidate is always taken to be in flight, the others from this confidence on."""
SAMPLED_TEMPERATURE = 0.7


class Sampled:
    """Plain sampling: a yardstick for how much log-probability users already give up."""


Rule = Acceptance | Sampled


@dataclass
class _ComputedGuess:
    """A `Guesser` whose forward pass has already run."""

    belief: Belief | None = None

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        assert self.belief is not None
        return (self.belief.candidates(count),)

    def close(self) -> None:
        pass


class Answer:
    """One prompt's answer under one rule, as a new client would get it."""

    def __init__(self, prompt: Prompt, rule: Rule, zones: Zones, target: TargetModel, max_tokens: int) -> None:
        self.tokens = prompt.tokens
        self.prompt = prompt
        self.max_tokens = max_tokens
        self.log_probs: list[float] = []
        """The target's log-probability of each generated token at temperature 1, in nats."""
        self.drafts: list[Candidates] = []
        """The drafter's candidates for each generated token."""
        self.not_greedy = 0
        self.has_ended = False
        """Whether the model ended the answer within `max_tokens`."""
        self._rule = rule
        self._zones = zones
        self._target = target
        self._drift = 0.0
        self._gain = Gain()
        self._sharpness = Sharpness()
        self._model = _ComputedGuess()
        self._drafter = WithNgrams(self._model)

    @property
    def completion(self) -> Prefix:
        return self.tokens[len(self.prompt.tokens) :]

    @property
    def text(self) -> str:
        return str(self._target.tokenizer.decode([token for token in self.completion if token not in self._target.end_tokens]))

    @property
    def is_finished(self) -> bool:
        return self.has_ended or len(self.log_probs) == self.max_tokens

    def next_position(self, target_logits: NDArray[np.float32], draft_logits: NDArray[np.float32]) -> Position:
        """Reduce both models' logits [vocab] after `tokens` to what any rule needs."""
        position = len(self.tokens)
        said = verdict(ROOT, target_logits, GREEDY, position=position)
        token = verdict(ROOT, target_logits, ChoiceRule(self.prompt.sampling(SAMPLED_TEMPERATURE)), position=position).choice
        log_prob = said.top[0].log_prob + float(target_logits[token] - target_logits[said.choice])
        draft_scores = scores(draft_logits, NO_HISTORY, GREEDY.params, position=position, choice_index=0, normalised=False)
        return Position(said, Candidate(token, log_prob, log_prob), self._sharpness.believe(draft_scores, 0.0))

    def advance(self, recording: Recording) -> None:
        """Decode as far as the recording reaches."""
        while not self.is_finished and (position := recording.get(self.prompt, self.tokens)) is not None:
            self._model.belief = position.belief
            self.drafts += self._drafter.guess(Contexts(self.tokens, ((),)), CANDIDATES)
            taken = position.sampled if isinstance(self._rule, Sampled) else self._accepted(self._rule, position.verdict)
            self._sharpness.learn(position.belief, taken.token)
            self.log_probs.append(taken.log_prob)
            self.not_greedy += taken.token != position.verdict.choice
            self.tokens += (taken.token,)
            left_function = self.prompt.dataset == "humaneval" and function_body(self.text) != self.text
            self.has_ended = left_function or taken.token in self._target.end_tokens

    def _accepted(self, rule: Acceptance, said: Verdict) -> Candidate:
        tree, candidates = TokenTree(), self.drafts[-1]
        drafts = [tree.add(ROOT, each.token, rank=rank, confidence=each.confidence) for rank, each in enumerate(candidates)]
        sent = [draft for draft in drafts if draft.rank == 0 or draft.confidence >= MIN_SENT_CONFIDENCE]
        relaxed = rule.forgive(said, contenders(said, sent), self._drift) if self._gain.pays else None
        if relaxed and not self._zones.allows(relaxed.node.token, said.choice):
            relaxed = None
        token = relaxed.node.token if relaxed else said.choice
        self._zones.push(token)
        self._gain.committed(forgiven=relaxed is not None, missed=all(draft.token != token for draft in sent))
        self._drift += relaxed.drift if relaxed else 0.0
        return next(candidate for candidate in said.top if candidate.token == token)


def finish_all(
    load: Callable[[str], Span], pair: Pair, groups: Sequence[Sequence[Answer]], recording: Recording
) -> Iterator[int]:
    """Finish all answers with a target and its drafter, and yield the number of finished groups after each pass.

    A group answers one prompt, and shares its rows until the texts diverge. The models are loaded only if rows are missing.
    """
    waiting = [answers for answers in reversed(groups) if _advance(answers, recording)]
    if not waiting:
        return
    with ExitStack() as stack:
        spans = [stack.enter_context(closing(load(name))) for name in (pair.target, pair.drafter)]
        prompts = [answers[0].prompt.tokens[:-1] for answers in waiting]
        batcher = Batcher(spans, prompts[0][: min(common_prefix(prompts[0], prompt) for prompt in prompts)])
        running: dict[PrefixTree, Sequence[Answer]] = {}
        while waiting or running:
            while waiting and len(running) < PARALLEL_PROMPTS:
                answers = waiting.pop()
                running[batcher.open(len(answers[0].prompt.tokens) + sum(each.max_tokens for each in answers))] = answers
            for tree, answers in running.items():
                for answer in answers:
                    if not answer.is_finished:
                        tree.request(answer.tokens)
            batcher.step(list(running))
            for tree, answers in list(running.items()):
                for answer in answers:
                    if logits := tree.logits.pop(answer.tokens, None):
                        recording.add(answer.prompt, answer.tokens, answer.next_position(*logits))
                if not _advance(answers, recording):
                    tree.close()
                    del running[tree]
            recording.save()
            yield len(groups) - len(waiting) - len(running)


def _advance(answers: Sequence[Answer], recording: Recording) -> bool:
    """Decode as far as the recording reaches, and return whether rows are missing."""
    for answer in answers:
        answer.advance(recording)
    return not all(answer.is_finished for answer in answers)
