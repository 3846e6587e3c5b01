"""The tokens before a sampled position, which penalties and grammars read.

Each row of a frame has a history of its own. They share all but their latest tokens, so no row copies or scans the context.
"""

from array import array
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.prefix import Integers, as_array, common_prefix, packed

MIN_RECENT_TOKENS = 256
"""The latest tokens that stay out of a new shared part, since they may be drafts."""
MAX_RECENT_TOKENS = 2048
"""The unshared tokens beyond which the shared part is rebuilt. Copying that many takes about a microsecond."""


@dataclass(frozen=True, eq=False)
class _Shared:
    tokens: NDArray[np.int64]
    _tails: "dict[int, _Shared]" = field(default_factory=dict)

    def since(self, start: int) -> "_Shared":
        """Return a view of the tokens from `start` on. It is the same object each time, since identity saves comparing."""
        if start not in self._tails:
            self._tails[start] = _Shared(self.tokens[start:])
        return self._tails[start]

    @cached_property
    def distinct(self) -> NDArray[np.int64]:
        return np.unique(self.tokens)


_NOTHING = _Shared(np.empty(0, np.int64))
_NO_TOKENS = packed(())


class History:
    """An immutable sequence of token ids. Its slices are arrays.

    Histories are made before a pass and read during it, so making one needs no numpy call.
    """

    __slots__ = ("_recent", "_shared")

    def __init__(self, shared: _Shared = _NOTHING, recent: "array[int]" = _NO_TOKENS) -> None:
        self._shared = shared
        self._recent = recent

    @staticmethod
    def of(tokens: "HistoryLike") -> "History":
        return tokens if isinstance(tokens, History) else History(_NOTHING, packed(tokens))

    def __len__(self) -> int:
        return len(self._shared.tokens) + len(self._recent)

    def __getitem__(self, part: slice) -> NDArray[np.int64]:
        (start, stop, _), shared = part.indices(len(self)), self._shared.tokens
        recent = np.frombuffer(self._recent, np.int64)[max(0, start - len(shared)) : max(0, stop - len(shared))]
        return recent if start >= len(shared) else np.concatenate((shared[start:stop], recent))

    def seen(self) -> NDArray[np.int64]:
        """Return the ids that occur, in any order. Only recent ones may be repeated."""
        return np.concatenate((self._shared.distinct, self._recent))

    def common_prefix(self, other: "History") -> int:
        """Return the length of the common prefix."""
        if self._shared is other._shared:
            return len(self._shared.tokens) + common_prefix(self._recent, other._recent)
        return common_prefix(self[:], other[:])

    def since(self, start: int) -> "History":
        """Return the tokens from position `start` on, without copying the shared ones."""
        shared_length = len(self._shared.tokens)
        if start < shared_length:
            return History(self._shared.since(start), self._recent)
        return History(_NOTHING, self._recent[start - shared_length :])

    def with_drafts(self, drafts: Integers) -> "History":
        """Return this history followed by a few tokens."""
        return History(self._shared, self._recent + packed(drafts))

    def continued(self, kept: int, added: Integers) -> "History":
        """Return the first `kept` tokens followed by `added`, as the history from which later ones are derived."""
        recent = kept - len(self._shared.tokens)
        if 0 <= recent <= MAX_RECENT_TOKENS - len(added):
            return History(self._shared, self._recent[:recent] + packed(added))
        tokens = np.concatenate((self[:kept], as_array(added)))
        return History(_Shared(tokens[:-MIN_RECENT_TOKENS]), packed(tokens[-MIN_RECENT_TOKENS:]))


HistoryLike = History | NDArray[np.int64]
"""A history, or its token ids as an array of shape [tokens]."""
