"""A fixed-size n-gram index over recent tokens, for prompt lookup decoding.

Tokens are stored in a ring buffer. For each indexed length, a hash table maps an n-gram to the end of its latest occurrence. A
lookup takes constant time, and matches are checked against the buffer, so collisions and stale entries only cost a draft.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Integers, as_array

NGRAM_LENGTHS = (1, 2, 3, 8)
"""The n-gram lengths that are indexed by default, in ascending order."""
MAX_MATCH_TOKENS = 16
"""The maximum match length that is measured, in tokens."""
MIN_BITS = 12
"""The base-2 logarithm of the smallest index for a session. Its tables are nearly free of collisions for short texts."""
SPARSENESS_BITS = 2
"""The base-2 logarithm of a hash table's size relative to the ring buffer's. Fuller tables have more collisions."""
MIN_VECTORISED_TOKENS = 12
"""The number of new tokens from which numpy indexes them faster than a loop."""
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

    def extended(self) -> "NgramMatch":
        """Return the match extended by one token, for use after that token has been copied."""
        return NgramMatch(self.text, self.position + 1, min(self.matched + 1, MAX_MATCH_TOKENS))


class LookupIndex:
    """An index of the n-grams of `lengths` in the latest `2**bits` tokens. Positions count from the first token ever added."""

    def __init__(self, bits: int, lengths: Sequence[int] = NGRAM_LENGTHS) -> None:
        self.capacity = 1 << bits
        self.length = 0
        self._longest = max(lengths)
        self._shift = 64 - bits - SPARSENESS_BITS
        # Single items of a memoryview are several times as fast as those of its array.
        self._tokens = np.zeros(self.capacity, np.int32).data
        self._ends = {length: np.zeros(self.capacity << SPARSENESS_BITS, np.int32).data for length in lengths}
        """A table for each n-gram length, from a hash's top bits to the 1-based buffer index where that n-gram last ended."""

    def extend(self, tokens: Integers) -> None:
        """Append tokens and index their n-grams. An n-gram is indexed only once its successor is known."""
        if len(tokens) >= MIN_VECTORISED_TOKENS:
            return self._extend_vectorised(tokens)
        for token in tokens:
            start = max(0, self.length - self._longest)
            suffix = [self._tokens[position % self.capacity] for position in range(start, self.length)]
            for length, slot in self._slots(suffix):
                self._enter(length, slot, self.length - 1)
            self._tokens[self.length % self.capacity] = int(token)
            self.length += 1

    def token(self, position: int) -> TokenId | None:
        """Return the token at `position`, or None if it is out of range or has been overwritten."""
        if not max(0, self.length - self.capacity) <= position < self.length:
            return None
        return TokenId(self._tokens[position % self.capacity])

    def find(self, suffix: Sequence[TokenId]) -> NgramMatch | None:
        """Return the latest match of the longest indexed n-gram that ends `suffix`, or None."""
        return next(self.matches(suffix), None)

    def matches(self, suffix: Sequence[TokenId]) -> Iterator[NgramMatch]:
        """Yield the latest match of each indexed n-gram that ends `suffix`, longest first. Some may be at one position."""
        for length, slot in reversed(self._slots(suffix)):
            if end := self._ends[length][slot]:
                position = self.length - (self.length - end) % self.capacity  # the latest position at that index
                matched = self._matched(suffix, position)
                if matched >= length:
                    yield NgramMatch(self, position, matched)

    def _slots(self, suffix: Sequence[int]) -> list[tuple[int, int]]:
        """Return (length, table slot) for each indexed n-gram that ends `suffix`, shortest first."""
        slots, hashed = [], 0
        for length, token in enumerate(reversed(suffix[-self._longest :]), 1):
            hashed = (hashed + token + 1) * _FACTOR & _MASK
            if length in self._ends:
                slots.append((length, hashed >> self._shift))
        return slots

    def _matched(self, suffix: Sequence[TokenId], position: int) -> int:
        """Return how many tokens before `position` match the end of `suffix`."""
        if position >= self.length:
            return 0
        limit = min(len(suffix), MAX_MATCH_TOKENS, position - max(0, self.length - self.capacity))
        matched = 0
        while matched < limit and self._tokens[(position - matched - 1) % self.capacity] == suffix[-matched - 1]:
            matched += 1
        return matched

    def _enter(self, length: int, slot: int, end: int) -> None:
        """Enter an n-gram whose last token is at the position `end`."""
        self._ends[length][slot] = end % self.capacity + 1

    def _enter_all(self, length: int, slots: NDArray[np.int64], ends: NDArray[np.int64]) -> None:
        np.asarray(self._ends[length])[slots] = (ends & (self.capacity - 1)) + 1

    def _extend_vectorised(self, tokens: Integers) -> None:
        ring, start = np.asarray(self._tokens), self.length
        self.length += len(tokens)
        oldest = max(0, self.length - self.capacity)
        ring[np.arange(max(start, oldest), self.length) & (self.capacity - 1)] = as_array(tokens, max(0, oldest - start))
        for ngrams in self._ngrams_since(start):
            self._enter_all(*ngrams)

    def _ngrams_since(self, start: int) -> Iterator[tuple[int, NDArray[np.int64], NDArray[np.int64]]]:
        """Yield (length, table slots, positions of the last tokens) of the n-grams whose successor is at `start` or later."""
        positions = np.arange(max(0, start - self._longest, self.length - self.capacity), self.length - 1)
        tokens = np.asarray(self._tokens)[positions & (self.capacity - 1)].astype(np.uint64) + np.uint64(1)
        first = int(np.searchsorted(positions, start - 1))
        hashes = np.zeros(tokens.size, np.uint64)
        for length in range(1, min(self._longest, tokens.size) + 1):
            # The hashes grow backwards from each n-gram's last token, as in `_slots`.
            hashes[length - 1 :] += tokens[: tokens.size - length + 1]
            hashes *= np.uint64(_FACTOR)
            if length in self._ends:
                whole = max(first, length - 1)
                yield length, (hashes[whole:] >> np.uint64(self._shift)).view(np.int64), positions[whole:]
