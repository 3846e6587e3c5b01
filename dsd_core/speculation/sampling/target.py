"""Computes the target's verdict for a tree token, as a pure function of logits, history, sampling rule and position."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.coupling import Scores, best_perturbed, filtered, greedy, indices_of_best, perturb
from dsd_core.speculation.sampling.filters import SOFTMAX_BLOCK_TOKENS, kept_tokens
from dsd_core.speculation.sampling.history import HistoryLike
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE, SamplingParams, adjusted

MAX_GRAMMAR_CHARS = 3 << 18
"""The maximum length of a grammar, in characters. 1,000 definitions with four properties each take 550,000."""


@dataclass(frozen=True, slots=True)
class Grammar:
    """An llguidance grammar for constrained decoding. The sampler is given the tokens that it allows at each position."""

    text: str
    end_tokens: tuple[TokenId, ...]
    """The tokens that end the completion. They are allowed wherever the grammar is satisfied."""


@dataclass(frozen=True, slots=True)
class ChoiceRule:
    """Everything that sampling depends on besides the model and the prefix; fixed when a session opens.

    `choice_index` distinguishes several completions of one prompt. Each verdict reports the `top_count` best tokens.
    `answer_at` is the prompt length in tokens, where the grammar and the frequency and presence penalties start.
    """

    params: SamplingParams
    choice_index: int = 0
    top_count: int = 0
    answer_at: int = 0
    grammar: Grammar | None = None
    scored_tokens: tuple[TokenId, ...] = ()
    """A prompt to score. Verdicts then come from the unmodified logits, and report the log-probability of its tokens."""

    @property
    def needs_history(self) -> bool:
        return self.params.counts_tokens or self.grammar is not None

    @property
    def needs_prompt_length(self) -> bool:
        """Whether sampling depends on where the prompt ends and the completion begins."""
        return bool(self.params.frequency_penalty or self.params.presence_penalty or self.grammar)


MIN_RELATIVE_LOGIT = np.float32(-80.0)
"""The floor for logits relative to the largest, in nats. Lower ones add nothing to a float32 sum, and may be -inf."""
MAX_NEGLECTED_MASS = 1e-6
"""The most probability that a softmax over a shortlist leaves out, which is about what float32 loses by rounding."""
MAX_SHORTLIST_SHARE = 0.06
"""The share of a vocabulary beyond which gathering a shortlist costs more than the exponentials that it saves."""
MAX_SOFTMAX_TEMPERATURE = 1e30
"""Higher temperatures give the same uniform distribution in float32, and would overflow."""
MIN_PRUNED_TOKENS = 4096
"""The number of tokens below which computing all noise is faster than finding the tokens that need none."""
MIN_LOG_PROB = -9999.0
"""The log-probability reported for a prompt token that the model rules out."""
NO_HISTORY = np.empty(0, dtype=np.int64)


def verdict(
    row: TreeTokenId,
    logits: NDArray[np.float32],
    rule: ChoiceRule,
    *,
    position: int,
    history: HistoryLike = NO_HISTORY,
    allowed: NDArray[np.int64] | None = None,
) -> Verdict:
    """Sample the token at `position` from the logits [vocab] of the preceding tree token `row`, and return the verdict.

    `history` holds all token ids up to and including that tree token, and is required only if the rule needs it. `allowed`
    restricts the choice to these ascending ids; None allows all.
    """
    if rule.scored_tokens:
        return _scoring_verdict(row, logits, rule, position)
    params = rule.params
    if params.temperature == 0:
        shaped = adjusted(logits, history, params, rule.answer_at)
        if allowed is None:
            return _greedy_verdict(row, shaped, rule.top_count)
        return _numbered(_greedy_verdict(row, shaped[allowed], rule.top_count), allowed)

    tokens, shaped = filtered(logits, history, params, rule.answer_at, allowed)
    count = max(2, rule.top_count)
    if tokens.size >= MIN_PRUNED_TOKENS:
        place = {"choice_index": rule.choice_index, "position": position, "vocab_size": logits.size}
        if (found := best_perturbed(tokens, shaped, params, count=count, **place)) is not None:
            return _pruned_verdict(row, found, shaped, rule)
    perturbed = perturb(tokens, shaped, params, rule.choice_index, position)
    best = perturbed.best(count).tolist()
    margin = perturbed.scores.item(best[0]) - perturbed.scores.item(best[1]) if len(best) > 1 else math.inf
    if math.isnan(margin):
        raise ProtocolError("the logits are not finite", "a stage of the lane may be broken")
    choice = TokenId(perturbed.tokens.item(best[0]))
    if not rule.top_count:
        return Verdict(row, choice, margin)
    return Verdict(row, choice, margin, _candidates(perturbed, best[: rule.top_count]), perturbed.entropy)


def within_filters(params: SamplingParams, top: Sequence[Candidate]) -> Sequence[Candidate]:
    """Return those of a verdict's top tokens that top-k, top-p and min-p leave.

    Only a greedy verdict lists others, since no filter can change its choice. Top-p then sees only the listed tokens'
    probability, which can make it stricter, but never laxer.
    """
    if params.temperature > 0 or not top:
        return top
    log_probs = np.array([candidate.log_prob for candidate in top], np.float32)
    return [top[index] for index in kept_tokens(log_probs, params.top_k, params.top_p, params.min_p)]


def _pruned_verdict(row: TreeTokenId, best: Scores, logits: NDArray[np.float32], rule: ChoiceRule) -> Verdict:
    """Return the verdict for the result of `best_perturbed` on `logits`."""
    choice, margin = TokenId(best.tokens.item(0)), best.scores.item(0) - best.scores.item(1)
    if not rule.top_count:
        return Verdict(row, choice, margin)
    temperature = min(max(rule.params.temperature, MIN_TEMPERATURE), MAX_SOFTMAX_TEMPERATURE)
    log_total, entropy = _softmax_statistics(logits, logits.item(logits.argmax()), temperature)
    normalised = Scores(best.tokens, best.log_probs - log_total, best.scores - log_total)
    return Verdict(row, choice, margin, _candidates(normalised, range(rule.top_count)), entropy)


def _scoring_verdict(row: TreeTokenId, logits: NDArray[np.float32], rule: ChoiceRule, position: int) -> Verdict:
    """Return the greedy verdict, with the log-probability of the prompt's token at `position`."""
    if position >= len(rule.scored_tokens) or rule.scored_tokens[position] >= logits.size:
        raise ProtocolError(f"the prompt to score has no token of the vocabulary at position {position}")
    if not math.isfinite(logits.max()):
        raise ProtocolError("the logits are not finite", "a stage of the lane may be broken")
    found = _greedy_verdict(row, logits, max(1, rule.top_count))
    gap = float(logits[rule.scored_tokens[position]]) - float(logits[found.choice])
    log_prob = max(MIN_LOG_PROB, found.top[0].log_prob + gap)
    return replace(found if rule.top_count else Verdict(row, found.choice, found.margin), scored_log_prob=log_prob)


