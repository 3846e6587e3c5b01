"""Reproduce Table 1 of the DSI paper (arXiv 2405.14105) with node processes and sockets where the paper simulates.

    python -m benchmarks table1 [--rows 1,3] [--controls useless,slow] [--lanes 7] [--out DIR]

Targets and drafters sleep for the row's latencies, and every position has the row's acceptance rate. DSI is linear streaming
over `--lanes` single-node replicas of the target, on loopback without delay.

Speculative inference (SI) is accounted in two ways. "Clean" counts bonus and correction tokens, at the best k. "As charged"
follows the authors' simulator code: each rejection costs another target forward pass, and only accepted drafts count as
tokens, also for DSI. The paper's own Proposition 1 allows speed-ups of 1.19 to 1.43. Compare ranges, since single rows
differ from the published ones by up to 0.6.

The controls check the paper's Theorem 1, that DSI is never slower than plain decoding. `useless` is a drafter that is confident
and always wrong. `slow` is mostly right, but slower than the target, which the theorem does not even cover. With neither
--rows nor --controls, all of both run.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from rich.table import Table

from benchmarks.option_types import names_from
from dsd_client.cli.bench.comparison import Comparison, compare
from dsd_client.cli.bench.modes import BLOCKING, DSI, LINEAR, OFF, STREAMING, Mode
from dsd_client.cli.bench.papers_report import DsiSpeedups, dsi_bound_ms
from dsd_client.cli.bench.report import ComparisonReport, times
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from testbed.emulation.linked_swarm import sleeping_drafts, sleeping_prompts, sleeping_swarm
from testbed.emulation.sleeping_model import Agreement
from testbed.emulation.sleeping_span import StageTime
from testbed.workload import Workload, numbers

LANES = 7


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the paper's table, with the speedup of a seven-lane simulation."""

    models: str
    data: str
    target_ms: float
    drafter_ms: float
    rate: float
    published: float
    """The published speedup of DSI over SI."""
    simulated: float
    """The simulated speedup of DSI over clean SI, with greedy lookahead."""

    @property
    def name(self) -> str:
        return f"{self.models}, {self.data}"


ROWS = (
    Row("Vicuna-13B", "CNN-DM", 37.7, 2.5, 0.63, 1.47, 1.17),
    Row("Vicuna-13B", "Alpaca", 33.3, 2.5, 0.58, 1.41, 1.20),
    Row("Vicuna-7B", "CNN-DM", 29.4, 2.5, 0.67, 1.29, 1.27),
    Row("Vicuna-7B", "Alpaca", 26.0, 2.5, 0.59, 1.70, 1.22),
    Row("StarCoder", "HumanEval", 20.6, 6.8, 0.93, 1.92, 1.32),
    Row("StarCoder", "MBPP", 21.0, 6.8, 0.90, 1.66, 1.34),
    Row("Phi3", "HumanEval", 52.1, 34.0, 0.95, 1.41, 1.16),
    Row("Phi3", "MBPP", 52.2, 34.3, 0.94, 1.37, 1.17),
    Row("Phi3", "CNN-DM", 52.4, 34.6, 0.93, 1.39, 1.17),
    Row("Phi3", "Alpaca", 49.6, 33.4, 0.87, 1.60, 1.18),
)


@dataclass(frozen=True, slots=True)
class Models:
    """The latencies of a target and its drafter, and how often they agree."""

    target_ms: float
    drafter_ms: float
    agreement: Agreement


CONTROLS = {
    "useless": Models(20.6, 6.8, Agreement(0.0, shares=(0.0, 0.0, 0.0), spread=False, claimed=0.93)),
    "slow": Models(20.6, 1.5 * 20.6, Agreement(0.93, spread=False)),
}
"""Variants of the row with the highest published speedup. Its target is the fastest, so overhead shows most."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--rows", type=numbers, default=[], metavar="N,...", help="table rows, from 1")
    parser.add_argument("--controls", type=names_from(CONTROLS), default=[], metavar=",".join(CONTROLS), help="bad drafters")
    parser.add_argument("--lanes", type=int, default=LANES, help="replicas of the target")
    given = parser.parse_args(arguments)
    workload, rows, controls = Workload.parsed(given), [ROWS[int(number) - 1] for number in given.rows], given.controls
    if not rows and not controls:
        rows, controls = list(ROWS), list(CONTROLS)
    report = ComparisonReport("table1", f"Table 1 of the DSI paper, {given.lanes} lanes")
    for row in rows:
        models = Models(row.target_ms, row.drafter_ms, Agreement(row.rate, spread=False))
        workload.note(report, row.name, await _compared(models, given.lanes, workload, (OFF, BLOCKING)))
    for name in controls:
        workload.note(report, name, await _compared(CONTROLS[name], given.lanes, workload, (OFF,)))
    speedups = {row.name: DsiSpeedups.of(report.cells[row.name]) for row in rows}
    report.details["rows"] = {row.name: {**asdict(row), "measured": speedups[row.name].as_json()} for row in rows}
    tables = _table(rows, report.cells), _control_table({name: report.cells[name] for name in controls})
    workload.publish(report, *(table for table in tables if table.row_count))


async def _compared(models: Models, lanes: int, workload: Workload, baselines: Sequence[Mode]) -> Comparison:
    """Compare `baselines` with DSI, which is linear streaming, and with tree streaming, which goes beyond the paper."""
    dsi = Mode(DSI.name, {**LINEAR.options, "lanes": lanes})
    modes = *baselines, dsi, Mode(STREAMING.name, {**STREAMING.options, "lanes": lanes})
    drafts = sleeping_drafts(models.agreement, models.drafter_ms / 1e3)
    async with (
        sleeping_swarm(1, StageTime(models.target_ms / 1e3, 0.0), lanes=lanes) as linked,
        SwarmClient(ClientConfig(linked.swarm.joins, drafter=drafts)) as client,
    ):
        return await compare(client, workload.plan(sleeping_prompts(workload.prompts), modes))


def _table(rows: Sequence[Row], cells: Mapping[str, Comparison]) -> Table:
    names = ("off / DSI", "clean SI / DSI", "simulated", "as charged", "published", "DSI, ms", "Prop. 1, ms")
    table = Table("", *names, title="TPOT relative to DSI")
    for row in rows:
        found = DsiSpeedups.of(cells[row.name])
        measured_ms = cells[row.name].figures[DSI.name].ms_per_token
        bound_ms = dsi_bound_ms(row.target_ms, row.drafter_ms, row.rate)
        ratios = times(found.plain), times(found.clean), f"{row.simulated:.2f}", times(found.charged), f"{row.published:.2f}"
        table.add_row(row.name, *ratios, f"{measured_ms:.1f}", f"{bound_ms:.1f}")
    return table


def _control_table(controls: Mapping[str, Comparison]) -> Table:
    table = Table("drafter", "off / DSI", "off / streaming", title="TPOT with a bad drafter")
    for name, compared in controls.items():
        table.add_row(name, *(times(compared.speedup(mode, OFF.name)) for mode in (DSI.name, STREAMING.name)))
    return table


if __name__ == "__main__":
    asyncio.run(main())
