"""A move that one node makes without any agreement, and the checks that precede it. Times are in gossip rounds."""

from collections.abc import Callable

from dsd_core.planning.partition.members import SpanHolder

REBALANCE_ROUNDS = 60.0
"""The interval between checks for a better span. Two consecutive checks must agree, so a shorter interval would move nodes to
replace peers that are only briefly away."""


class LoneMove:
    """The checks of one node for one kind of move."""

    def __init__(self) -> None:
        self._checked_at: float | None = None
        self._checks: tuple[range | None, range | None] = (None, None)
        """The results of the last two checks."""

    def forget(self) -> None:
        """Begin anew with the next call of `confirmed`."""
        self._checked_at = None

    def confirmed(self, me: SpanHolder, find: Callable[[], range | None], now: float) -> range | None:
        """Return the span that two checks in a row have found, if any. Call it in every round."""
        if self._checked_at is None or not me.is_serving:
            self._checked_at, self._checks = now, (None, None)
        # The download may have taken long, so the move is checked again when it has finished.
        is_downloaded = me.is_ready and me.next_span == self._checks[1]
        if me.is_serving and (is_downloaded or now - self._checked_at >= REBALANCE_ROUNDS):
            self._checked_at, self._checks = now, (self._checks[1], find())
        before, found = self._checks
        return found if found == before else None
