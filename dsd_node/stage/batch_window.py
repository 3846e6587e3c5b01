"""The batch window: a short wait for sessions that are likely to send their next frame in time to join the batch."""

from weakref import ReferenceType, WeakSet, ref

from dsd_core.speculation.stage_tree import StageTree


class BatchWindow:
    """Tracks sessions between the result of one frame and the arrival of the next. A session is identified by its tree."""

    def __init__(self) -> None:
        self._responded_at: dict[ReferenceType[StageTree], float] = {}
        """The time of the last result, for each session whose batch window is still open, oldest first."""
        self._returns_quickly: WeakSet[StageTree] = WeakSet()

    def __bool__(self) -> bool:
        """Return whether any session's window may still be open."""
        return bool(self._responded_at)

    def on_result(self, session: StageTree, now: float) -> None:
        self._responded_at.pop(ref(session), None)
        self._responded_at[ref(session)] = now

    def on_frame(self, session: StageTree) -> None:
        """Record whether the session returned within the batch window."""
        if self._responded_at.pop(ref(session), None) is None:
            self._returns_quickly.discard(session)
        else:
            self._returns_quickly.add(session)

    def closes_at(self, now: float, longest: float) -> float:
        """Return the time at which the batch window closes, or `now` if no session is worth waiting for.

        A session that last returned in time is awaited for up to `longest` seconds after its result.
        """
        waiting = self._responded_at
        while waiting and waiting[oldest := next(iter(waiting))] + longest <= now:
            del waiting[oldest]
        for session, left in reversed(waiting.items()):
            if session() in self._returns_quickly:
                return left + longest
        return now
