"""The inputs of all of a session's live tokens, from which a span with recurrent layers replays them."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.kv_cache.branches import BranchTokens
from dsd_engine.model.prefix_archive import BLOCK_TOKENS


class SavedInputs:
    """Token ids or hidden states by arrival index. The trunk's are stacked in blocks, which copies of a prefix share."""

    def __init__(self, tokens: BranchTokens) -> None:
        self._tokens = tokens
        self.blocks: list[NDArray[Any]] = []
        """The inputs of the trunk's first positions, each of shape [BLOCK_TOKENS, ...]. A block never changes."""
        self.rows: dict[int, NDArray[Any]] = {}
        """The inputs of all other tokens."""

    def __len__(self) -> int:
        return self._stacked + len(self.rows)

    def __getitem__(self, number: int) -> NDArray[Any]:
        if number in self.rows:
            return self.rows[number]
        block, offset = divmod(bisect_left(self._tokens.trunk_values, number), BLOCK_TOKENS)
        row: NDArray[Any] = self.blocks[block][offset]
        return row

    def block(self, numbers: Sequence[int], start: int) -> NDArray[Any]:
        """Return the block that begins at position `start` of the path with the arrival indices `numbers`."""
        if start < self._stacked:
            return self.blocks[start // BLOCK_TOKENS][: len(numbers) - start]
        return np.stack([self.rows[number] for number in numbers[start : start + BLOCK_TOKENS]])

    def copy_from(self, source: "SavedInputs") -> None:
        """Take the inputs of the trunk, which is a path of `source` with the same arrival indices."""
        numbers = self._tokens.trunk_values
        self.blocks = source.blocks[: len(numbers) // BLOCK_TOKENS]
        self.rows = {number: source[number] for number in numbers[self._stacked :]}

    def stack(self) -> None:
        """Form the blocks that the trunk has filled."""
        numbers = self._tokens.trunk_values
        for start in range(self._stacked, len(numbers) - BLOCK_TOKENS + 1, BLOCK_TOKENS):
            self.blocks.append(np.stack([self.rows.pop(number) for number in numbers[start : start + BLOCK_TOKENS]]))

    def unstack(self, length: int) -> None:
        """Split the blocks that reach beyond `length` tokens into rows. Call this before the trunk is shortened."""
        while self._stacked > length:
            block, start = self.blocks.pop(), self._stacked
            self.rows.update(zip(self._tokens.trunk_values[start : start + BLOCK_TOKENS], block, strict=True))

    def truncate(self, length: int) -> None:
        """Keep only the inputs of the trunk's first `length` tokens."""
        blocks = min(len(self.blocks), length // BLOCK_TOKENS)
        self.rows = {number: self[number] for number in self._tokens.trunk_values[blocks * BLOCK_TOKENS : length]}
        del self.blocks[blocks:]

    def clear(self) -> None:
        self.truncate(0)

    @property
    def _stacked(self) -> int:
        return len(self.blocks) * BLOCK_TOKENS
