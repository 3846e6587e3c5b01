"""Replicas of a whole model in virtual time."""

from collections import defaultdict
from dataclasses import replace

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.frames import ComputeTime, Frame
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.schedules.policy import Lookahead
from testbed.emulation.run_ahead import RunAhead
from testbed.emulation.virtual_time import CALM, Acceptance, Cell, Weather, World


class ReplicaWorld(World):
    """Each lane is a lone node that runs ahead, and whose passes take `cell.launch` ms."""

    def __init__(
        self, policy: Lookahead, cell: Cell, text: Acceptance, *, lanes: int, costs: PipelineCosts, weather: Weather = CALM
    ) -> None:
        super().__init__(policy, cell, text, lanes=lanes, costs=costs, weather=weather)
        self._pass_seconds = cell.launch / 1000
        self._run_ahead = defaultdict[LaneId, RunAhead](lambda: RunAhead(self._pass_seconds))

    def _occupy(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        whole = self._cell
        self._cell = replace(whole, launch=1000 * self._run_ahead[lane].seconds_left(frame, self._pass_seconds, self.now))
        super()._occupy(lane, number, frame, time)
        self._cell = whole

    def _leave(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        self._run_ahead[lane].answered_at = self.now
        super()._leave(lane, number, frame, time)