def _numbered(found: Verdict, tokens: NDArray[np.int64]) -> Verdict:
    """Map a verdict's indices into the subset `tokens` back to vocabulary ids."""
    top = tuple(replace(candidate, token=TokenId(int(tokens[candidate.token]))) for candidate in found.top)
    return replace(found, choice=TokenId(int(tokens[found.choice])), top=top)


def _greedy_verdict(row: TreeTokenId, logits: NDArray[np.float32], top_count: int) -> Verdict:
    """Return the verdict at temperature 0."""
    if not top_count:
        return Verdict(row, *greedy(logits))
    best = indices_of_best(logits, max(2, top_count))
    tokens, values = best.tolist(), logits[best].tolist()
    log_total, entropy = _softmax_statistics(logits, values[0], 1.0)
    known = [(token, value - values[0] - log_total) for token, value in zip(tokens, values, strict=True)]
    top = tuple(Candidate(TokenId(token), log_prob, log_prob) for token, log_prob in known[:top_count] if log_prob > -math.inf)
    margin = values[0] - values[1] if len(values) > 1 else math.inf
    return Verdict(row, TokenId(tokens[0]), margin, top, entropy)


def _softmax_statistics(logits: NDArray[np.float32], highest: float, temperature: float) -> tuple[float, float]:
    """Return the negative log-probability of the `highest` logit, and the entropy, in nats.

    The sums stay in float32, since converting to float64 would dominate the cost. A confident row needs only a shortlist.
    """
    matters = logits >= highest - temperature * math.log(logits.size / MAX_NEGLECTED_MASS)
    if np.count_nonzero(matters) < MAX_SHORTLIST_SHARE * logits.size:
        logits = logits[matters]
    del matters  # so that the allocator reuses its pages
    floor = float(MIN_RELATIVE_LOGIT) * temperature
    total = weighted_heights = 0.0
    for start in range(0, logits.size, SOFTMAX_BLOCK_TOKENS):
        heights = logits[start : start + SOFTMAX_BLOCK_TOKENS] - highest
        if heights.item(heights.argmin()) < floor:
            np.maximum(heights, floor, out=heights)
        if temperature != 1.0:
            heights /= temperature
        weights = np.exp(heights)
        total += float(weights.sum())
        weighted_heights += float(weights @ heights)
    return math.log(total), max(0.0, math.log(total) - weighted_heights / total)


def _candidates(perturbed: Scores, indices: Iterable[int]) -> tuple[Candidate, ...]:
    tokens, log_probs, scores = perturbed.tokens, perturbed.log_probs, perturbed.scores
    return tuple([Candidate(TokenId(tokens.item(at)), log_probs.item(at), scores.item(at)) for at in indices])
