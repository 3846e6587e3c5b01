"""The tables of DSI (arXiv 2405.14105) and DSD (arXiv 2511.11733), filled with a comparison's measurements."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from rich.table import Table

from dsd_client.cli.bench.acceptance_report import AcceptanceReport, percent, qualities
from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.figures import AnswerTotals
from dsd_client.cli.bench.intervals import Ratio
from dsd_client.cli.bench.modes import BLOCKING, DSI, OFF
from dsd_client.cli.bench.report import Rows, acceptance_rate, format_ms, table_of_modes, times

DSI_CAPTION = (
    "SI is blocking, and the bound is the paper's Proposition 1. As charged, SI pays a further pass for each rejection, "
    "and only accepted drafts count as tokens, as in the authors' simulator."
)
DSD_CAPTION = "These are the paper's quantities, without its Eagle3 baseline. The adaptive rule is a reconstruction."


@dataclass(frozen=True, slots=True)
class DsiSpeedups:
    """The speedups of DSI. Its paper calls blocking speculation SI."""

    plain: Ratio | None
    clean: Ratio | None
    """The speedup over SI, counting every token and pass once."""
    charged: Ratio | None
    """The speedup over SI with the accounting of the authors' simulator."""

    @classmethod
    def of(cls, comparison: Comparison) -> "DsiSpeedups":
        charged = comparison.ratio(_charged_speedup, OFF.name, BLOCKING.name, DSI.name)
        return cls(comparison.speedup(DSI.name, OFF.name), comparison.speedup(DSI.name, BLOCKING.name), charged)

    def as_json(self) -> dict[str, Any]:
        ratios = {"plain": self.plain, "clean": self.clean, "charged": self.charged}
        return {name: ratio and ratio.as_json() for name, ratio in ratios.items()}


def _charged_speedup(plain: AnswerTotals, si: AnswerTotals, dsi: AnswerTotals) -> float:
    """The simulator charges SI a further target pass per rejection, and counts only accepted drafts as tokens."""
    si_seconds = si.tpot * si.new_tokens + si.rejections * plain.tpot
    dsi_seconds = dsi.tpot * dsi.new_tokens
    return (si_seconds / si.accepted) / (dsi_seconds / dsi.accepted)


def dsi_bound_ms(target_ms: float, drafter_ms: float, acceptance: float) -> float:
    """Return the bound on DSI's TPOT of the paper's Proposition 1, in ms."""
    return acceptance * drafter_ms + (1 - acceptance) * target_ms


@dataclass(frozen=True, slots=True)
class TrafficPerToken:
    """The traversals and network time (ms) per token of plain and blocking decoding on the same swarm."""

    stages: int
    hop_ms: float
    plain_traversals: float
    """Traversals per token without speculation. With blocks they fall to 1 / k."""
    block_traversals: float
    plain_network_ms: float
    block_network_ms: float

    @classmethod
    def of(cls, comparison: Comparison, stages: int, hop_ms: float) -> "TrafficPerToken":
        plain, block = comparison.figures[OFF.name], comparison.figures[BLOCKING.name]
        traversals = plain.traversals_per_token, block.traversals_per_token
        return cls(stages, hop_ms, *traversals, plain.network_ms_per_token, block.network_ms_per_token)

    @property
    def saved_ms(self) -> float:
        return self.plain_network_ms - self.block_network_ms

    def law_ms(self, hops: int) -> float:
        """Return the predicted saving per token in ms: hops * t1 * (k - 1) / k."""
        return hops * self.hop_ms * (1 - self.block_traversals)


@dataclass
class PapersReport(AcceptanceReport):
    """A report on `off`, `DSI`, and `blocking` with and without adaptive acceptance."""

    traffic: dict[str, TrafficPerToken] = field(default_factory=dict)
    """The traffic of each cell whose links are emulated. The law needs their delay."""

    def tables(self) -> list[Table]:
        of_dsi = ("target ms", "drafter ms", "accepted", "ms/token", "bound", "x off", "x SI", "x SI, as charged")
        of_dsd = ("x off", "tokens/round", "x exact", "right")
        dsi = table_of_modes("DSI (arXiv 2405.14105), Table 1", of_dsi, self.cells, _dsi_rows)
        dsd = table_of_modes("DSD (arXiv 2511.11733)", of_dsd, self.cells, _dsd_rows)
        dsi.caption, dsd.caption = DSI_CAPTION, DSD_CAPTION
        return [*super().tables(), dsi, dsd, *([traffic_table(self.traffic)] if self.traffic else [])]

    def as_json(self) -> dict[str, Any]:
        dsi = {cell: DsiSpeedups.of(comparison).as_json() for cell, comparison in self.cells.items()}
        return super().as_json() | {"dsi": dsi, "traffic": {cell: asdict(each) for cell, each in self.traffic.items()}}


def _dsi_rows(comparison: Comparison) -> Rows:
    dsi = comparison.figures[DSI.name]
    target_ms = comparison.figures[OFF.name].ms_per_token
    bound_ms = dsi_bound_ms(target_ms, dsi.draft_step_ms, dsi.acceptance) if dsi.draft_step_ms else 0.0
    speedups = DsiSpeedups.of(comparison)
    inputs = format_ms(target_ms), format_ms(dsi.draft_step_ms), acceptance_rate(dsi)
    ratios = times(speedups.plain), times(speedups.clean), times(speedups.charged)
    yield dsi, (*inputs, format_ms(dsi.ms_per_token), format_ms(bound_ms), *ratios)


def _dsd_rows(comparison: Comparison) -> Rows:
    for name, quality in qualities(comparison).items():
        figure = comparison.figures[name]
        if name == OFF.name or BLOCKING.name in (name, figure.exact):
            per_round = f"{1 / figure.traversals_per_token:.2f}" if figure.traversals_per_token else "-"
            speedup = times(comparison.speedup(name, OFF.name))
            yield figure, (speedup, per_round, times(quality.times_faster), percent(quality.right))


def traffic_table(traffic: Mapping[str, TrafficPerToken]) -> Table:
    """Tabulate traversals and network time per token beside the predicted saving."""
    measured = ("traversals/token: off", "blocks", "ms in the network: off", "blocks", "saved")
    table = Table("", *measured, "law, N - 1", "law, N + 1", title="Communication per token, and the law at the measured k")
    for cell, found in traffic.items():
        laws = found.law_ms(found.stages - 1), found.law_ms(found.stages + 1)
        durations = (found.plain_network_ms, found.block_network_ms, found.saved_ms, *laws)
        traversals = (f"{found.plain_traversals:.2f}", f"{found.block_traversals:.2f}")
        table.add_row(cell, *traversals, *(f"{each:.1f}" for each in durations))
    return table
