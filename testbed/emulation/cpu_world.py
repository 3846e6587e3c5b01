"""Stages in virtual time with non-linear costs, which they may share, misreport or change."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.events import Draft, Drafted
from dsd_core.speculation.frames import ComputeTime, Frame
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.schedules.policy import Lookahead
from testbed.emulation.cores import Cores
from testbed.emulation.virtual_time import CALM, RIGHT, Acceptance, Cell, Weather, World

STAGES, PROMPT = 3, 60
PREFILL_STEPS = PROMPT / 6
"""The drafter's prefill, in draft steps."""
BRANCH_SHARE = 0.3
"""The relative cost of each additional branch in a draft step."""
SLOWDOWN, STRAGGLER = 5, 4
"""How many times as long the passes of a slowed stage take, and a straggling pass."""
ROUGH = Weather(jitter=0.5, stragglers=0.03)


def curve(*milliseconds: float, stages: int = STAGES) -> CostCurve:
    """Return one stage's share of a model whose passes of 1, 2, 4, 8 and 32 rows take so long."""
    return CostCurve(tuple((rows, ms / 1000 / stages) for rows, ms in zip((1, 2, 4, 8, 32), milliseconds, strict=True)))


COMPUTE_BOUND = curve(40, 80, 125, 290, 700)
MEMORY_BOUND = curve(70, 76, 100, 180, 650)
REAL_PAIR = curve(93, 136, 249, 525, 1163)
"""SmolLM2-1.7B Q4_K_M on two cores. A step of its drafter takes 17 ms."""
GPU_LIKE = curve(15.75, 16.5, 18, 21, 39)


@dataclass(frozen=True)
class Machines:
    """The true costs of a pipeline and its drafter. Times are in ms."""

    real: CostCurve = COMPUTE_BOUND
    draft: float = 8
    stages: int = STAGES
    shared: bool = False
    """Whether the stages and the drafter split one CPU."""
    hop: float = 0.0
    """The CPU time to receive a frame, which stages leave out of the times that they report."""
    slow_from: int | None = None
    """The token from which the second stage is slowed."""
    weather: Weather = CALM
    """The weather's `jitter` also varies the time of each pass."""


class CpuWorld(World):
    """A session on `machines`, whose advertised costs are true but for the fields of `PipelineCosts` in `advertised`."""

    def __init__(
        self, policy: Lookahead, text: Acceptance, delay: float, machines: Machines, seed: int = 0, **advertised: Any
    ) -> None:
        stages, shared = machines.stages, machines.shared
        network = ((stages + 1) * delay + stages * machines.hop) / 1000
        costs = PipelineCosts((machines.real,) * stages, network, shared and stages > 1)
        costs = replace(costs, **{"drafter_stage": 0 if shared else None, **advertised})
        cell = Cell(stages, delay, machines.draft, 0, 0)
        super().__init__(policy, cell, text, costs=costs, weather=machines.weather, seed=seed)
        self._machines, self._prefill_steps = machines, PREFILL_STEPS
        self._cores = Cores(1 if shared else stages + 1, self)

    def answer(self, tokens: int = 64) -> "CpuWorld":
        """Generate `tokens` tokens, and check that they are the target's."""
        self.run(tokens, (RIGHT,) * PROMPT)
        assert [each.token for each in self.committed] == [RIGHT] * tokens
        return self

    def tpot(self, start: int = 0) -> float:
        """Return the milliseconds per token after token `start`."""
        return 1000 * (self.committed_at[-1] - self.committed_at[start]) / (len(self.committed) - 1 - start)

    def call_in(self, seconds: float, happen: Callable[[], None]) -> None:
        self._later(1000 * seconds, happen)

    def _draft(self, draft: Draft) -> None:
        branches = self._branches(draft)
        steps = max(len(branch.tokens) for branch in branches) * (1 + BRANCH_SHARE * (len(draft.parents) - 1))
        steps, self._prefill_steps = steps + self._prefill_steps, 0
        self._cores.run(self._noisy(self._cell.draft * steps), partial(self._step, Drafted(draft.request, branches)))

    def _arrive(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        arrive = partial(super()._arrive, lane, number, frame, time)
        if self._machines.hop:
            self._cores.run(self._machines.hop, arrive)
        else:
            arrive()

    def _occupy(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        self._lanes[lane][number].busy, began, slow_from = True, self.now, self._machines.slow_from
        milliseconds = self._noisy(1000 * self._machines.real.seconds(len(frame.nodes)))
        if number == 1 and slow_from is not None and len(self.committed) >= slow_from:
            milliseconds *= SLOWDOWN

        def computed() -> None:
            self._pass_on(lane, number, frame, time.plus(self.now - began))

        self._cores.run(milliseconds, computed)

    def _noisy(self, milliseconds: float) -> float:
        straggles = self._chance.random() < self._weather.stragglers
        return milliseconds * (STRAGGLER if straggles else 1 + self._weather.jitter * (self._chance.random() - 0.5))
