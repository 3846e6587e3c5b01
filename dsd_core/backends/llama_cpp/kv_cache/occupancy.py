"""How much of llama.cpp's KV cache its sessions and cached prefixes take.

session      system prompt | question A | answer A | free     counts in full, since it may rewrite any of its tokens
prefix                     | question B | answer B            counts only the cells that no session or newer prefix holds
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass

from dsd_core.model.interface import SessionKvCache

CELL_STEP = 256
"""The granularity of the KV cache size in tokens. llama.cpp rounds up to a multiple of it."""


def round_cells(tokens: int) -> int:
    return -(-tokens // CELL_STEP) * CELL_STEP


@dataclass(frozen=True, slots=True)
class CacheSize:
    cells: int
    sequences: int
    window_cells: int = 0
    """The cells of each sliding-window layer that evicts old tokens."""
    snapshots: int = 0
    """The earlier recurrent states that each sequence keeps. They save replays, but no session needs them."""

    def holds(self, needed: "CacheSize") -> bool:
        has_windows = min(needed.window_cells, self.cells) <= self.window_cells
        return needed.cells <= self.cells and needed.sequences <= self.sequences and has_windows


@dataclass(frozen=True, slots=True)
class Occupancy:
    capacities: Sequence[int]
    """The tokens of each resident session and prefix."""
    shared: int = 0
    """How many of those lie in cells that another already counts."""
    copied_bytes: int = 0
    """The bytes that a resize would copy through host memory."""
    truncated: int = 0
    """The cells beyond its new capacity that a prefix holds until a session has taken it over."""

    @property
    def cells(self) -> int:
        return sum(self.capacities) - self.shared


class SharedCells:
    """For each pair of resident KV caches, how many of their leading tokens lie in the same cells."""

    def __init__(self) -> None:
        self._tokens: dict[SessionKvCache, dict[SessionKvCache, int]] = {}

    def longest(self, kv_cache: SessionKvCache, besides: Container[SessionKvCache] = ()) -> int:
        """Return how many of its tokens are shared with any other."""
        return max((tokens for other, tokens in self._tokens.get(kv_cache, {}).items() if other not in besides), default=0)

    def add(self, copy: SessionKvCache, source: SessionKvCache, length: int) -> None:
        for other, tokens in [(source, length), *self._tokens.get(source, {}).items()]:
            self._tokens.setdefault(copy, {})[other] = self._tokens.setdefault(other, {})[copy] = min(tokens, length)

    def truncate(self, kv_cache: SessionKvCache, length: int) -> None:
        for other, tokens in self._tokens.get(kv_cache, {}).items():
            self._tokens[kv_cache][other] = self._tokens[other][kv_cache] = min(tokens, length)

    def remove(self, kv_cache: SessionKvCache) -> None:
        for other in self._tokens.pop(kv_cache, {}):
            del self._tokens[other][kv_cache]

    def covered(self, prefixes: Sequence[SessionKvCache], held: Mapping[SessionKvCache, int]) -> list[int]:
        """Return the tokens of each prefix that a later one has too, or that are among the `held` leading tokens of another."""
        counted, covered = dict(held), []
        for prefix in reversed(prefixes):
            shared = (min(tokens, counted.get(other, 0)) for other, tokens in self._tokens.get(prefix, {}).items())
            covered.append(max([counted.get(prefix, 0), *shared]))
            counted[prefix] = prefix.capacity
        return covered[::-1]
