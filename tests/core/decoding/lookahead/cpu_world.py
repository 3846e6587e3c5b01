"""Three CPU stages in virtual time, with non-linear costs that they may share, misreport or change."""

from functools import partial

from benchmarks.emulation.cores import Cores
from benchmarks.emulation.virtual_time import RIGHT, Cell, World
from dsd_core.decoding.costs import CostCurve, PipelineCosts
from dsd_core.decoding.events import Drafted

STAGES, PROMPT = 3, 60


def curve(*milliseconds):
    """One stage's share of a model whose passes of 1, 2, 4, 8 and 32 rows take so long."""
    return CostCurve(tuple((rows, ms / 1000 / STAGES) for rows, ms in zip((1, 2, 4, 8, 32), milliseconds, strict=True)))


COMPUTE_BOUND = curve(40, 80, 125, 290, 700)
MEMORY_BOUND = curve(70, 76, 100, 180, 650)


class CpuWorld(World):
    """With `shared`, stages and drafter split one machine. From token `slow_from` on, one stage is five times slower."""

    def __init__(self, policy, text, delay, *, real=COMPUTE_BOUND, draft=8, shared=False, slow_from=None, **advertised):
        honest = {"stages": (real,) * STAGES, "stages_share_cores": shared, "drafter_shares_cores": shared}
        costs = PipelineCosts(**honest | {"network_seconds": (STAGES + 1) * delay / 1000} | advertised)
        super().__init__(policy, Cell(STAGES, delay, draft, 0, 0), text, costs=costs)
        self._real, self._slow_from, self._prefill_steps = real, slow_from, PROMPT / 6
        self._cores = Cores(1 if shared else STAGES + 1, self)

    def answer(self, tokens=64):
        self.run(tokens, (RIGHT,) * PROMPT)
        assert [each.token for each in self.committed] == [RIGHT] * tokens
        return self

    def tpot(self, start=0):
        """Milliseconds per token after token `start`."""
        return 1000 * (self.committed_at[-1] - self.committed_at[start]) / (len(self.committed) - 1 - start)

    def call_in(self, seconds, happen):
        self._later(1000 * seconds, happen)

    def _draft(self, draft):
        branches = self._branches(draft)
        steps = max(len(branch.tokens) for branch in branches) * (0.7 + 0.3 * len(draft.parents)) + self._prefill_steps
        self._prefill_steps = 0
        self._cores.run(self._cell.draft * steps, partial(self._step, Drafted(draft.request, branches)))

    def _occupy(self, lane, number, frame, time):
        self._lanes[lane][number].busy, began = True, self.now
        is_slow = number == 1 and self._slow_from is not None and len(self.committed) >= self._slow_from
        milliseconds = 1000 * self._real.seconds(len(frame.nodes)) * (5 if is_slow else 1)
        self._cores.run(milliseconds, lambda: self._pass_on(lane, number, frame, time.plus(self.now - began)))
