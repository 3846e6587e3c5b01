"""The target's choice at a node: a function of the logits, the tokens before, the rule and the position alone."""

import math
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.choice.coupling import Scores, greedy, indices_of_best, scores
from dsd_core.decoding.choice.sampling import SamplingParams, adjusted
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import NodeId, TokenId

LONGEST_GRAMMAR = 1 << 18
"""The most characters of a grammar."""


@dataclass(frozen=True, slots=True)
class Grammar:
    """What an answer must be like, as llguidance reads it. Whoever chooses is told which tokens it allows at a node."""

    text: str
    end_tokens: tuple[TokenId, ...]
    """They end the answer, and are allowed where the grammar is satisfied."""


@dataclass(frozen=True, slots=True)
class ChoiceRule:
    """Everything that a choice depends on besides model and prefix; fixed when a session opens.

    `choice_index` tells several answers to one prompt apart. `top_count` best tokens are reported with each verdict.
    `answer_at` is how many tokens the prompt has: there the grammar starts, and what penalties count the answer by.
    """

    params: SamplingParams
    choice_index: int = 0
    top_count: int = 0
    answer_at: int = 0
    grammar: Grammar | None = None

    @property
    def needs_history(self) -> bool:
        return self.params.counts_tokens or self.grammar is not None

    @property
    def knows_the_answer(self) -> bool:
        """Whether it matters where the answer begins."""
        return bool(self.params.frequency_penalty or self.params.presence_penalty or self.grammar)


LEAST_HEIGHT = np.float32(-80.0)
"""The lowest logit that counts, in nats behind the best. Less has no share that float32 could hold beside it, and may be
endless."""
NO_HISTORY = np.empty(0, dtype=np.int64)


def verdict(
    node: NodeId,
    logits: NDArray[np.float32],
    rule: ChoiceRule,
    *,
    position: int,
    history: NDArray[np.int64] = NO_HISTORY,
    allowed: NDArray[np.int64] | None = None,
) -> Verdict:
    """What the target says after `node`: logits [vocab] there, the choice falling at `position`, one below the node.

    `history` holds the ids of all tokens up to the node's own; it may be left out unless the rule needs it.
    `allowed` are the tokens to choose among, ascending; None: all of them.
    """
    params = rule.params
    if params.temperature == 0:
        shaped = adjusted(logits, history, params, rule.answer_at)
        if allowed is None:
            return _greedy_verdict(node, shaped, rule.top_count)
        return _numbered(_greedy_verdict(node, shaped[allowed], rule.top_count), allowed)
    perturbed = scores(
        logits,
        history,
        params,
        position=position,
        choice_index=rule.choice_index,
        answer_at=rule.answer_at,
        allowed=allowed,
        count=max(2, rule.top_count),
    )
    best = perturbed.best(max(2, rule.top_count))
    margin = float(perturbed.scores[best[0]] - perturbed.scores[best[1]]) if best.size > 1 else float("inf")
    choice = TokenId(int(perturbed.tokens[best[0]]))
    if not rule.top_count:
        return Verdict(node, choice, margin)
    return Verdict(node, choice, margin, _candidates(perturbed, best[: rule.top_count]), perturbed.entropy)


def _numbered(found: Verdict, tokens: NDArray[np.int64]) -> Verdict:
    """A verdict among a few tokens, by the numbers that they have in the vocabulary."""
    top = tuple(replace(candidate, token=TokenId(int(tokens[candidate.token]))) for candidate in found.top)
    return replace(found, choice=TokenId(int(tokens[found.choice])), top=top)


def _greedy_verdict(node: NodeId, logits: NDArray[np.float32], top_count: int) -> Verdict:
    """Scores are log-probabilities here. They are summed in float32, in memory that is used twice: most of the rest would be
    the time to turn a vocabulary into float64."""
    if not top_count:
        return Verdict(node, *greedy(logits))
    best = indices_of_best(logits, max(2, top_count))
    heights = logits - logits[best[0]]
    if heights.min() < LEAST_HEIGHT:
        np.maximum(heights, LEAST_HEIGHT, out=heights)
    weights = np.exp(heights)
    total = float(weights.sum())
    entropy = math.log(total) - float(weights @ heights) / total
    leads = logits[best].astype(np.float64) - float(logits[best[0]])
    known = [(token, lead - math.log(total)) for token, lead in zip(best.tolist(), leads.tolist(), strict=True)]
    top = tuple(Candidate(TokenId(token), log_prob, log_prob) for token, log_prob in known[:top_count] if log_prob > -math.inf)
    margin = -leads[1] if best.size > 1 else math.inf
    return Verdict(node, TokenId(known[0][0]), float(margin), top, max(0.0, entropy))


def _candidates(perturbed: Scores, indices: NDArray[np.int64]) -> tuple[Candidate, ...]:
    columns = (perturbed.tokens[indices], perturbed.log_probs[indices], perturbed.scores[indices])
    return tuple(Candidate(TokenId(int(t)), float(p), float(s)) for t, p, s in zip(*columns, strict=True))
