"""Reports benchmark comparisons as a table, as JSON and as a plot."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.figures import Figure
from dsd_client.cli.bench.intervals import MIN_RUNS, Ratio
from dsd_client.cli.bench.modes import BLOCKING, OFF
from dsd_core.errors import UsageError
from dsd_core.system.install_command import install_command

INCHES_PER_BAR = 0.32
MIN_TABLE_WIDTH = 180
"""The width that tables may take, in characters. Truncating them to a narrow terminal would make them unreadable."""
RATIOS = f"Ratios are of the time per token, with 95 % intervals over the prompts. Those need runs of {MIN_RUNS} prompts."
EXACT_TEXT_DIFFERS = (
    "NO: an exact mode gave other text. Rounding depends on a pass's size, and decides near ties, above all with quantised "
    "weights. To rule that out, start llama.cpp's nodes with --deterministic, or set DSD_DETERMINISTIC=1 for --delay."
)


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
        table = table_of_modes(self.title, names, self.cells, _speed_rows)
        captions = [_caption(cell, comparison) for cell, comparison in self.cells.items()]
        figures = (figure for comparison in self.cells.values() for figure in comparison.figures.values())
        if any(not (figure.same_text or figure.exact) for figure in figures):
            captions.append(EXACT_TEXT_DIFFERS)
        table.caption = Text("\n".join(filter(None, (RATIOS, *captions))), "table.caption")
        return table

    def tables(self) -> list[Table]:
        """Return all tables of the report, that of the speeds first."""
        return [self.table()]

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
        axes.set_title(self.title, parse_math=False)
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


def print_tables(*tables: Table) -> None:
    console = Console()
    console.width = max(console.width, MIN_TABLE_WIDTH)
    console.print(*tables)


Rows = Iterable[tuple[Figure, Sequence[str]]]
"""The modes that a table shows, each with the values of its columns."""


def table_of_modes(
    title: str, names: Sequence[str], cells: Mapping[str, Comparison], rows: Callable[[Comparison], Rows]
) -> Table:
    """Return a table with a section per cell, in which each row begins with its mode and the schedules that ran."""
    labels = [Column(name, no_wrap=True) for name in ("mode", "schedule")]
    figures = [Column(name, justify="right", no_wrap=True) for name in names]
    table = Table(*labels, *figures, title=Text(title, "table.title"), box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    table.caption_justify = "left"
    for cell, comparison in cells.items():
        if cell:
            table.add_row(f"[bold]{cell}")
        for figure, values in rows(comparison):
            table.add_row(figure.name, figure.schedule_names, *values)
        table.add_section()
    return table


def _speed_rows(comparison: Comparison) -> Rows:
    for name, figure in comparison.figures.items():
        same = "yes" if figure.same_text else "no" if figure.exact else "NO"
        values = (
            format_ms(figure.ms_per_token),
            times(comparison.speedup(name, OFF.name)),
            times(comparison.speedup(name, BLOCKING.name)),
            acceptance_rate(figure),
            f"{figure.wasted_per_token:.1f}",
            f"{figure.first_token_ms:.0f}",
            "EMPTY" if figure.empty_answers else same,
        )
        yield figure, values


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


def times(ratio: Ratio | None) -> str:
    return "-" if ratio is None else str(ratio)


def format_ms(value: float) -> str:
    """Format a time. A TPOT is 0 if all tokens came in a single commit."""
    return f"{value:.1f}" if value else "-"


def acceptance_rate(figure: Figure) -> str:
    return f"{figure.acceptance:.0%}" if figure.accepted_per_token or figure.rejections_per_token else "-"
