"""Which of a stage's sessions are decoding, and so must not wait behind long prefill passes."""

from weakref import WeakKeyDictionary

from dsd_core.speculation.stage_tree import StageTree

DECODING_SECONDS = 2.0
"""A session counts as decoding for this many seconds after it opened or last asked for a token."""


class DecodingSessions:
    """The sessions, by their trees, that have asked for a token lately."""

    def __init__(self) -> None:
        self.allocating = 0
        """The sessions that wait for their KV cache. They count as decoding, so that no long pass starts as they open."""
        self._asked_at: WeakKeyDictionary[StageTree, float] = WeakKeyDictionary()

    def add(self, tree: StageTree, now: float) -> None:
        self._asked_at[tree] = now

    def discard(self, tree: StageTree) -> None:
        self._asked_at.pop(tree, None)

    def any_at(self, time: float, besides: StageTree | None = None) -> bool:
        """Return whether a session that is still open was decoding at `time` or later."""
        since = time - DECODING_SECONDS
        return self.allocating > 0 or any(tree is not besides and at >= since for tree, at in self._asked_at.items())
