"""Vocabulary trimming: the ranges of token ids for which a draft head computes logits, and each session's choice among them.

Most of a head's step is the product with the LM head. A tokenizer numbers its tokens roughly by frequency, or language by
language, so a text seldom leaves a prefix of the ids. A token outside the range costs a rejected draft, and changes no output.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

PREFIXES = (98_304, 149_504, 199_680)
"""The prefixes that a session may take. Large tokenizers spend about 100,000 ids on English and code, and Qwen3.5 the next
50,000 on Chinese."""
ALIGNMENT = 256
"""Ranges begin at multiples of this many rows, which suits repacked weights and a GPU's buffers."""
MAX_SHARE = 0.85
"""A range with more of the vocabulary saves too little."""
RECENT_TOKENS, LATEST_TOKENS = 128, 32
"""The two windows whose higher miss rate counts. So a range widens soon after a change of language, and narrows late."""
MISS_COST = 1.15
"""The relative loss of speed per share of tokens outside the range, with three drafts of which three in four are accepted."""
PRODUCT_SHARE = 0.6
"""The LM head's share of a whole step, the host's work included."""
SHARE_MEMORY_ROUNDS = 16
PRIOR_SAVING = 0.1
"""The product's share of a round until one is measured: that of a dense 27B model on GPUs."""


class TokenRange(NamedTuple):
    """The ids below `stop`, and those from `tail` on, which include all further control tokens."""

    stop: int
    tail: int
    vocab_size: int

    @property
    def parts(self) -> list[range]:
        return [part for part in (range(self.stop), range(self.tail, self.vocab_size)) if part]

    @property
    def size(self) -> int:
        return self.stop + self.vocab_size - self.tail


def ranges_for(vocab_size: int, control_tokens: Sequence[int]) -> tuple[TokenRange, ...]:
    """Return the ranges of a vocabulary, narrowest first. Each contains the one before. A small vocabulary has none."""
    later = [token for token in control_tokens if token >= PREFIXES[0]]
    tail = min(later) // ALIGNMENT * ALIGNMENT if later else vocab_size
    ranges = [TokenRange(stop, tail, vocab_size) for stop in PREFIXES]
    return tuple(each for each in ranges if each.size <= MAX_SHARE * vocab_size)


class ProductShare:
    """Estimates the share of a round that the whole vocabulary's logits take, which is the most that trimming can save."""

    def __init__(self) -> None:
        self.value = PRIOR_SAVING

    def add(self, head_seconds: float, round_seconds: float, kept: TokenRange | None) -> None:
        """Learn from a round in which the head has computed the range `kept`, or all logits."""
        computed = kept.size / kept.vocab_size if kept else 1.0
        whole_seconds = head_seconds / (1 - PRODUCT_SHARE * (1 - computed))
        share = PRODUCT_SHARE * whole_seconds / (round_seconds + whole_seconds - head_seconds)
        self.value += (share - self.value) / SHARE_MEMORY_ROUNDS


class RangeChoice:
    """Chooses a session's range by its expected cost on the latest tokens, those of the prompt included."""

    def __init__(self, ranges: Sequence[TokenRange]) -> None:
        self._ranges = ranges
        self._needed = deque[int](maxlen=RECENT_TOKENS)
        """The index of the narrowest range that has each recent token."""
        self._index_of = partial(bisect_right, [each.stop for each in ranges])

    def see(self, tokens: Sequence[int]) -> None:
        if self._ranges:
            tail = self._ranges[0].tail
            self._needed += [self._index_of(token) if token < tail else 0 for token in tokens[-RECENT_TOKENS:]]

    def copy_from(self, source: "RangeChoice") -> None:
        self._needed = source._needed.copy()

    def best(self, product_share: float) -> TokenRange | None:
        """Return the range with the lowest expected time per token, or None for the whole vocabulary."""
        best, lowest, recent = None, product_share, list(self._needed)
        latest = recent[-LATEST_TOKENS:]
        recent_misses, latest_misses = len(recent), len(latest)
        for index, each in enumerate(self._ranges):
            recent_misses -= recent.count(index)
            latest_misses -= latest.count(index)
            miss_rate = max(recent_misses / len(recent), latest_misses / len(latest)) if recent else 0.0
            cost = product_share * each.size / each.vocab_size + MISS_COST * miss_rate
            if cost < lowest:
                best, lowest = each, cost
        return best
