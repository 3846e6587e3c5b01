"""Several sessions in virtual time on the same stages, each of which runs one pass at a time, in order of arrival."""

from collections.abc import Sequence

from dsd_core.speculation.events import Ask
from dsd_core.speculation.frames import ComputeTime, Frame
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.cpu_world import PROMPT, CpuWorld, Machines
from testbed.emulation.virtual_time import RIGHT, Acceptance


class Crowd:
    """One cold client in its default mode for each text. Without `reporting`, as a control, stages hide who waits."""

    def __init__(self, texts: Sequence[Acceptance], delay: float, machines: Machines, *, reporting: bool = True) -> None:
        self.reporting = reporting
        self.free_at = [0.0] * machines.stages
        self.members = [_Member(self, text, delay, machines) for text in texts]

    def answer(self, tokens: int) -> Sequence[CpuWorld]:
        """Generate `tokens` tokens in every session."""
        for member in self.members:
            member.ask(tokens)
        while running := [member for member in self.members if len(member.committed) < tokens]:
            min(running, key=_Member.next_event_at).advance()
        return self.members


class _Member(CpuWorld):
    def __init__(self, crowd: Crowd, text: Acceptance, delay: float, machines: Machines) -> None:
        super().__init__(Streaming(), text, delay, machines)
        self._crowd = crowd

    def ask(self, tokens: int) -> None:
        self._step(Ask((RIGHT,) * PROMPT, tokens))

    def next_event_at(self) -> float:
        return min(time for time in (self.session.deadline, self._agenda[0][0] if self._agenda else None) if time is not None)

    def advance(self) -> None:
        self._advance()

    def _occupy(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        crowd, seconds = self._crowd, self._machines.real.seconds(len(frame.nodes))
        self._lanes[lane][number].busy = True
        crowd.free_at[number] = max(crowd.free_at[number], self.now) + seconds

        def computed() -> None:
            waiting = sum(each._lanes[lane][number].busy for each in crowd.members if each is not self and not each._finished)
            self._pass_on(lane, number, frame, time.plus(seconds, waiting if crowd.reporting else 0))

        self._at(crowd.free_at[number], computed)
