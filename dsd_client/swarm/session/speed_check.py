"""Notices a pipeline that is far slower than its stages advertise. Placement and routing have only their word for it."""

import logging
from collections.abc import Sequence
from functools import lru_cache

from dsd_client.swarm.peers.stage import Stage
from dsd_core.planning.partition.members import members_of
from dsd_core.speculation.frames import Frame
from dsd_core.speculation.ids import TreeTokenId

log = logging.getLogger(__name__)

MAX_ROWS = 8
"""Larger frames are not timed: they are prefill chunks, whose cost the stages do not advertise."""
SLOW_FACTOR, SLOW_MARGIN_SECONDS = 4.0, 0.1
"""A frame is slow if it takes this factor times its advertised time, plus the margin. Queueing explains less."""
SLOW_FRAMES = 16
"""The slow frames after which the user is told. One frame that is on time ends the check."""


class SpeedCheck:
    """Times one frame of a lane after another, until one takes a plausible time."""

    def __init__(self, stages: Sequence[Stage]) -> None:
        self._stages = stages
        self._frames_left = SLOW_FRAMES if all(stage.costs for stage in stages) else 0
        self._timed: tuple[TreeTokenId, int, float] | None = None
        """The last row of the frame that is being timed, its number of rows, and when it was sent."""
        self._is_streaming = False

    def on_sent(self, frame: Frame, now: float) -> None:
        if self._is_streaming and (frame.nodes or (frame.grant and not frame.grant.tokens)):  # That ends the run.
            self._timed, self._is_streaming = None, False
        if self._frames_left and self._timed is None and 0 < len(frame.nodes) <= MAX_ROWS and frame.nodes[-1].wants_verdict:
            self._timed = frame.nodes[-1].id, len(frame.nodes), now

    def on_streamed(self, row: TreeTokenId, now: float) -> None:
        """Time the next round of a node that decodes ahead, and has streamed verdicts up to `row`."""
        if self._frames_left:
            self._timed, self._is_streaming = (TreeTokenId(row + 1), 1, now), True

    def on_answered(self, row: TreeTokenId, now: float) -> None:
        """Note that verdicts have arrived up to `row`."""
        if self._timed is None or row < self._timed[0]:
            return
        (_, rows, sent_at), self._timed = self._timed, None
        # Twice the round trips from here bound the hops between the stages.
        advertised = sum(_advertised_seconds(stage, rows) + 2 * stage.round_trip for stage in self._stages)
        if now - sent_at <= SLOW_FACTOR * advertised + SLOW_MARGIN_SECONDS:
            self._frames_left = 0
        elif self._frames_left == 1:
            self._frames_left = 0
            _warn_once(", ".join(f"{stage.peer} at {stage.address}" for stage in self._stages))
        else:
            self._frames_left -= 1


def _advertised_seconds(stage: Stage, rows: int) -> float:
    """Return the lower of the time in a stage's description, and the one in its record, by which it got its layers."""
    costs = stage.costs
    assert costs is not None
    if stage.record is None or not stage.record.placement.layer_seconds:
        return costs.seconds(rows)
    [member] = members_of([stage.record])
    return min(costs.seconds(rows), rows * member.speed.seconds(stage.span, stage.description.num_layers))


@lru_cache(maxsize=64)
def _warn_once(stages: str) -> None:
    log.warning(
        "the pipeline is over %g times as slow as its nodes advertise (%s); one is overloaded or misreports its speed. "
        "Stop it, or ban it on the others, and they take its layers if they fit",
        SLOW_FACTOR, stages,
    )  # fmt: skip
