"""The n-gram index of one conversation, which its next turn takes over and so indexes only the new tokens."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.ngram_index import MIN_BITS, NGRAM_LENGTHS, LookupIndex
from dsd_core.speculation.prefix import Integers, as_array, common_prefix, packed

BATCH_TOKENS = 4096
"""The most tokens that are indexed at once. A rewind into a batch indexes its first part again."""
MIN_CACHED_TOKENS = 512
"""A shorter text is indexed as fast as its index is rewound, and would only evict longer ones."""
MAX_CACHED_TOKENS = 1 << 19
"""The total capacity of the cached indexes: four conversations of 131,072 tokens, in about 45 MB."""
MIN_SHARED = 3 / 4
"""The part of its text that an index must share to be taken over. Other conversations may share just a system prompt."""


class TextIndex(LookupIndex):
    """An index that holds a whole text. After a rewind it equals one that never had the dropped tokens."""

    def __init__(self, lengths: Sequence[int] = NGRAM_LENGTHS) -> None:
        self._clear(MIN_BITS, lengths)

    @property
    def text(self) -> NDArray[np.int32]:
        """The indexed tokens, shape [length]. Not a copy."""
        return np.asarray(self._tokens)[: self.length]

    def has(self, token: int) -> bool:
        """Return whether a token occurs in the text."""
        return self._counts.get(token, 0) > 0

    def extend(self, tokens: Integers) -> None:
        if self.length + len(tokens) > self.capacity:
            tokens = np.concatenate((self.text, as_array(tokens)))
            self._clear(len(tokens).bit_length(), tuple(self._ends))
        start = self.length
        self._add_batches(tokens)
        self._counts.update(self._tokens[start : self.length])

    def rewind(self, length: int) -> None:
        """Forget all but the first `length` tokens."""
        if length >= self.length:
            return
        self._counts.subtract(Counter(self._tokens[length : self.length]))
        batch = bisect_right(self._batch_starts, length) - 1
        start = self._batch_starts[batch]
        for ngram_length, slots, ends in self._ngrams_since(start):
            distinct, first = np.unique(slots, return_index=True)
            np.asarray(self._ends[ngram_length])[distinct] = np.asarray(self._replaced[ngram_length])[ends[first]]
        kept, self.length = as_array(self.text, start, length), start
        del self._batch_starts[batch:]
        self._add_batches(kept)

    def _clear(self, bits: int, lengths: Sequence[int]) -> None:
        super().__init__(bits, lengths)
        self._replaced = {length: np.zeros(self.capacity, np.int32).data for length in lengths}
        """The earlier content of each n-gram's table slot, by the position of its last token."""
        self._batch_starts = packed(())
        self._counts = Counter[int]()

    def _add_batches(self, tokens: Integers) -> None:
        for start in range(0, len(tokens), BATCH_TOKENS):
            self._batch_starts.append(self.length)
            super().extend(tokens[start : start + BATCH_TOKENS])

    def _enter(self, length: int, slot: int, end: int) -> None:
        self._replaced[length][end] = self._ends[length][slot]
        super()._enter(length, slot, end)

    def _enter_all(self, length: int, slots: NDArray[np.int64], ends: NDArray[np.int64]) -> None:
        np.asarray(self._replaced[length])[ends] = np.asarray(self._ends[length])[slots]
        super()._enter_all(length, slots, ends)


@dataclass(frozen=True, slots=True)
class IndexCache:
    """One caller's view of the indexes of finished requests. All callers share its bound, and none gets another's index."""

    _caller: str = ""
    _entries: list[tuple[str, TextIndex]] = field(default_factory=list)
    """The indexes with their callers, oldest first."""

    def of(self, caller: str) -> "IndexCache":
        return replace(self, _caller=caller)

    def take(self, text: Integers, lengths: Sequence[int] = NGRAM_LENGTHS) -> TextIndex:
        """Return an index of `text`, if possible made from a cached one. All users of a cache pass the same `lengths`."""
        tokens = as_array(text)
        own = {index: common_prefix(index.text, tokens) for caller, index in self._entries if caller == self._caller}
        if continued := [index for index, shared in own.items() if shared >= MIN_SHARED * index.length]:
            index = max(continued, key=own.__getitem__)
            self._entries.remove((self._caller, index))
            index.rewind(own[index])
        else:
            index = TextIndex(lengths)
        index.extend(tokens[index.length :])
        return index

    def clear(self) -> None:
        """Drop this caller's indexes."""
        self._entries[:] = [entry for entry in self._entries if entry[0] != self._caller]

    def put(self, index: TextIndex) -> None:
        """Cache an index that is no longer used, and evict the oldest others beyond the bound."""
        if index.length >= MIN_CACHED_TOKENS:
            self._entries.append((self._caller, index))
        while len(self._entries) > 1 and sum(each.capacity for _, each in self._entries) > MAX_CACHED_TOKENS:
            del self._entries[0]
