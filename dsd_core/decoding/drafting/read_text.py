"""A fixed-size n-gram index over recent tokens, for prompt lookup decoding.

Tokens are stored in a ring buffer. Hash tables map each n-gram of 2, 3 or 8 tokens to the end of its latest occurrence. A
lookup takes constant time, and matches are checked against the buffer, so collisions and stale entries are harmless.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.ids import TokenId

NGRAM_LENGTHS = (8, 3, 2)
"""The n-gram lengths that are indexed, longest first. Without pairs, a cold client is no faster than plain n-gram lookup."""
MAX_MATCH_TOKENS = 16
"""The maximum match length that is measured, in tokens."""
SPARSENESS_BITS = 2
"""The base-2 logarithm of a hash table's size relative to the ring buffer's. Fuller tables have more collisions."""
_FACTOR = 0x9E3779B97F4A7C15
"""The hash multiplier: 2^64 over the golden ratio spreads n-grams evenly (Fibonacci hashing)."""
_MASK = 2**64 - 1


@dataclass(frozen=True, slots=True)
class NgramMatch:
    """An n-gram match: the `matched` tokens before `position` in the indexed text equal the end of the query."""

    text: "LookupIndex"
    position: int
    matched: int

    @property
    def next(self) -> TokenId | None:
        """The token that follows the match, or None at the end of the text."""
        return self.text.token(self.position)

    def beyond(self) -> "NgramMatch":
        """Return the match extended by one token, for use after that token has been copied."""
        return NgramMatch(self.text, self.position + 1, min(self.matched + 1, MAX_MATCH_TOKENS))


class LookupIndex:
    """An n-gram index over the latest `2**bits` tokens. Positions count from the first token ever added."""

    def __init__(self, bits: int) -> None:
        self._size = 1 << bits
        self._shift = 64 - bits - SPARSENESS_BITS
        self._tokens = np.zeros(self._size, dtype=np.int32)
        self._ends = {run: np.zeros(self._size << SPARSENESS_BITS, dtype=np.int32) for run in NGRAM_LENGTHS}
        """For each n-gram length, a table from a hash's top bits to the 1-based buffer index where that n-gram last ended."""
        self.length = 0

    def rewind(self, length: int) -> None:
        """Forget all but the first `length` tokens."""
        self.length = length

    def read(self, tokens: Sequence[TokenId]) -> None:
        """Append tokens and index their n-grams."""
        start, self.length = self.length, self.length + len(tokens)
        places = np.arange(start, self.length)
        latest = slice(max(0, len(tokens) - self._size), None)
        self._tokens[places[latest] % self._size] = tokens[latest]
        for run in NGRAM_LENGTHS:
            # An n-gram is useful only once its successor is known, so none ends at the last token yet.
            first = max(start - 1, run - 1, self.length - self._size + run - 1)
            if first < self.length - 1:
                known = self._tokens[np.arange(first - run + 1, self.length - 1) % self._size].astype(np.uint64)
                ends = np.arange(first, self.length - 1) % self._size + 1
                self._ends[run][_hashes(known, run) >> np.uint64(self._shift)] = ends

    def token(self, position: int) -> TokenId | None:
        """Return the token at `position`, or None if it is out of range or has been overwritten."""
        if not max(0, self.length - self._size) <= position < self.length:
            return None
        return TokenId(int(self._tokens[position % self._size]))

    def find(self, end: Sequence[TokenId]) -> NgramMatch | None:
        """Return the latest match of the longest indexed n-gram that is a suffix of `end`, or None."""
        for run in NGRAM_LENGTHS:
            if len(end) >= run:
                place = int(self._ends[run][_hash(end[-run:]) >> self._shift])
                position = self.length - (self.length - place) % self._size  # the latest position at that index
                matched = self._common(end, position)
                if matched >= run:
                    return NgramMatch(self, position, matched)
        return None

    def _common(self, end: Sequence[TokenId], position: int) -> int:
        """Return how many tokens before `position` match the suffix of `end`."""
        matched = 0
        for token in reversed(end[-MAX_MATCH_TOKENS:]):
            if self.token(position - matched - 1) != token:
                break
            matched += 1
        return matched if position < self.length else 0


def _hashes(tokens: NDArray[np.uint64], run: int) -> NDArray[np.uint64]:
    """Return the hash of every n-gram of length `run` in `tokens`, in order."""
    count = tokens.size - run + 1
    hashes = np.zeros(count, dtype=np.uint64)
    for offset in range(run):
        hashes = (hashes + tokens[offset : offset + count] + np.uint64(1)) * np.uint64(_FACTOR)
    return hashes


def _hash(run: Sequence[TokenId]) -> int:
    """Return the hash of a single n-gram, consistent with `_hashes`."""
    value = 0
    for token in run:
        value = (value + token + 1) * _FACTOR & _MASK
    return value
