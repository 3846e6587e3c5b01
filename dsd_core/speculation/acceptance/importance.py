"""A reconstruction of the DSD paper's semantic token importance (arXiv 2511.11733).

The paper names three families of signals: tokens that they mark as *key* are verified strictly, and the others get a
tolerance. It gives no formulas. The formulas below, the use of the largest signal and the always-key token classes are ours.

    entropy contrast         1 - H(target) / H(draft)          the target knows what the drafter did not
    top-1 match and gap      p(choice) - p(draft)              the target prefers its choice by far
    distribution agreement   1 - sum of min(target's, draft's) / sum of draft's      over the drafter's candidates
    importance               between words: how far the largest of the three exceeds 1/2, scaled to [0, 1]
                             where a quantifier stands against a word: the largest of the three, and at least 1/2
                             1 between two quantifiers, and where either token is a key token, such as a number

Each value lies in [0, 1]. The target's probabilities are taken after temperature; the drafter's are its confidences.
Those include the sampling noise that both models share, so agreement compares them with the softmax of the target's perturbed
scores. Against plain probabilities, two equal models would seem to disagree wherever the noise favours an unlikely token.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dsd_core.speculation.acceptance.protocols import VerifiedDraft
from dsd_core.speculation.frames import Candidate
from dsd_core.speculation.ids import TokenId


@dataclass(frozen=True, slots=True)
class KeyTokens:
    """The token classes of a vocabulary that are important regardless of their probabilities."""

    always: frozenset[TokenId] = frozenset()
    """Tokens that relaxed acceptance never inserts or replaces."""
    quantifiers: frozenset[TokenId] = frozenset()
    """Words such as "each" and "all", which relaxed acceptance never substitutes for one another."""


CLASSES_UNKNOWN = KeyTokens()
"""No key tokens, for vocabularies that cannot be classified. Importance then depends on probabilities alone."""

QUANTIFIER_AGAINST_WORD = 0.5
"""The minimum importance of swapping a quantifier and another word, which usually rephrases a sentence, but not always."""
NEAR_TIE_SIGNAL = 0.5
"""The signal that an ordinary choice of wording produces. Between SmolLM2-1.7B and 135M, near ties such as "he" against
"Albert" score about this much, because a real model spreads its probability over many synonyms."""


@dataclass(frozen=True, slots=True)
class SemanticImportance:
    """DSD's own `ImportanceSignal`."""

    key_tokens: KeyTokens = CLASSES_UNKNOWN

    def __call__(self, draft: VerifiedDraft, /) -> float:
        """Return the importance, in [0, 1], of committing `draft` instead of the target's choice. It must have top tokens."""
        pair, beliefs = (draft.choice, draft.token), draft.confidences
        quantifiers = sum(token in self.key_tokens.quantifiers for token in pair)
        if quantifiers == 2 or any(token in self.key_tokens.always for token in pair):
            return 1.0
        target_probs = {candidate.token: math.exp(candidate.log_prob) for candidate in draft.top}
        gap = _clipped(target_probs[draft.choice] - target_probs.get(draft.token, 0.0))
        signal = max(_contrast(draft.entropy, beliefs), gap, _disagreement(draft.top, beliefs))
        if quantifiers:
            return max(signal, QUANTIFIER_AGAINST_WORD)
        if self.key_tokens == CLASSES_UNKNOWN:  # Either token may be a digit.
            return signal
        return _clipped((signal - NEAR_TIE_SIGNAL) / (1 - NEAR_TIE_SIGNAL))


def _contrast(target_entropy: float, beliefs: Mapping[TokenId, float]) -> float:
    shares = [*beliefs.values(), max(0.0, 1 - sum(beliefs.values()))]  # all other tokens count as one outcome
    draft_entropy = -sum(share * math.log(share) for share in shares if share > 0)
    return _clipped(1 - target_entropy / draft_entropy) if draft_entropy > 0 else 1.0


def _disagreement(top: Sequence[Candidate], beliefs: Mapping[TokenId, float]) -> float:
    target_shares = _perturbed_shares(top)
    shared = sum(min(belief, target_shares.get(token, 0.0)) for token, belief in beliefs.items())
    return _clipped(1 - shared / (sum(beliefs.values()) or 1.0))


def _perturbed_shares(top: Sequence[Candidate]) -> dict[TokenId, float]:
    """Return the softmax of the target's perturbed scores. At temperature 0 there is no noise, and these are its probabilities.

    The noise of the tokens beyond `top` is unknown, so they count with their plain probability.
    """
    unlisted = 1 - sum(math.exp(candidate.log_prob) for candidate in top)
    scores = [*(candidate.score for candidate in top), math.log(unlisted) if unlisted > 0 else -math.inf]
    best = max(scores)
    total = sum(math.exp(score - best) for score in scores)
    return {candidate.token: math.exp(candidate.score - best) / total for candidate in top}


def _clipped(value: float) -> float:
    return min(max(value, 0.0), 1.0)
