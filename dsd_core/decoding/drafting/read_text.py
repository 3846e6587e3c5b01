"""Tokens that were read, and where the last few of a text stood among them before (prompt lookup decoding).

    tokens   ... a b c d e f ...                           a ring: the oldest make room
    tables   hash of the last 2, 3 or 8 -> where they last ended

To find a place costs the same however much was read, and what is found is compared, so a table may forget and mix up.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.ids import TokenId

RUNS = (8, 3, 2)
"""The n-gram lengths that are indexed, longest first. Without pairs, a cold client is no faster than plain n-gram lookup."""
LONGEST = 16
"""The most tokens that two places are compared over."""
SPARSENESS_BITS = 2
"""The room of a table, as a multiple of the ring's, in powers of two: the fuller it is, the more it mixes up."""
_FACTOR = 0x9E3779B97F4A7C15
"""The factor of the hash: 2^64 over the golden ratio spreads runs evenly (Fibonacci hashing)."""
_MASK = 2**64 - 1


@dataclass(frozen=True, slots=True)
class Place:
    """A place in a text that was read, just behind `matched` tokens that stand at the end of another text too."""

    text: "ReadText"
    position: int
    matched: int

    @property
    def next(self) -> TokenId | None:
        """What follows there; None at the end."""
        return self.text.token(self.position)

    def beyond(self) -> "Place":
        """The place one token further, which the other text has copied."""
        return Place(self.text, self.position + 1, min(self.matched + 1, LONGEST))


class ReadText:
    """Holds the latest `2**bits` tokens. Positions count from the first that was ever read."""

    def __init__(self, bits: int) -> None:
        self._size = 1 << bits
        self._shift = 64 - bits - SPARSENESS_BITS
        self._tokens = np.zeros(self._size, dtype=np.int32)
        self._ends = {run: np.zeros(self._size << SPARSENESS_BITS, dtype=np.int32) for run in RUNS}
        """Where in the ring the latest run with a hash ended, counted from 1, by the first bits of the hash."""
        self.length = 0

    def rewind(self, length: int) -> None:
        """Forget all but the first `length` tokens."""
        self.length = length

    def read(self, tokens: Sequence[TokenId]) -> None:
        """These follow."""
        start, self.length = self.length, self.length + len(tokens)
        places = np.arange(start, self.length)
        latest = slice(max(0, len(tokens) - self._size), None)
        self._tokens[places[latest] % self._size] = tokens[latest]
        for run in RUNS:
            # A run is of use once it is known what follows it: so the last token ends none yet.
            first = max(start - 1, run - 1, self.length - self._size + run - 1)
            if first < self.length - 1:
                known = self._tokens[np.arange(first - run + 1, self.length - 1) % self._size].astype(np.uint64)
                ends = np.arange(first, self.length - 1) % self._size + 1
                self._ends[run][_hashes(known, run) >> np.uint64(self._shift)] = ends

    def token(self, position: int) -> TokenId | None:
        """None where nothing was read, or it is forgotten."""
        if not max(0, self.length - self._size) <= position < self.length:
            return None
        return TokenId(int(self._tokens[position % self._size]))

    def find(self, end: Sequence[TokenId]) -> Place | None:
        """The latest place behind the longest run that `end` ends with."""
        for run in RUNS:
            if len(end) >= run:
                place = int(self._ends[run][_hash(end[-run:]) >> self._shift])
                position = self.length - (self.length - place) % self._size  # the latest that stands there, or behind
                matched = self._common(end, position)
                if matched >= run:
                    return Place(self, position, matched)
        return None

    def _common(self, end: Sequence[TokenId], position: int) -> int:
        """How many tokens before `position` are those at the end of `end`."""
        matched = 0
        for token in reversed(end[-LONGEST:]):
            if self.token(position - matched - 1) != token:
                break
            matched += 1
        return matched if position < self.length else 0


def _hashes(tokens: NDArray[np.uint64], run: int) -> NDArray[np.uint64]:
    """Of each run, by its last token."""
    count = tokens.size - run + 1
    hashes = np.zeros(count, dtype=np.uint64)
    for offset in range(run):
        hashes = (hashes + tokens[offset : offset + count] + np.uint64(1)) * np.uint64(_FACTOR)
    return hashes


def _hash(run: Sequence[TokenId]) -> int:
    """The same of one run."""
    value = 0
    for token in run:
        value = (value + token + 1) * _FACTOR & _MASK
    return value
