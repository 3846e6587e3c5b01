"""Decides how many cells the sliding-window layers get. llama.cpp sizes them as `n_seq_max` windows."""

from dataclasses import replace

from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize, Occupancy
from dsd_engine.llama_cpp.sizing.full_attention import MAX_RESIDENT_WITH_STATE, Sizing

MAX_ROLLBACK_TOKENS = 4096
"""The fewest tokens kept besides the window: for drafts in flight, and for a next turn that edits or drops this one's end."""
MIN_WINDOWS = 5
"""The fewest windows of a long session, which then has four sequences for its branches."""
BRANCH_SEQUENCES = MIN_WINDOWS - 3
"""The sequences that a session has for further branches beside one cached prefix. More prefixes never take them."""
MAX_WINDOWS = 256
"""llama.cpp's limit on `n_seq_max`. If more windows are needed, the sliding layers get as many cells as the global ones."""


def max_window_tokens(window: int) -> int:
    """Return the most tokens that one session holds in a layer with a sliding window of `window` tokens."""
    return max(window + MAX_ROLLBACK_TOKENS, MIN_WINDOWS * window)


class WindowSizing(Sizing):
    max_resident = MAX_RESIDENT_WITH_STATE
    resize_keeps_sharing = False  # Sliding windows are moved session by session.

    @property
    def max_tokens(self) -> int:
        return max_window_tokens(self.file.window)

    def needs(self, occupancy: Occupancy) -> CacheSize:
        filled = sum(min(capacity, self.max_tokens) for capacity in occupancy.capacities)
        # Each takes a sequence, and so does the scratch. Cached prefixes must leave the sessions some for their branches.
        sequences = len(occupancy.capacities) + 1 + (BRANCH_SEQUENCES if occupancy.prefixes > 1 else 0)
        return replace(super().needs(occupancy), window_cells=max(filled, sequences * self.file.window))

    def needs_after_resize(self, occupancy: Occupancy) -> CacheSize:
        size = super().needs_after_resize(occupancy)
        return replace(size, window_cells=size.window_cells + min(occupancy.truncated, self.max_tokens))

    def windows(self, size: CacheSize) -> int:
        """Return the size of the sliding layers in windows, or 0 to give them all cells."""
        windows = -(-size.window_cells // self.file.window)
        return windows if windows <= MAX_WINDOWS and windows * self.file.window + self.pass_rows < size.cells else 0

    def cache_bytes(self, size: CacheSize) -> int:
        windows = self.windows(size)
        saved = size.cells - windows * self.file.window - self.pass_rows if windows else 0
        return super().cache_bytes(size) - saved * self.file.window_position_bytes

    def empty_size(self) -> CacheSize:
        size = replace(super().empty_size(), window_cells=self.max_tokens)
        return size if self.is_affordable(size, 0) else replace(size, window_cells=self.file.window)

    def _with_headroom(self, size: CacheSize, sessions: int = 0) -> CacheSize:
        return replace(size, window_cells=max(sessions, -(-size.window_cells // self.max_tokens)) * self.max_tokens)
