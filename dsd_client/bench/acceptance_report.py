"""Reports the speedup and quality loss of relaxed acceptance as a table, as JSON and as a plot."""

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from rich import box
from rich.table import Column, Table

from dsd_client.bench.comparison import OFF, Comparison, Figure
from dsd_client.bench.questions import EvalSet
from dsd_client.bench.report import ComparisonReport, times


@dataclass(frozen=True, slots=True)
class Quality:
    """The speed and quality of a relaxed mode against its exact baseline. All fields but the speedup are fractions."""

    times_faster: float | None
    unchanged: float | None
    """The fraction of the answers with any text that equal the exact ones; None if all are empty."""
    right: float | None
    """The fraction of correct completions. It is None, as are the loss fields, if the prompts cannot be graded."""
    loss: float | None
    loss_bound: float | None
    """The one-sided 95 % upper confidence bound of the accuracy loss."""


@dataclass
class AcceptanceReport(ComparisonReport):
    """A comparison report with quality metrics. `questions` holds the evaluation set of each cell."""

    questions: dict[str, EvalSet] = field(default_factory=dict)

    def quality(self, cell: str) -> dict[str, Quality]:
        """Return the quality of each mode in a cell, except for `off`, whose completions may be shorter."""
        comparison, questions = self.cells[cell], self.questions[cell]
        compared = [figure for figure in comparison.figures.values() if figure.mode != OFF.name]
        return {figure.mode: _quality(comparison, questions, figure) for figure in compared}

    def table(self) -> Table:
        names = ("ms/token", "x off", "x exact", "λ", "relaxed", "nats/token", "most", "same", "right", "lost ≤ 95 %")
        figures = [Column(name, justify="right", no_wrap=True) for name in names]
        table = Table(Column("mode", no_wrap=True), *figures, title=self.title, box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
        for cell, comparison in self.cells.items():
            if cell:
                table.add_row(f"[bold]{cell}")
            quality = self.quality(cell)
            for figure in comparison.figures.values():
                table.add_row(*_cells(comparison, figure, quality.get(figure.mode)))
            table.add_section()
        notes = (figure.relaxed_note for comparison in self.cells.values() for figure in comparison.figures.values())
        table.caption = "\n".join(f"In some modes, {note}." for note in dict.fromkeys(notes) if note) or None
        return table

    def as_json(self) -> dict[str, Any]:
        found = {cell: {mode: asdict(quality) for mode, quality in self.quality(cell).items()} for cell in self.cells}
        return super().as_json() | {"quality": found}

    def _plot(self, path: Path) -> None:
        """Plot drift in nats per token (lower is better) and accuracy, if graded (higher is better), against speedup."""
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure as Drawing

        drawing = Drawing(figsize=(5.0 * max(1, len(self.cells)), 6.0), layout="constrained")
        FigureCanvasAgg(drawing)
        panels = drawing.subplots(2, max(1, len(self.cells)), squeeze=False)
        for column, (cell, comparison) in enumerate(self.cells.items()):
            nats, right = panels[0][column], panels[1][column]
            quality = self.quality(cell)
            for exact in dict.fromkeys(figure.exact for figure in comparison.figures.values() if figure.exact):
                line = [figure for figure in comparison.figures.values() if exact in (figure.mode, figure.exact)]
                speeds = [comparison.speedup(figure.mode, exact) for figure in line]
                nats.plot(speeds, [figure.nats_per_token for figure in line], marker="o", label=exact)
                right.plot(speeds, [quality[figure.mode].right for figure in line], marker="o", label=exact)
            nats.set(title=cell or self.title, ylabel="nats / token")
            right.set(xlabel="speedup over the exact mode", ylabel="accuracy")
            nats.legend()
        drawing.savefig(path, dpi=120)


def _quality(comparison: Comparison, questions: EvalSet, figure: Figure) -> Quality:
    exact = figure.exact or figure.mode
    texts, before = comparison.texts[figure.mode], comparison.texts[exact]
    prompts = [str(prompt) for prompt in comparison.prompts]
    right, right_before = questions.right(prompts, texts), questions.right(prompts, before)
    paired = PairedLoss.between(right_before, right) if right is not None and right_before is not None else None
    is_same = [text == other for text, other in zip(texts, before, strict=True) if (text + other).strip()]
    return Quality(
        times_faster=comparison.speedup(figure.mode, exact),
        unchanged=sum(is_same) / len(is_same) if is_same else None,
        right=None if right is None else sum(right) / len(right),
        loss=None if paired is None else paired.share,
        loss_bound=None if paired is None else paired.upper_bound,
    )


def _cells(comparison: Comparison, figure: Figure, quality: Quality | None) -> Sequence[str]:
    tpot = f"{figure.ms_per_token:.1f}" if figure.ms_per_token else "-"
    speeds = (figure.name, tpot, times(comparison.speedup(figure.mode, OFF.name)))
    right = "-" if quality is None else _percent(quality.right)
    if quality is None or not figure.exact:
        return (*speeds, *["-"] * 6, right, "-")
    drift = (f"{figure.relaxed_per_token:.1%}", f"{figure.nats_per_token:.4f}", f"{figure.largest_nats:.2f}")
    lost = "-" if quality.loss is None else f"{_percent(quality.loss)} ≤ {_percent(quality.loss_bound)}"
    relaxed = (times(quality.times_faster), f"{figure.latency_factor:.2f}", *drift, _percent(quality.unchanged))
    return (*speeds, *relaxed, right, lost)


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


ONE_SIDED_95 = 1.645
"""The z-score of a one-sided 95 % confidence bound."""


@dataclass(frozen=True, slots=True)
class PairedLoss:
    """A paired accuracy comparison on `count` problems: `lost` became incorrect, and `gained` became correct."""

    count: int
    lost: int
    gained: int

    @classmethod
    def between(cls, before: Sequence[bool], after: Sequence[bool]) -> "PairedLoss":
        pairs = list(zip(before, after, strict=True))
        lost = sum(was and not is_now for was, is_now in pairs)
        return cls(len(pairs), lost, sum(is_now and not was for was, is_now in pairs))

    @property
    def share(self) -> float:
        """The net accuracy loss as a fraction of all problems. It is negative if accuracy improved."""
        return (self.lost - self.gained) / self.count

    @property
    def upper_bound(self) -> float:
        """The one-sided 95 % upper bound of the loss, by the normal approximation on the discordant pairs.

        If nothing was lost, the bound is at least 3 / `count` (the rule of three).
        """
        spread = math.sqrt(max(self.lost + self.gained - (self.lost - self.gained) ** 2 / self.count, 0.0)) / self.count
        return min(max(self.share + ONE_SIDED_95 * spread, 0.0 if self.lost else 3 / self.count), 1.0)
