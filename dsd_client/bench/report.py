"""Reports benchmark comparisons as a table, as JSON and as a plot."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from rich import box
from rich.table import Column, Table

from dsd_client.bench.comparison import BLOCKING, OFF, Comparison, Figure
from dsd_core.errors import UsageError
from dsd_core.system.install_command import install_command

INCHES_PER_BAR = 0.32


@dataclass(slots=True)
class ComparisonReport:
    """A benchmark report with one comparison per cell. A cell is one experimental condition, such as a swarm or link delay."""

    name: str
    """The base name of the report's files."""
    title: str
    cells: dict[str, Comparison] = field(default_factory=dict)
    details: dict[str, Any] = field(default_factory=dict)
    """Extra top-level fields of the JSON report."""

    def table(self) -> Table:
        names = ("ms/token", "x off", "x blocking", "accepted", "wasted", "TTFT ms", "same")
        figures = [Column(name, justify="right", no_wrap=True) for name in names]
        table = Table(Column("mode", no_wrap=True), *figures, title=self.title, box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
        for cell, comparison in self.cells.items():
            if cell:
                table.add_row(f"[bold]{cell}")
            for name in comparison.figures:
                table.add_row(*_row(comparison, name))
            table.add_section()
        table.caption = "\n".join(_caption(cell, comparison) for cell, comparison in self.cells.items()) or None
        return table

    def as_json(self) -> dict[str, Any]:
        cells = {cell: comparison.as_json() for cell, comparison in self.cells.items()}
        return {"name": self.name, "title": self.title, "cells": cells, **self.details}

    def write(self, directory: Path) -> None:
        """Write NAME.json and NAME.png to `directory`. Raises UsageError if it is not writable or matplotlib is missing."""
        require_report_directory(directory)
        try:
            (directory / f"{self.name}.json").write_text(json.dumps(self.as_json(), indent=2) + "\n")
            self._plot(directory / f"{self.name}.png")
        except OSError as error:
            raise unwritable(directory, error) from None

    def _plot(self, path: Path) -> None:
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure as Drawing

        modes = list(dict.fromkeys(name for comparison in self.cells.values() for name in comparison.figures))
        width = max(5.0, 1.5 + INCHES_PER_BAR * (len(modes) + 1) * len(self.cells))
        drawing = Drawing(figsize=(width, 4.0), layout="constrained")
        FigureCanvasAgg(drawing)
        axes = drawing.subplots()
        for place, mode in enumerate(modes):
            heights = [cell.figures[mode].ms_per_token if mode in cell.figures else 0.0 for cell in self.cells.values()]
            middle = [cell + (place - (len(modes) - 1) / 2) / (len(modes) + 1) for cell in range(len(heights))]
            axes.bar(middle, heights, 0.9 / (len(modes) + 1), label=mode)
        axes.set_xticks(range(len(self.cells)), list(self.cells), rotation=20)
        axes.set_yscale("log")
        axes.set_ylabel("ms / token")
        axes.set_title(self.title)
        axes.legend()
        drawing.savefig(path, dpi=120)


def require_report_directory(directory: Path) -> None:
    """Create a report's directory if needed. Raises UsageError if it is not writable or matplotlib is missing."""
    require_plots()
    require_writable_directory(directory)


def require_writable_directory(directory: Path) -> None:
    """Create `directory` if needed. Raises UsageError if it is not writable."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        TemporaryFile(dir=directory).close()
    except OSError as error:
        raise unwritable(directory, error) from None


def unwritable(directory: Path, error: OSError) -> UsageError:
    return UsageError(f"{directory} cannot be written to ({error.strerror})", "name another directory")


def require_plots() -> None:
    """Raise UsageError if matplotlib is missing, so that a long benchmark fails before it starts."""
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        raise UsageError("plots need matplotlib", "do without --out", f"run: {install_command('matplotlib')}") from None


def _row(comparison: Comparison, name: str) -> Sequence[str]:
    figure = comparison.figures[name]
    return (
        figure.name,
        f"{figure.ms_per_token:.1f}",
        times(comparison.speedup(name, OFF.name)),
        times(comparison.speedup(name, BLOCKING.name)),
        f"{figure.acceptance:.0%}" if figure.accepted_per_token or figure.rejections_per_token else "-",
        f"{figure.wasted_per_token:.1f}",
        f"{figure.first_token_ms:.0f}",
        "yes" if figure.same_text else "NO",
    )


def schedule_line(figure: Figure) -> str:
    """Describe a mode's schedule, with the predicted and the measured TPOT. Return "" if nothing was predicted."""
    if not figure.predicted_ms_per_token:
        return ""
    tpots = f"{figure.predicted_ms_per_token:.1f} ms per token predicted, {figure.ms_per_token:.1f} measured"
    return f"{figure.name}: {figure.schedule}, because {figure.schedule_reason}; {tpots}"


def _caption(cell: str, comparison: Comparison) -> str:
    """Format a caption with each mode's schedule, and the tokens per frame and first-choice hit rate of its draft sources."""
    lines = [
        f"{figure.name}: {kind} {each['tokens_per_frame']:.2f} tokens per frame, first-choice hit rate {each['right']:.0%}"
        for figure in comparison.figures.values()
        for kind, each in figure.drafts.items()
    ]
    lines += filter(None, map(schedule_line, comparison.figures.values()))
    return "\n".join([cell, *lines] if cell and lines else lines)


def times(factor: float | None) -> str:
    return "-" if factor is None else f"{factor:.2f}"
