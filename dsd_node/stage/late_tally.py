"""Counts the frames of an answer that have had late inputs on a stage, and why the others have not, for `dsd status`."""

from collections import Counter
from typing import TypeAlias

from dsd_core.speculation.send_ahead import MAX_MISSES
from dsd_core.wire.v1.stage_pb2 import LateInputsReport

Obstacle: TypeAlias = LateInputsReport.Obstacle.ValueType


class LateTally:
    def __init__(self) -> None:
        self._late_frames = 0
        self._obstacles = Counter[Obstacle]()
        self._misses = 0
        """The announced frames in a row whose inputs have not come late."""

    def add_late_frame(self) -> None:
        self._late_frames += 1
        self._misses = 0

    def add_ordinary_frame(self, obstacle: Obstacle) -> None:
        if obstacle == LateInputsReport.OBSTACLE_MISSED:
            self._misses += 1
        elif obstacle == LateInputsReport.OBSTACLE_NOT_ANNOUNCED and self._misses >= MAX_MISSES:
            obstacle = LateInputsReport.OBSTACLE_MISSED  # The client has stopped announcing because of them.
        self._obstacles[obstacle] += 1

    def to_wire(self) -> LateInputsReport:
        return LateInputsReport(
            frames=self._late_frames + self._obstacles.total(),
            late_frames=self._late_frames,
            obstacle=max(self._obstacles, key=self._obstacles.__getitem__, default=LateInputsReport.OBSTACLE_UNSPECIFIED),
        )
