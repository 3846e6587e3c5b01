"""Block hashes of a prompt, with which a stage finds the longest match in its prefix cache."""

import hashlib
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress, count
from operator import ne

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import as_array

BLOCK = 64
"""Tokens per hashed block. A prompt that diverges from a cached prefix within a block prefills that whole block again."""
GENERATION_PROMPT_TOKENS = 3
"""The prefilled tokens that a chat template may drop with an answer, such as an empty reasoning block. Another question differs
earlier, since the end of its message and the assistant's header follow it."""
HASH_BYTES = 16
"""The size of a block hash in bytes, large enough to rule out accidental collisions."""
MAX_BOUNDARIES = 4
"""The most places of a prompt that a client can name as those at which its later prompts are likely to branch off."""


@dataclass(frozen=True, slots=True)
class PrefixHashes:
    """A token prefix, described by one chained hash per full block and the remaining tokens verbatim."""

    blocks: tuple[bytes, ...] = ()
    rest: tuple[TokenId, ...] = ()
    partial_blocks: tuple[tuple[int, tuple[TokenId, ...]], ...] = ()
    """The index and the first tokens of some hashed blocks. A match must reach a checkpoint that lies within one."""

    @classmethod
    def of(cls, tokens: Sequence[TokenId], boundaries: Sequence[int] = ()) -> "PrefixHashes":
        """Describe `tokens` so that a match can also end after as many of them as each of `boundaries` says."""
        blocks = block_hashes(as_array(tokens))
        stops = {stop // BLOCK: stop for stop in sorted(boundaries) if stop % BLOCK and stop // BLOCK < len(blocks)}
        partial_blocks = tuple((index, tuple(tokens[index * BLOCK : stop])) for index, stop in stops.items())
        return cls(blocks, tuple(tokens[len(blocks) * BLOCK :]), partial_blocks)

    def __len__(self) -> int:
        return len(self.blocks) * BLOCK + len(self.rest)

    def truncated(self, length: int) -> "PrefixHashes":
        """Return the first `length` tokens, without those at their end that are known only by a block's hash."""
        blocks = self.blocks[: length // BLOCK]
        return PrefixHashes(blocks, self.tokens_after(len(blocks))[: length - len(blocks) * BLOCK])

    def tokens_after(self, blocks: int) -> tuple[TokenId, ...]:
        """Return the tokens that are known verbatim after so many blocks."""
        return self.rest if blocks == len(self.blocks) else dict(self.partial_blocks).get(blocks, ())


class HashedTokens:
    """The tokens of a cached prefix and their block hashes, for matching against new prompts."""

    def __init__(self, tokens: NDArray[np.int64], earlier: "HashedTokens | None" = None) -> None:
        """If `tokens` continue `earlier`, only their new blocks are hashed."""
        self.tokens = tokens
        known = earlier.blocks if earlier is not None and self.starts_with(earlier) else ()
        self.blocks: tuple[bytes, ...] = known + block_hashes(tokens[len(known) * BLOCK :], known[-1] if known else b"")

    def __len__(self) -> int:
        return len(self.tokens)

    def head(self, length: int) -> "HashedTokens":
        """Return the first `length` tokens, without hashing them again."""
        head = HashedTokens(self.tokens[:0])
        head.tokens, head.blocks = self.tokens[:length], self.blocks[: length // BLOCK]
        return head

    def starts_with(self, earlier: "HashedTokens") -> bool:
        """Return whether `earlier` is a prefix of these tokens."""
        return np.array_equal(self.tokens[: len(earlier)], earlier.tokens)

    def match_length(self, beginning: PrefixHashes) -> int:
        """Return the number of leading tokens known to match. A block's hash matches entirely or not at all."""
        both = range(min(len(self.blocks), len(beginning.blocks)))
        blocks = bisect_left(both, True, key=lambda index: self.blocks[index] != beginning.blocks[index])  # Hashes are chained.
        rest = beginning.tokens_after(blocks)
        return blocks * BLOCK + _common(self.tokens[blocks * BLOCK :][: len(rest)].tolist(), rest)


def _common(one: Sequence[object], other: Sequence[object]) -> int:
    """Return the length of the common prefix of two sequences."""
    return next(compress(count(), map(ne, one, other)), min(len(one), len(other)))


def block_hashes(tokens: NDArray[np.int64], latest: bytes = b"") -> tuple[bytes, ...]:
    """Return one hash per full block: the truncated SHA-256 of the `latest` hash before it and the block's tokens."""
    blocks = tokens[: len(tokens) // BLOCK * BLOCK].astype("<u4").view(f"V{4 * BLOCK}").tolist()
    return tuple([latest := hashlib.sha256(latest + block).digest()[:HASH_BYTES] for block in blocks])
