"""Common prefixes of token sequences, which need not be sent or computed again."""

from collections.abc import Iterator, Sequence
from typing import overload

from dsd_core.decoding.ids import TokenId


class Trunk(Sequence[TokenId]):
    """A zero-copy snapshot of an append-only token list.

    The common prefix of two snapshots of one list is the shorter snapshot, so it is found without comparing tokens.
    """

    __slots__ = ("_length", "_tokens")

    def __init__(self, tokens: list[TokenId]) -> None:
        """Snapshot the current contents of `tokens`, which may only be appended to afterwards."""
        self._tokens = tokens
        self._length = len(tokens)

    def shares_list_with(self, other: "Trunk") -> bool:
        """Return whether both snapshots were taken from the same list."""
        return self._tokens is other._tokens

    def __len__(self) -> int:
        return self._length

    @overload
    def __getitem__(self, place: int) -> TokenId: ...

    @overload
    def __getitem__(self, place: slice) -> tuple[TokenId, ...]: ...

    def __getitem__(self, place: int | slice) -> TokenId | tuple[TokenId, ...]:
        if isinstance(place, slice):
            return tuple(self._tokens[slice(*place.indices(self._length))]) if self._length else ()
        return self._tokens[range(self._length)[place]]

    def __iter__(self) -> Iterator[TokenId]:
        return iter(self[:])

    def __add__(self, other: tuple[TokenId, ...]) -> tuple[TokenId, ...]:
        return self[:] + other

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and self[:] == tuple(other)

    def __hash__(self) -> int:
        return hash(self[:])

    def __repr__(self) -> str:
        return repr(self[:])


def common_prefix(first: Sequence[TokenId], second: Sequence[TokenId]) -> int:
    """Return the length of the common prefix, with a fast path for the usual case that one sequence extends the other."""
    shorter = min(len(first), len(second))
    if isinstance(first, Trunk) and isinstance(second, Trunk) and first.shares_list_with(second):
        return shorter
    if list(first[:shorter]) == list(second[:shorter]):
        return shorter
    return next(index for index in range(shorter) if first[index] != second[index])
