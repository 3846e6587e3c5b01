"""How a text begins, told in short: enough for a stage to see how much of it some session has read before."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.ids import TokenId

BLOCK = 64
"""Tokens that one hash stands for. A text that parts from a kept one within a block reads all of that block again."""
HASH_BYTES = 16
"""Bytes of a block's hash: too many for two texts to share one by chance."""


@dataclass(frozen=True, slots=True)
class Beginning:
    """Some first tokens of a text: a hash for each whole block, which covers the blocks before it, and the rest as it is."""

    blocks: tuple[bytes, ...] = ()
    rest: tuple[TokenId, ...] = ()

    @classmethod
    def of(cls, tokens: Sequence[TokenId]) -> "Beginning":
        blocks = block_hashes(np.array(tokens, dtype=np.int64))
        return cls(blocks, tuple(tokens[len(blocks) * BLOCK :]))

    def __len__(self) -> int:
        return len(self.blocks) * BLOCK + len(self.rest)


class KeptText:
    """The tokens that a session has read, to be compared with how others begin."""

    def __init__(self, tokens: NDArray[np.int64]) -> None:
        self.tokens = tokens
        self._blocks = block_hashes(tokens)

    def __len__(self) -> int:
        return len(self.tokens)

    def goes_on_from(self, earlier: "KeptText") -> bool:
        """It has all of the other's tokens, and perhaps more."""
        return np.array_equal(self.tokens[: len(earlier)], earlier.tokens)

    def shared(self, beginning: Beginning) -> int:
        """How many first tokens both have for certain. Behind the first block that differs nothing can be told."""
        blocks = _common(self._blocks, beginning.blocks)
        if blocks < len(beginning.blocks):
            return blocks * BLOCK
        return blocks * BLOCK + _common(self.tokens[blocks * BLOCK :][: len(beginning.rest)].tolist(), beginning.rest)


def _common(one: Sequence[object], other: Sequence[object]) -> int:
    """How many first items are the same."""
    length = min(len(one), len(other))
    return next((index for index in range(length) if one[index] != other[index]), length)


def block_hashes(tokens: NDArray[np.int64]) -> tuple[bytes, ...]:
    """For each whole block the first bytes of a SHA-256 over the hash before it and its tokens."""
    hashes: list[bytes] = []
    before = b""
    for start in range(0, len(tokens) - BLOCK + 1, BLOCK):
        before = hashlib.sha256(before + tokens[start : start + BLOCK].astype("<u4").tobytes()).digest()[:HASH_BYTES]
        hashes.append(before)
    return tuple(hashes)
