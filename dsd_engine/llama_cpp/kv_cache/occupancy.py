"""How much of llama.cpp's KV cache its sessions and cached prefixes take.

session      system prompt | question A | answer A | free     counts in full, since it may rewrite any of its tokens
prefix                     | question B | answer B            counts only the cells that no session or newer prefix holds
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from dsd_engine.model.interface import SessionKvCache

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
    prefixes: int = 0
    """How many of `capacities` are those of cached prefixes."""

    @property
    def cells(self) -> int:
        return sum(self.capacities) - self.shared


@dataclass(eq=False, slots=True)
class _Run:
    """Consecutive cells that a copy has shared, from the position `start` on."""

    start: int
    stops: dict[SessionKvCache, int]
    """The position up to which each KV cache holds them."""


class SharedCells:
    """Which leading tokens of the resident KV caches lie in the same cells. Each is a chain of runs, as in a radix tree."""

    def __init__(self) -> None:
        self._runs: dict[SessionKvCache, list[_Run]] = {}

    def longest(self, kv_cache: SessionKvCache, counts: Callable[[SessionKvCache], bool] = lambda other: True) -> int:
        """Return how many of its tokens are shared with any other that `counts`."""
        for run in reversed(self._runs.get(kv_cache, ())):
            if stop := max((stop for other, stop in run.stops.items() if other is not kv_cache and counts(other)), default=0):
                return min(stop, run.stops[kv_cache])
        return 0

    def reach(self, kv_cache: SessionKvCache) -> int:
        """Return an upper bound on `longest`, in constant time."""
        return runs[-1].stops[kv_cache] if (runs := self._runs.get(kv_cache)) else 0

    def add(self, copy: SessionKvCache, source: SessionKvCache, length: int) -> None:
        runs, reach = self._runs.setdefault(source, []), self.reach(source)
        if reach < length:
            # The last run is extended if possible, or a conversation would get a further one with each turn.
            if not runs or max(runs[-1].stops.values()) > reach:
                runs.append(_Run(reach, {}))
            runs[-1].stops[source] = length
        self._runs[copy] = [run for run in runs if run.start < length]
        for run in self._runs[copy]:
            run.stops[copy] = min(run.stops[source], length)

    def truncate(self, kv_cache: SessionKvCache, length: int) -> None:
        runs = self._runs.get(kv_cache, [])
        while runs and runs[-1].start >= length:
            del runs.pop().stops[kv_cache]
        if runs:
            runs[-1].stops[kv_cache] = min(runs[-1].stops[kv_cache], length)

    def remove(self, kv_cache: SessionKvCache) -> None:
        for run in self._runs.pop(kv_cache, ()):
            del run.stops[kv_cache]

    def covered(self, prefixes: Sequence[SessionKvCache], held: Mapping[SessionKvCache, int]) -> list[int]:
        """Return the tokens of each prefix that a later one has too, or that are among the `held` leading tokens of another."""
        counted: dict[_Run, int] = {}

        def count(kv_cache: SessionKvCache, length: int) -> int:
            """Count the first `length` tokens of a KV cache, and return how many of its tokens were counted before."""
            before = 0
            for run in self._runs.get(kv_cache, ()):
                stop, counted_to = run.stops[kv_cache], counted.get(run, run.start)
                before = min(stop, counted_to) if counted_to > run.start else before
                counted[run] = max(counted_to, min(stop, length))
            return before

        for kv_cache, length in held.items():
            count(kv_cache, length)
        return [max(held.get(prefix, 0), count(prefix, prefix.capacity)) for prefix in reversed(prefixes)][::-1]
