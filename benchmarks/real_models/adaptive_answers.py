"""Greedy answers of a real target under several acceptance rules, recorded without a network.

Each position is decided by the session's own rule and gain guard, from the target's verdict and the drafter's candidates. Only
the timing is assumed: which candidates are in flight when the verdict arrives. So no row is spent on a rejected draft.

In the recording a verdict's `choice` is the committed token. The target's own choice is the first of its `top`.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from benchmarks.real_models.adaptive_batch import Batcher, Prefix, PrefixTree
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.recording import DraftScores, RecordedRequest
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
PARALLEL_PROMPTS = 24
"""Prompts in progress at once: enough rows to fill a pass, in about 3 GB of KV cache for a 1.7B target."""
MIN_SENT_CONFIDENCE = 0.2
"""The first candidate is always taken to be in flight, the others from this confidence on."""


@dataclass
class _ComputedGuess:
    """A `Guesser` whose forward pass has already run."""

    belief: Belief | None = None

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        assert self.belief is not None
        return (self.belief.candidates(count),)

    def close(self) -> None:
        pass


class _Answer:
    """One prompt's answer under one rule, as a new client would get it."""

    def __init__(self, prompt: Prompt, rule: Acceptance) -> None:
        self.tokens = prompt.tokens
        self._verdicts: list[Verdict] = []
        self._drafts: dict[Prefix, DraftScores] = {}
        self.recorded = RecordedRequest(prompt, 0.0, self._verdicts, self._drafts)
        self._drift = 0.0
        self._rule = rule
        self._gain = Gain()
        self._sharpness = Sharpness()
        self._model = _ComputedGuess()
        self._drafter = WithNgrams(self._model)

    def commit(self, target_logits: NDArray[np.float32], draft_logits: NDArray[np.float32]) -> None:
        position = len(self.tokens)
        said = verdict(ROOT, target_logits, GREEDY, position=position)
        draft_scores = scores(draft_logits, NO_HISTORY, GREEDY.params, position=position, choice_index=0, normalised=False)
        belief = self._model.belief = self._sharpness.believe(draft_scores, 0.0)
        [candidates] = self._drafter.guess(Contexts(self.tokens, ((),)), CANDIDATES)
        tree = TokenTree()
        drafts = [tree.add(ROOT, each.token, rank=rank, confidence=each.confidence) for rank, each in enumerate(candidates)]
        sent = [draft for draft in drafts if draft.rank == 0 or draft.confidence >= MIN_SENT_CONFIDENCE]
        forgiven = self._rule.forgive(said, contenders(said, sent), self._drift) if self._gain.pays else None
        token = forgiven.node.token if forgiven else said.choice
        self._gain.committed(forgiven=forgiven is not None, missed=all(draft.token != token for draft in sent))
        self._sharpness.learn(belief, token)
        self._drift += forgiven.drift if forgiven else 0.0
        self._drafts[self.recorded.answer] = DraftScores.summarise(draft_scores, 0.0)
        self._verdicts.append(replace(said, choice=token))
        self.tokens += (token,)


def answer_all(
    target: Model,
    drafter: Model,
    prompts: Sequence[Prompt],
    rules: Mapping[str, Acceptance],
    *,
    max_tokens: int,
    end_tokens: frozenset[TokenId],
) -> Iterator[dict[str, RecordedRequest]]:
    """Yield each prompt's answer under every rule, in the order in which they finish."""
    with ExitStack() as stack:
        spans = [stack.enter_context(closing(each.runtime().load(range(each.shape.num_layers)))) for each in (target, drafter)]
        first = prompts[0].tokens
        batcher = Batcher(spans, first[: min(common_prefix(first, prompt.tokens[:-1]) for prompt in prompts)])
        waiting = deque(prompts)
        running: dict[PrefixTree, dict[str, _Answer]] = {}
        while waiting or running:
            while waiting and len(running) < PARALLEL_PROMPTS:
                prompt = waiting.popleft()
                tree = batcher.open(len(prompt.tokens) + len(rules) * max_tokens)
                tree.request(prompt.tokens)
                running[tree] = {name: _Answer(prompt, rule) for name, rule in rules.items()}
            batcher.step(list(running))
            for tree, answers in list(running.items()):
                for answer in answers.values():
                    if answer.tokens in tree.logits:
                        answer.commit(*tree.logits[answer.tokens])
                        if answer.tokens[-1] not in end_tokens and len(answer.recorded.verdicts) < max_tokens:
                            tree.request(answer.tokens)
                tree.logits.clear()
                if not tree.pending:
                    tree.close()
                    del running[tree]
                    yield {name: answer.recorded for name, answer in answers.items()}
