"""Decode with your own drafter, signal of importance and rule of acceptance, and list what became of each draft.

    python examples/plugins.py "Describe a quiet morning at a harbour."

Where `dsd up` does not run, set DSD_JOIN to the swarm's address or code.
"""

import math
import sys
from collections import Counter
from itertools import pairwise

from dsd_client import Contexts, DraftedToken, SyncClient, VerifiedDraft


class Bigrams:
    """A drafter: it proposes the tokens that have followed the last one before, or else the most frequent ones."""

    def guess(self, contexts: Contexts, count: int) -> list[list[DraftedToken]]:
        guesses = []
        for tail in contexts.tails:
            text = [*contexts.trunk, *tail]
            seen = Counter(after for before, after in pairwise(text) if before == text[-1]) or Counter(text)
            guesses.append([DraftedToken(token, times / (seen.total() + 1)) for token, times in seen.most_common(count)])
        return guesses


def certainty(draft: VerifiedDraft) -> float:
    """A signal of importance: a position matters as much as the target is sure of it."""
    return math.exp(-draft.entropy)


def top_three(draft: VerifiedDraft, importance: float) -> bool:
    """A rule of acceptance: where it matters little, any of the target's three best tokens will do."""
    return importance < 0.5 and any(candidate.token == draft.token for candidate in draft.top[:3])


if __name__ == "__main__":
    client = SyncClient(drafter=Bigrams())
    answer = client.chat(
        sys.argv[1],
        acceptance=top_three,
        importance=certainty,
        record_drafts=True,
        speculation="blocking",  # A fixed draft length sends drafts even where they save no time.
        lookahead=3,
        max_tokens=48,
    )
    print(answer.text)
    for draft in answer.result.drafts:
        word = client.target.tokenizer.decode([draft.token])
        gap = "far" if draft.gap is None else f"{draft.gap:.2f}"
        print(f"{draft.position:3} {word!r:16} importance {draft.importance:.2f}  gap {gap:5} {draft.fate.value}")
