"""Answers of a real target under several acceptance rules, computed without a network.

Each position is decided by the session's own rule and gain guard, from the target's verdict and the drafter's candidates. Only
the timing is assumed: which candidates are in flight when the verdict arrives. So no row is spent on a rejected draft.
"""

from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_batch import Batcher, Prefix, PrefixTree
from dsd_core.decoding.choice.acceptance import Acceptance, contenders
from dsd_core.decoding.choice.coupling import scores
from dsd_core.decoding.choice.gain import Gain
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import NO_HISTORY, ChoiceRule, verdict
from dsd_core.decoding.drafting.belief import Belief, Sharpness
from dsd_core.decoding.drafting.contexts import CANDIDATES, Candidates, Contexts
from dsd_core.decoding.drafting.guessers import WithNgrams
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import ROOT, TokenId
from dsd_core.decoding.prefix import common_prefix
from dsd_core.decoding.tree import TokenTree
from dsd_core.model.interface import Model
from dsd_core.wire.codec import MAX_TOP_COUNT_V1

GREEDY = ChoiceRule(SamplingParams(temperature=0.0, seed=0), top_count=MAX_TOP_COUNT_V1)
PARALLEL_ANSWERS = 48
"""Answers in progress at once: enough rows to fill a pass, in about 3 GB of KV cache for a 1.7B target."""
MIN_SENT_CONFIDENCE = 0.2
"""The first candidate is always taken to be in flight, the others from this confidence on."""

Logits = Sequence[NDArray[np.float32]]
"""[vocab] of the target and of the drafter."""


@dataclass(frozen=True, slots=True)
class Sampled:
    """Plain sampling: a yardstick for how much log-probability users already give up."""

    temperature: float = 0.7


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
    """One prompt's answer under one rule, as a new client would get it. `wanted` is the prefix whose logits it needs next."""

    def __init__(self, prompt: Prompt, rule: Rule, max_tokens: int, end_tokens: frozenset[TokenId]) -> None:
        self.tokens = prompt.tokens
        self.prompt = prompt
        self.log_probs: list[float] = []
        """The target's log-probability of each generated token at temperature 1, in nats."""
        self.not_greedy = 0
        self._drift = 0.0
        self._gain = Gain()
        self._sharpness = Sharpness()
        self._model = _ComputedGuess()
        self._drafter = WithNgrams(self._model)
        self._steps = self._decode(rule, max_tokens, end_tokens)
        self.wanted: Prefix | None = next(self._steps)

    @property
    def completion(self) -> Prefix:
        return self.tokens[len(self.prompt.tokens) :]

    def advance(self, computed: Mapping[Prefix, Logits]) -> None:
        """Decode as far as the computed logits allow."""
        while self.wanted is not None and self.wanted in computed:
            try:
                self.wanted = self._steps.send(computed[self.wanted])
            except StopIteration:
                self.wanted = None

    def _decode(self, rule: Rule, max_tokens: int, end_tokens: frozenset[TokenId]) -> Generator[Prefix, Logits, None]:
        for _ in range(max_tokens):
            target_logits, draft_logits = yield self.tokens
            position = len(self.tokens)
            said = verdict(ROOT, target_logits, GREEDY, position=position)
            draft_scores = scores(draft_logits, NO_HISTORY, GREEDY.params, position=position, choice_index=0, normalised=False)
            belief = self._model.belief = self._sharpness.believe(draft_scores, 0.0)
            if isinstance(rule, Sampled):
                sampling = ChoiceRule(self.prompt.sampling(rule.temperature))
                token = verdict(ROOT, target_logits, sampling, position=position).choice
            else:
                token = self._accepted_token(rule, said)
            self._sharpness.learn(belief, token)
            self.log_probs.append(said.top[0].log_prob + float(target_logits[token] - target_logits[said.choice]))
            self.not_greedy += token != said.choice
            self.tokens += (token,)
            if token in end_tokens:
                return

    def _accepted_token(self, rule: Acceptance, said: Verdict) -> TokenId:
        [candidates] = self._drafter.guess(Contexts(self.tokens, ((),)), CANDIDATES)
        tree = TokenTree()
        drafts = [tree.add(ROOT, each.token, rank=rank, confidence=each.confidence) for rank, each in enumerate(candidates)]
        sent = [draft for draft in drafts if draft.rank == 0 or draft.confidence >= MIN_SENT_CONFIDENCE]
        relaxed = rule.forgive(said, contenders(said, sent), self._drift) if self._gain.pays else None
        token = relaxed.node.token if relaxed else said.choice
        self._gain.committed(forgiven=relaxed is not None, missed=all(draft.token != token for draft in sent))
        self._drift += relaxed.drift if relaxed else 0.0
        return token


def answer_all(
    target: Model,
    drafter: Model,
    prompts: Sequence[Prompt],
    rules: Mapping[str, Rule],
    *,
    max_tokens: int,
    end_tokens: frozenset[TokenId],
) -> Iterator[dict[str, Answer]]:
    """Yield each prompt's answer under every rule, in the order in which they finish."""
    with ExitStack() as stack:
        spans = [stack.enter_context(closing(each.runtime().load(range(each.shape.num_layers)))) for each in (target, drafter)]
        first = prompts[0].tokens
        batcher = Batcher(spans, first[: min(common_prefix(first, prompt.tokens[:-1]) for prompt in prompts)])
        waiting = deque(prompts)
        running: dict[PrefixTree, dict[str, Answer]] = {}
        while waiting or running:
            while waiting and len(running) * len(rules) < PARALLEL_ANSWERS:
                prompt = waiting.popleft()
                tree = batcher.open(len(prompt.tokens) + len(rules) * max_tokens)
                tree.request(prompt.tokens)
                running[tree] = {name: Answer(prompt, rule, max_tokens, end_tokens) for name, rule in rules.items()}
            batcher.step(list(running))
            for tree, answers in list(running.items()):
                _advance(tree, list(answers.values()))
                if not tree.pending:
                    tree.close()
                    del running[tree]
                    yield answers


def _advance(tree: PrefixTree, answers: Sequence[Answer]) -> None:
    """Decode from the new logits and queue the next rows. Logits stay while an answer that lags behind may need them."""
    for answer in answers:
        answer.advance(tree.logits)
        if answer.wanted is not None:
            tree.request(answer.wanted)
    unfinished = [answer.tokens for answer in answers if answer.wanted is not None]
    tree.logits = {key: row for key, row in tree.logits.items() if any(key[: len(each)] == each for each in unfinished)}
