"""Applies a grammar's mask to a row of logits, at a cost that follows its exceptions and not the vocabulary.

Free text and strings ban a few tokens, whose logits are overwritten. The syntax between them allows a few, which are gathered.
"""

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

TokenMask = NDArray[np.uint8]
"""The tokens that a grammar allows: one bit per token, least significant bit first."""

MAX_GATHERED_TOKENS = 4096
"""The most allowed tokens that are gathered even if fewer are banned, so that a verdict's top tokens are all allowed."""
CACHED_MASKS = 16
"""The masks whose exceptions are kept. All rows of free text have the same mask, and so have those of a string."""


class MaskedLogits:
    """Yields logits [vocab] and the ascending ids to choose from, which are None if all banned logits are -inf instead.

    It writes into the given row, and restores it at the end of the block, since a copy would cost more than sampling.
    """

    def __init__(self, logits: NDArray[np.float32], mask: TokenMask) -> None:
        self._tokens, self._are_banned = _exceptions(mask.tobytes(), logits.size)
        self._logits = logits if logits.flags.writeable else logits.copy()

    def __enter__(self) -> tuple[NDArray[np.float32], NDArray[np.int64] | None]:
        if not self._are_banned:
            return self._logits, self._tokens
        self._saved = self._logits[self._tokens]
        self._logits[self._tokens] = -np.inf
        return self._logits, None

    def __exit__(self, *_: object) -> None:
        if self._are_banned:
            self._logits[self._tokens] = self._saved


def allows_most(mask: TokenMask, vocab_size: int) -> bool:
    """Return whether a mask is that of free text or a string, rather than that of the syntax between them."""
    return _exceptions(mask.tobytes(), vocab_size)[1]


def are_allowed(mask: TokenMask, tokens: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return for each of the vocabulary's `tokens` whether the mask allows it."""
    return np.unpackbits(mask, bitorder="little").view(np.bool_)[tokens]


@lru_cache(maxsize=CACHED_MASKS)
def _exceptions(mask: bytes, vocab_size: int) -> tuple[NDArray[np.int64], bool]:
    """Return the ascending ids of the banned or of the allowed tokens, whichever are fewer, and whether they are banned."""
    allows = np.unpackbits(np.frombuffer(mask, np.uint8), count=vocab_size, bitorder="little").view(np.bool_)
    bans_few = int(np.count_nonzero(allows)) > max(MAX_GATHERED_TOKENS, vocab_size // 2)
    return (~allows if bans_few else allows).nonzero()[0], bans_few
