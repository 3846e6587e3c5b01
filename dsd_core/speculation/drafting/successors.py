"""A cache of the target's latest top tokens by context: token recycling (arXiv 2408.08696), without its matrix.

    the last two tokens, else the last one alone  ->  the best successors there, with their log-probabilities

A new entry replaces the old one. Neither summing over all occurrences nor longer contexts predicted better.
"""

import struct
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId

WIDTH = 8
"""The number of successors cached per context, which is the number of top tokens in a verdict."""
CONTEXTS = 1 << 15
"""The maximum number of cached contexts. The least recently updated one is evicted."""
TABLES = ("pair", "last", "base_pair", "base_last")
"""The names of the entries for two tokens and for one, in the caller's own cache and in the base cache."""
MIN_LOG_PROB = -20.0
"""The floor for cached log-probabilities, in nats. Less likely tokens are never drafted."""

Array = NDArray[Any]
Successor = tuple[TokenId, float]
"""A token, and its log-probability."""

_NOTHING: dict[int, bytes] = {}
_PACKING = {width: struct.Struct(f"{width}I{width}e") for width in range(1, WIDTH + 1)}
_UNPACKING = {packing.size: packing for packing in _PACKING.values()}


class Successors:
    """One caller's successor table, of about 6 MB at most. `beneath` is a read-only base cache, built from other texts."""

    def __init__(self, most: int = CONTEXTS, beneath: "Successors | None" = None) -> None:
        self._capacity = most
        self._base = beneath
        self._known: OrderedDict[int, bytes] = OrderedDict()
        """The packed successors by context key, least recently updated first."""

    @classmethod
    def of(cls, before: Array, last: Array, tokens: Array, log_probs: Array, known: Array) -> "Successors":
        """Build a table from n contexts at once, since 60,000 calls of `put` take most of a second.

        `before` (token id plus 1; 0 for any), `last` and `known` have shape [n]. `tokens` and `log_probs` have shape [n,
        width], and the first `known` entries of each row are valid.
        """
        packed = np.empty(len(last), dtype=object)
        for width in range(1, tokens.shape[1] + 1):
            rows = np.flatnonzero(known == width)
            records = np.empty(rows.size, dtype=[("tokens", "=u4", (width,)), ("log_probs", "=f2", (width,))])
            records["tokens"], records["log_probs"] = tokens[rows, :width], log_probs[rows, :width]
            content, size = records.tobytes(), records.itemsize
            packed[rows] = [content[start : start + size] for start in range(0, len(content), size)]
        rows = np.flatnonzero(known)
        contexts = (before[rows].astype(np.uint64) << 32 | last[rows]).tolist()
        successors = cls(most=max(1, len(contexts)))
        successors._known.update(zip(contexts, packed[rows].tolist(), strict=True))
        return successors

    def __len__(self) -> int:
        return len(self._known)

    def learn(self, before: TokenId, last: TokenId, successors: Sequence[Successor]) -> None:
        """Store the target's top tokens, best first, both for the context (`before`, `last`) and for `last` alone."""
        packed = _pack(successors[:WIDTH])
        self._put(_pair(before, last), packed)
        self._put(last, packed)

    def put(self, before: TokenId | None, last: TokenId, successors: Sequence[Successor]) -> None:
        """Store the successors of a single context. `before` is None for a one-token context."""
        self._put(last if before is None else _pair(before, last), _pack(successors[:WIDTH]))

    def __iter__(self) -> Iterator[tuple[TokenId | None, TokenId, list[Successor]]]:
        """Yield (before, last, successors) for each context, least recently updated first, excluding the base cache."""
        for context, packed in self._known.items():
            before = TokenId((context >> 32) - 1) if context >> 32 else None
            yield before, TokenId(context & 0xFFFFFFFF), _unpack(packed)

    def after(self, before: TokenId, last: TokenId) -> dict[str, list[Successor]]:
        """Return the successors of two tokens, best first, from each of the tables `TABLES` that knows the context."""
        pair, base = _pair(before, last), self._base._known if self._base is not None else _NOTHING
        of_pair, of_last = self._known.get(pair), self._known.get(last)
        entries = (of_pair, None if of_last is of_pair else of_last, base.get(pair), base.get(last))
        return {table: _unpack(packed) for table, packed in zip(TABLES, entries, strict=True) if packed is not None}

    def _put(self, context: int, packed: bytes) -> None:
        self._known[context] = packed
        self._known.move_to_end(context)
        if len(self._known) > self._capacity:
            self._known.popitem(last=False)


def _pair(before: TokenId, last: TokenId) -> int:
    """Return the key of a two-token context, which never collides with that of a single token."""
    return (before + 1) << 32 | last


def _pack(successors: Sequence[Successor]) -> bytes:
    tokens = [token for token, _ in successors]
    log_probs = [min(0.0, max(MIN_LOG_PROB, log_prob)) for _, log_prob in successors]
    return _PACKING[len(tokens)].pack(*tokens, *log_probs)


def _unpack(packed: bytes) -> list[Successor]:
    values = _UNPACKING[len(packed)].unpack(packed)
    width = len(values) // 2
    return [(TokenId(token), log_prob) for token, log_prob in zip(values[:width], values[width:], strict=True)]
