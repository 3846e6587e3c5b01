"""Compare streaming's TPOT on sleeping stages and emulated links with the latency law and with the simulation.

    python -m benchmarks law [--kinds gpu,cpu] [--stages 1,4,8] [--delays 0,2,10,50] [--out DIR]

    law          p max(t_d, tau) + (1 - p) L for one candidate; L is plain TPOT, p the measured acceptance rate
    simulated    the real session and policy in virtual time, with the same rejections and the same L

t_d is the time of a draft step, and tau that of the slowest stage. Gaps over 15 % are marked.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass

from rich.table import Table

from dsd_client.bench.comparison import LINEAR, OFF, STREAMING, Comparison
from dsd_client.bench.report import ComparisonReport
from dsd_core.speculation.schedules.streaming import CANDIDATES, Streaming
from testbed.emulation.linked_swarm import (
    TEXT_SEED,
    compare_at,
    sleeping_drafts,
    sleeping_prompts,
    sleeping_swarm,
)
from testbed.emulation.sleeping_model import Agreement, SleepingModel
from testbed.emulation.sleeping_span import StageTime
from testbed.emulation.virtual_time import Acceptance, Cell, World
from testbed.workload import Workload, numbers

FRAME_MS = 5.0
STEP_MS = 2.0
KINDS = {"gpu": 1 / 20, "cpu": 1 / 2}
"""The cost of one row as a fraction of the fixed cost of a frame."""
CANDIDATES_OF = {LINEAR.name: 1, STREAMING.name: CANDIDATES}
GAP = 0.15


@dataclass(frozen=True, slots=True)
class Prediction:
    """The measured and predicted TPOT of one mode in one cell, in ms."""

    cell: str
    mode: str
    measured: float
    law: float | None
    """The law's prediction, or None for tree drafts, which it does not cover."""
    simulated: float

    @property
    def law_gap(self) -> float | None:
        """The relative excess of the measured TPOT over the law's prediction."""
        return None if self.law is None else self.measured / self.law - 1

    @property
    def simulation_gap(self) -> float:
        return self.measured / self.simulated - 1

    @property
    def is_off(self) -> bool:
        return max(abs(self.law_gap or 0.0), abs(self.simulation_gap)) > GAP


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--kinds", type=lambda text: text.split(","), default=list(KINDS), metavar="gpu,cpu", help="row costs")
    parser.add_argument("--stages", type=numbers, default=[1, 4, 8], metavar="N,...", help="pipeline stages")
    parser.add_argument("--delays", type=numbers, default=[0, 2, 10, 50], metavar="MS,...", help="one-way link delay")
    parser.add_argument("--rate", type=float, default=0.7, metavar="P", help="acceptance rate of the first candidate")
    given = parser.parse_args(arguments)
    workload, agreement = Workload.parsed(given), Agreement(given.rate)
    drafts = sleeping_drafts(agreement, STEP_MS / 1e3)
    report = ComparisonReport("law", "Streaming on sleeping stages")
    predictions: list[Prediction] = []
    for kind in given.kinds:
        for stages in map(int, given.stages):
            async with sleeping_swarm(stages, StageTime(FRAME_MS / 1e3, FRAME_MS * KINDS[kind] / 1e3)) as linked:
                for delay in given.delays:
                    name = f"{kind} N={stages} {delay:g} ms"
                    workload.note(report, name, await compare_at(linked, delay, drafts, workload, (OFF, LINEAR, STREAMING)))
                    cell = Cell(stages, delay, STEP_MS, FRAME_MS, FRAME_MS * KINDS[kind])
                    predictions += _predictions(name, cell, report.cells[name], agreement, workload)
    report.details["predictions"] = [asdict(prediction) for prediction in predictions]
    workload.publish(report, _table(predictions))


def _predictions(
    name: str, cell: Cell, measured: Comparison, agreement: Agreement, workload: Workload
) -> Iterator[Prediction]:
    traversal = measured.figures[OFF.name].ms_per_token
    # A real hop costs more than its link's delay, so derive it from the measured L minus the stages' compute time.
    hop = max(0.0, traversal - cell.stages * (cell.launch + cell.node)) / (cell.stages + 1)
    as_measured = Cell(cell.stages, hop, cell.draft, cell.launch, cell.node)
    for mode, candidates in CANDIDATES_OF.items():
        figure = measured.figures[mode]
        law = law_ms(figure.acceptance, cell.draft, cell.launch + cell.node, traversal) if candidates == 1 else None
        runs = [simulated_ms(as_measured, text, candidates) for text in texts(agreement, workload)]
        yield Prediction(name, mode, figure.ms_per_token, law, sum(runs) / len(runs))


def law_ms(acceptance: float, draft: float, stage: float, traversal: float) -> float:
    """Predict TPOT in ms: an accepted token costs a draft step or a stage, whichever is slower, and a rejection a round trip.
    """
    return acceptance * max(draft, stage) + (1 - acceptance) * traversal


def simulated_ms(cell: Cell, text: Acceptance, candidates: int) -> float:
    return World(Streaming(candidates), cell, text).run(len(text.ranks) - 1).milliseconds


def texts(agreement: Agreement, workload: Workload) -> Iterator[Acceptance]:
    """Yield the acceptance pattern of each measured completion, with one extra position for the simulation's prompt."""
    model = SleepingModel(TEXT_SEED, sleeping_drafts(agreement, 0.0).model.vocab_size)
    for prompt in sleeping_prompts(workload.prompts):
        path, ranks, beliefs, beliefs_elsewhere = model.paths(prompt)[-1], [], [], []
        for _ in range(workload.tokens + 1):
            rank, belief = agreement.at(path)
            ranks.append(0 if rank is None else rank + 1)
            beliefs.append(belief)
            beliefs_elsewhere.append(agreement.at(model.extend(path, 0))[1])
            path = model.extend(path, model.choice(path))
        yield Acceptance(ranks, beliefs, beliefs_elsewhere)


def _table(predictions: Sequence[Prediction]) -> Table:
    table = Table("", "mode", "measured", "law", "gap", "simulated", "gap", "", title=f"TPOT, ms; * more than {GAP:.0%} off")
    for found in predictions:
        law = ("-", "-") if found.law is None else (f"{found.law:.1f}", f"{found.law_gap:+.0%}")
        simulation = (f"{found.simulated:.1f}", f"{found.simulation_gap:+.0%}", "*" if found.is_off else "")
        table.add_row(found.cell, found.mode, f"{found.measured:.1f}", *law, *simulation)
    return table


if __name__ == "__main__":
    asyncio.run(main())
