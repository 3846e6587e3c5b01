"""How much a token matters: DSD's semantic importance (arXiv 2511.11733), reconstructed.

The paper names three families of signals and says what they are for: tokens that they mark as *key* are verified strictly,
the others get a tolerance. It prints no formula. Of what follows only the three families and the two treatments are the
paper's; every formula, that the loudest signal counts, and the classes that are key whatever the statistics say are ours.

    entropy contrast         1 - H(target) / H(draft)          the target knows what the drafter did not
    top-1 match and gap      p(choice) - p(draft)              the target prefers its choice by far
    distribution agreement   1 - sum of min(p, draft's) / sum of draft's      over the drafter's candidates
    importance               between words: how far the largest of the three exceeds 1/2, scaled to [0, 1]
                             where a number stands against a word: the largest of the three, and at least 1/2
                             1 where a number stands against another, or anything against a key token

Each lies in [0, 1]. Log-probabilities are the target's after temperature; what the drafter believes are its confidences.

A number in a word's place is most often another way to begin the same sentence; a number in another's place is another
result. Of 1,200 made-up problems the target got 1,193 right; 3,529 drafts within 3 nats of its choice were put in its place,
each alone, and the rest left to the target. 34 answers were lost: 17 of 17 where a number stood for another, at whatever
tolerance; 2 of 509 where a number stood against a word within a nat, 8 of 9 beyond two; and 3 of 2,923 between words.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId


@dataclass(frozen=True, slots=True)
class KeyTokens:
    """Tokens of a vocabulary that matter whatever the statistics say."""

    always: frozenset[TokenId] = frozenset()
    """Neither they nor what would replace them is ever forgiven."""
    numbers: frozenset[TokenId] = frozenset()
    """None may stand for another."""


CLASSES_UNKNOWN = KeyTokens()
"""No key tokens, for tokenizers whose tokens cannot be told apart. Statistics alone decide."""

NUMBER_AGAINST_WORD = 0.5
"""The least importance where a number stands against a word. Most such drafts do no harm within a nat, and most do beyond
two."""
NEAR_TIE_SIGNAL = 0.5
"""The signal that an ordinary choice of wording produces. Between SmolLM2-1.7B and 135M, near ties such as "he" against
"Albert" score about this much, because a real model spreads its probability over many synonyms."""


def importance(verdict: Verdict, draft: TokenId, beliefs: Mapping[TokenId, float], key_tokens: KeyTokens) -> float:
    """How much it matters, in [0, 1], whether `draft` or the target's choice stands after the verdict's node.

    `beliefs` holds the drafter's confidence in each of its candidates there. The verdict must have statistics.
    """
    pair = (verdict.choice, draft)
    numbers = sum(token in key_tokens.numbers for token in pair)
    if numbers == 2 or any(token in key_tokens.always for token in pair):
        return 1.0
    target_probs = {candidate.token: math.exp(candidate.log_prob) for candidate in verdict.top}
    gap = _clipped(target_probs[verdict.choice] - target_probs.get(draft, 0.0))
    signal = max(_contrast(verdict.entropy or 0.0, beliefs), gap, _disagreement(target_probs, beliefs))
    if numbers:
        return max(signal, NUMBER_AGAINST_WORD)
    if key_tokens == CLASSES_UNKNOWN:  # Either token may be a digit.
        return signal
    return _clipped((signal - NEAR_TIE_SIGNAL) / (1 - NEAR_TIE_SIGNAL))


def _contrast(target_entropy: float, beliefs: Mapping[TokenId, float]) -> float:
    shares = [*beliefs.values(), max(0.0, 1 - sum(beliefs.values()))]  # all that the drafter did not name is taken as one
    draft_entropy = -sum(share * math.log(share) for share in shares if share > 0)
    return _clipped(1 - target_entropy / draft_entropy) if draft_entropy > 0 else 1.0


def _disagreement(target_probs: Mapping[TokenId, float], beliefs: Mapping[TokenId, float]) -> float:
    shared = sum(min(belief, target_probs.get(token, 0.0)) for token, belief in beliefs.items())
    return _clipped(1 - shared / (sum(beliefs.values()) or 1.0))


def _clipped(value: float) -> float:
    return min(max(value, 0.0), 1.0)
