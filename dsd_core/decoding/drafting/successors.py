"""What the target last thought could follow, by the tokens before: token recycling (arXiv 2408.08696), without its matrix.

    the last two tokens, else the last one alone  ->  the best successors there, with their log-probabilities

The newest replaces what was there: to sum all visits, or to look further back, predicts no better.
"""

import struct
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from math import exp, log1p
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.ids import TokenId

WIDTH = 8
"""Successors of a context that are remembered: as many as a verdict brings."""
CONTEXTS = 1 << 15
"""Contexts that are remembered. The one that was learnt longest ago makes room."""
PAIR, LAST = (0.6, 0.65), (0.27, 0.5)
"""The factors (a, b) of a p^b: how often a successor comes true that had the probability p when it was learnt. First for the
last two tokens, then for the last one alone. Fitted on SmolLM2's answers to instructions."""
PAIR_BENEATH, LAST_BENEATH = (0.38, 0.65), (0.15, 0.5)
"""The same for what was learnt from texts that the caller never saw."""
LEAST_LOG_PROB = -20.0
"""The least log-probability that is remembered, in nats. What is less likely is never drafted."""

Array = NDArray[Any]
Successor = tuple[TokenId, float]
"""A token, and its log-probability."""

_NOTHING: dict[int, bytes] = {}
_PACKING = {width: struct.Struct(f"{width}I{width}e") for width in range(1, WIDTH + 1)}
_UNPACKING = {packing.size: packing for packing in _PACKING.values()}


class Successors:
    """One caller's, in some six megabytes at most. `beneath` is what it began with: read where nothing newer is known."""

    def __init__(self, most: int = CONTEXTS, beneath: "Successors | None" = None) -> None:
        self._most = most
        self._beneath = beneath
        self._known: OrderedDict[int, bytes] = OrderedDict()
        """Packed, by a number for each context."""

    @classmethod
    def of(cls, before: Array, last: Array, tokens: Array, log_probs: Array, known: Array) -> "Successors":
        """Of n contexts at once, since 60,000 calls of `put` take most of a second: `before` (plus 1; 0 for any), `last` and
        `known` [n]; `tokens` and `log_probs` [n, width], of which the first `known` count."""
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
        """After `before` and `last` the target thought these the best, best first."""
        packed = _pack(successors[:WIDTH])
        self._put(_pair(before, last), packed)
        self._put(last, packed)

    def put(self, before: TokenId | None, last: TokenId, successors: Sequence[Successor]) -> None:
        """Of one context alone; `before` is None where it may be any."""
        self._put(last if before is None else _pair(before, last), _pack(successors[:WIDTH]))

    def __iter__(self) -> Iterator[tuple[TokenId | None, TokenId, list[Successor]]]:
        """What `put` takes, of every context but those beneath, that learnt longest ago first."""
        for context, packed in self._known.items():
            before = TokenId((context >> 32) - 1) if context >> 32 else None
            yield before, TokenId(context & 0xFFFFFFFF), _unpack(packed)

    def after(self, before: TokenId, last: TokenId) -> list[Successor]:
        """Best first; none where the last token is new."""
        pair, beneath = _pair(before, last), self._beneath._known if self._beneath is not None else _NOTHING
        if (own := self._known.get(pair)) is not None:
            return _chances([(own, PAIR)])
        heard = [(beneath.get(pair), PAIR_BENEATH), (self._known.get(last), LAST)]
        return _chances(heard) or _chances([(beneath.get(last), LAST_BENEATH)])

    def _put(self, context: int, packed: bytes) -> None:
        self._known[context] = packed
        self._known.move_to_end(context)
        if len(self._known) > self._most:
            self._known.popitem(last=False)


def _chances(heard: Sequence[tuple[bytes | None, tuple[float, float]]]) -> list[Successor]:
    """Of what may follow by one of these contexts or another, as far as they are known."""
    misses: dict[TokenId, float] = {}
    for packed, (share, power) in heard:
        for token, log_prob in _unpack(packed) if packed is not None else ():
            misses[token] = misses.get(token, 1.0) * (1 - share * exp(power * log_prob))
    return sorted(((token, log1p(-missed)) for token, missed in misses.items()), key=lambda successor: -successor[1])


def _pair(before: TokenId, last: TokenId) -> int:
    """A number that no single token has."""
    return (before + 1) << 32 | last


def _pack(successors: Sequence[Successor]) -> bytes:
    tokens = [token for token, _ in successors]
    log_probs = [max(log_prob, LEAST_LOG_PROB) for _, log_prob in successors]
    return _PACKING[len(tokens)].pack(*tokens, *log_probs)


def _unpack(packed: bytes) -> list[Successor]:
    values = _UNPACKING[len(packed)].unpack(packed)
    width = len(values) // 2
    return [(TokenId(token), log_prob) for token, log_prob in zip(values[:width], values[width:], strict=True)]
