"""Long token sequences as arrays, and their common prefixes, which need not be sent or computed again."""

from array import array
from collections.abc import Iterator, Sequence
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId

Integers = Sequence[int] | NDArray[np.integer[Any]]

MAX_DIRECT_ITEMS = 256
"""Longer lists are packed through numpy, which converts an item several times as fast as `array` does."""


class Trunk(Sequence[TokenId]):
    """A zero-copy snapshot of an append-only token array.

    The common prefix of two snapshots of one array is the shorter snapshot, so it is found without comparing tokens.
    """

    __slots__ = ("_length", "_tokens")

    def __init__(self, tokens: Integers = ()) -> None:
        """Snapshot `tokens`. An `array` is not copied, and may only be appended to afterwards."""
        self._tokens: array[Any] = tokens if isinstance(tokens, array) else packed(tokens)
        self._length = len(tokens)

    def continued(self, kept: int, added: Integers) -> "Trunk":
        """Return the first `kept` tokens followed by `added`. This may append to the array, so only its owner may call it."""
        tokens = self._tokens if kept == len(self._tokens) else self._tokens[:kept]
        tokens += packed(added)
        return Trunk(tokens)

    def shares_list_with(self, other: "Trunk") -> bool:
        """Return whether both snapshots were taken from the same array."""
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
        return TokenId(self._tokens[range(self._length)[place]])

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


def as_array(values: Integers, start: int = 0, stop: int | None = None) -> NDArray[np.int64]:
    """Return `values[start:stop]` as an array. Only lists and tuples are converted item by item."""
    start, stop, _ = slice(start, stop).indices(len(values))
    # Slicing copies an `array`. A view of the original would keep it from growing.
    part = (values._tokens if isinstance(values, Trunk) else values)[start:stop]
    if isinstance(part, range):
        return np.arange(part.start, part.stop, part.step, dtype=np.int64)
    return np.fromiter(part, np.int64, len(part)) if isinstance(part, list | tuple) else np.asarray(part, np.int64)


def packed(values: Integers) -> "array[Any]":
    """Return a copy of `values` that behaves like a list, but holds 64-bit integers instead of objects."""
    if isinstance(values, array) or (isinstance(values, list | tuple) and len(values) <= MAX_DIRECT_ITEMS):
        return array("q", values)
    return array("q", as_array(values).tobytes())


def common_prefix(first: Integers, second: Integers) -> int:
    """Return the length of the common prefix."""
    shorter = min(len(first), len(second))
    if not shorter or (isinstance(first, Trunk) and isinstance(second, Trunk) and first.shares_list_with(second)):
        return shorter
    differs = as_array(first, 0, shorter) != as_array(second, 0, shorter)
    index = int(differs.argmax())
    return index if differs[index] else shorter
