"""A model of the lone node that computes the next row at once while its client sends no drafts."""

from dsd_core.speculation.frames import Frame
from dsd_core.speculation.schedules.in_flight import PLAIN_FRAMES_TO_RUN_AHEAD


class RunAhead:
    """The run-ahead of one session on a node whose pass of one row takes `row_seconds`."""

    def __init__(self, row_seconds: float) -> None:
        self.answered_at = 0.0
        """When the node finished its last frame, in seconds. The caller sets it."""
        self._row_seconds = row_seconds
        self._plain_frames = 0

    def seconds_left(self, frame: Frame, seconds: float, now: float) -> float:
        """Count `frame`, whose own pass takes `seconds`, and return how long the node still needs for it."""
        has_run_ahead = self._plain_frames >= PLAIN_FRAMES_TO_RUN_AHEAD
        is_plain = [row.id for row in frame.nodes] == [frame.keep]
        self._plain_frames = self._plain_frames + 1 if is_plain else 0
        if not has_run_ahead:
            return seconds
        unfinished = max(0.0, self.answered_at + self._row_seconds - now)
        return unfinished if is_plain else unfinished + seconds
