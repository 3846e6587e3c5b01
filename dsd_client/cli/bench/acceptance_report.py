"""Adds the quality of the answers to a report: their accuracy, and what relaxed acceptance gains and loses."""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich.table import Table
from rich.text import Text

from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.figures import Figure, TimedAnswer
from dsd_client.cli.bench.intervals import PairedLoss, Ratio
from dsd_client.cli.bench.report import ComparisonReport, Rows, table_of_modes, times


@dataclass(frozen=True, slots=True)
class Quality:
    """A mode's answers in the first repeat, against those of its exact mode. All fields but the speedup are fractions."""

    times_faster: Ratio | None
    unchanged: float | None
    """The fraction of the answers with any text that equal the exact ones; None if all are empty."""
    right: float | None
    """The fraction of the graded answers that are correct. It is None, as are the loss fields, if none is graded."""
    loss: float | None
    loss_bound: float | None
    """The one-sided 95 % upper confidence bound of the accuracy loss."""

    def as_json(self) -> dict[str, Any]:
        """The speedup is a plain number here. The cell's `speedups` have its interval."""
        return asdict(self) | {"times_faster": self.times_faster and self.times_faster.value}


@dataclass
class AcceptanceReport(ComparisonReport):
    """A comparison report with a second table, if a mode is lossy or an answer is graded."""

    def tables(self) -> list[Table]:
        found = [quality for comparison in self.cells.values() for quality in qualities(comparison).values()]
        if not self._has_lossy_modes and all(quality.right is None for quality in found):
            return super().tables()
        names = ("x exact", "λ", "relaxed", "nats/token", "most", "same", "right", "lost ≤ 95 %")
        table = table_of_modes("Quality, against the exact mode", names, self.cells, _quality_rows)
        notes = dict.fromkeys(figure.relaxed_note for figure in self._figures if figure.relaxed_note)
        table.caption = Text("\n".join(f"In some modes, {note}." for note in notes), "table.caption")
        return [*super().tables(), table]

    def as_json(self) -> dict[str, Any]:
        found = {
            cell: {mode: quality.as_json() for mode, quality in qualities(comparison).items()}
            for cell, comparison in self.cells.items()
        }
        return super().as_json() | {"quality": found}

    @property
    def _figures(self) -> list[Figure]:
        return [figure for comparison in self.cells.values() for figure in comparison.figures.values()]

    @property
    def _has_lossy_modes(self) -> bool:
        return any(figure.exact for figure in self._figures)

    def _plot(self, path: Path) -> None:
        """Plot drift in nats per token (lower is better) and accuracy, if graded (higher is better), against speedup."""
        if not self._has_lossy_modes:
            return super()._plot(path)
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure as Drawing

        drawing = Drawing(figsize=(5.0 * max(1, len(self.cells)), 6.0), layout="constrained")
        FigureCanvasAgg(drawing)
        panels = drawing.subplots(2, max(1, len(self.cells)), squeeze=False)
        for column, (cell, comparison) in enumerate(self.cells.items()):
            nats, right = panels[0][column], panels[1][column]
            quality = qualities(comparison)
            for exact in dict.fromkeys(figure.exact for figure in comparison.figures.values() if figure.exact):
                line = [figure for figure in comparison.figures.values() if exact in (figure.mode, figure.exact)]
                speeds = [(quality[figure.mode].times_faster or Ratio(1.0)).value for figure in line]
                nats.plot(speeds, [figure.nats_per_token for figure in line], marker="o", label=exact)
                right.plot(speeds, [quality[figure.mode].right for figure in line], marker="o", label=exact)
            nats.set_title(cell or self.title, parse_math=False)
            nats.set_ylabel("nats / token")
            right.set(xlabel="speedup over the exact mode", ylabel="accuracy")
            nats.legend()
        drawing.savefig(path, dpi=120)


def qualities(comparison: Comparison) -> dict[str, Quality]:
    return {name: _quality(comparison, figure) for name, figure in comparison.figures.items()}


def _quality(comparison: Comparison, figure: Figure) -> Quality:
    exact = figure.exact or figure.mode
    answers = comparison.answers[figure.mode][0]
    before = comparison.answers[exact][0]
    is_same = [one.text == other.text for one, other in zip(answers, before, strict=True) if (one.text + other.text).strip()]
    grades = _grades(answers)
    paired = PairedLoss.between(_grades(before), grades) if grades else None
    return Quality(
        times_faster=comparison.speedup(figure.mode, exact),
        unchanged=sum(is_same) / len(is_same) if is_same else None,
        right=sum(grades) / len(grades) if grades else None,
        loss=None if paired is None else paired.share,
        loss_bound=None if paired is None else paired.upper_bound,
    )


def _grades(answers: list[TimedAnswer]) -> list[bool]:
    return [answer.is_correct for answer in answers if answer.is_correct is not None]


def _quality_rows(comparison: Comparison) -> Rows:
    for name, quality in qualities(comparison).items():
        figure = comparison.figures[name]
        if not figure.exact:
            yield figure, (*["-"] * 6, percent(quality.right), "-")
            continue
        drift = (f"{figure.relaxed_per_token:.1%}", f"{figure.nats_per_token:.4f}", f"{figure.largest_nats:.2f}")
        lost = "-" if quality.loss is None else f"{percent(quality.loss)} ≤ {percent(quality.loss_bound)}"
        relaxed = (times(quality.times_faster), f"{figure.latency_factor:.2f}", *drift, percent(quality.unchanged))
        yield figure, (*relaxed, percent(quality.right), lost)


def percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"
