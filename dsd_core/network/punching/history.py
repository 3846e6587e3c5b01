"""Whether punching has worked with each peer, and when to try again. It does no I/O."""

from dsd_core.membership.ids import PeerId
from dsd_core.membership.table import MAX_MEMBERS

FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 5.0, 600.0
"""The range of the exponential backoff for a peer that could not be reached through a hole."""


class PunchHistory:
    """The last outcome for each peer. The least recently tried peers are evicted."""

    def __init__(self) -> None:
        self._outcomes: dict[PeerId, tuple[float, float]] = {}
        """The time of the last outcome, and the seconds to wait after it, which are 0 after a success."""

    def has_worked(self, peer: PeerId) -> bool:
        return peer in self._outcomes and not self._outcomes[peer][1]

    def is_due(self, peer: PeerId, now: float) -> bool:
        noted_at, pause = self._outcomes.get(peer, (now, 0.0))
        return now >= noted_at + pause

    def note(self, peer: PeerId, now: float, *, works: bool) -> None:
        """Record an outcome. Parallel attempts that fail together count as one."""
        if not works and not self.is_due(peer, now):
            return
        _, pause = self._outcomes.pop(peer, (now, 0.0))
        self._outcomes[peer] = now, 0.0 if works else min(max(2 * pause, FIRST_RETRY_SECONDS), MAX_RETRY_SECONDS)
        if len(self._outcomes) > MAX_MEMBERS:
            del self._outcomes[next(iter(self._outcomes))]
