"""A caller's earlier prompts and completions for prompt lookup, deduplicated because each turn repeats the conversation."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.ngram_index import MAX_MATCH_TOKENS, LookupIndex, NgramMatch
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import as_array

BITS = 17
"""The base-2 logarithm of the number of tokens stored per caller."""
NGRAM_LENGTHS = (2, 3, 8)
"""The indexed n-gram lengths. A single token of another text predicts less than its cached successors do."""
MAX_RECENT_TEXTS = 8
"""The number of recent texts whose continuations are recognised, and so the number of conversations that may interleave."""
MAX_ADDED_TOKENS = (1 << BITS) // MAX_RECENT_TEXTS
"""The most tokens of a text's end that are indexed at once. Long conversations would else evict each other in every turn."""


@dataclass(frozen=True, slots=True, eq=False)
class _IndexedText:
    """A text that has been indexed, possibly over several turns."""

    tokens: NDArray[np.int32]
    since: int
    """The position of the text's first part in the ring buffer. Once that is overwritten, the text counts as new."""


class EarlierTexts:
    """A searchable n-gram index of one caller's earlier prompts and completions."""

    def __init__(self, bits: int = BITS) -> None:
        self._index = LookupIndex(bits, NGRAM_LENGTHS)
        self._recent: deque[_IndexedText] = deque(maxlen=MAX_RECENT_TEXTS)

    def __len__(self) -> int:
        """Return the total number of tokens indexed so far, including evicted ones."""
        return self._index.length

    def find(self, suffix: Sequence[TokenId]) -> NgramMatch | None:
        """Return the latest match of the longest indexed n-gram that ends `suffix`, or None."""
        return self._index.find(suffix)

    def add(self, tokens: Sequence[TokenId]) -> None:
        """Index a text, skipping the prefix that it shares with a recent one."""
        text = as_array(tokens).astype(np.int32)
        indexed = [known for known in self._recent if self._index.length - known.since <= self._index.capacity]
        before = max(indexed, key=lambda known: _shared(known.tokens, text), default=None)
        shared = _shared(before.tokens, text) if before is not None else 0
        if before is None or shared <= MAX_MATCH_TOKENS:
            since, new = self._index.length, 0
        else:
            since, new = before.since, shared - MAX_MATCH_TOKENS  # Overlap, so that n-grams across the boundary are indexed.
            if shared == len(before.tokens):
                self._recent.remove(before)
        if shared < len(text):
            self._index.extend(text[new:][-MAX_ADDED_TOKENS:])
        self._recent.append(_IndexedText(text, since))


def _shared(first: NDArray[np.int32], second: NDArray[np.int32]) -> int:
    """Return the length of the common prefix of two token arrays."""
    shorter = min(len(first), len(second))
    differ = first[:shorter] != second[:shorter]
    return int(differ.argmax()) if differ.any() else shorter
