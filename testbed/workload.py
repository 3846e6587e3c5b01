"""Command-line options and reporting that several benchmarks share."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from dsd_client.cli.bench.comparison import BenchPlan, Comparison
from dsd_client.cli.bench.modes import MODES, Mode
from dsd_client.cli.bench.report import ComparisonReport, print_tables, require_plots

WIDTH = 120


@dataclass(frozen=True, slots=True)
class Workload:
    """The size of a run: `prompts` prompts of `tokens` new tokens, `repeats` times.

    Without `lookahead`, the draft length of blocking mode is tuned on up to half of the prompts.
    """

    prompts: int
    tokens: int
    plain_tokens: int
    repeats: int
    lookahead: int | None
    out: Path | None

    @classmethod
    def parser(cls, description: str | None) -> argparse.ArgumentParser:
        parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.add_argument("--prompts", type=int, default=8, metavar="N", help="number of prompts")
        parser.add_argument("--tokens", type=int, default=128, metavar="N", help="new tokens per request")
        parser.add_argument(
            "--plain-tokens", type=int, default=24, metavar="N", help="new tokens per request without speculation"
        )
        parser.add_argument("--repeats", type=int, default=3, metavar="N", help="runs per measurement")
        parser.add_argument("--lookahead", type=int, metavar="K", help="draft length of blocking mode [default: tuned]")
        parser.add_argument("--out", type=Path, metavar="DIR", help="also write NAME.json and NAME.png there")
        return parser

    @classmethod
    def parsed(cls, given: argparse.Namespace) -> "Workload":
        """Build a workload from parsed options. Raises UsageError if `--out` is given without matplotlib."""
        if given.out is not None:
            require_plots()
        return cls(given.prompts, given.tokens, given.plain_tokens, given.repeats, given.lookahead, given.out)

    def plan(self, prompts: Sequence[str | Sequence[int]], modes: Sequence[Mode] = MODES) -> BenchPlan:
        return BenchPlan(prompts, modes, self.tokens, self.plain_tokens, self.repeats, self.lookahead)

    def note(self, report: ComparisonReport, cell: str, comparison: Comparison) -> None:
        """Add a finished cell to the report, print its TPOTs and save the partial report."""
        report.cells[cell] = comparison
        times = ", ".join(f"{figure.name} {figure.ms_per_token:.1f}" for figure in comparison.figures.values())
        Console(stderr=True, highlight=False).print(f"{cell}: {times}")
        if self.out is not None:
            report.write(self.out)

    def publish(self, report: ComparisonReport, *tables: Table) -> None:
        """Print the report and any further tables, and save the report if `--out` was given."""
        print_tables(report.table(), *tables)
        if self.out is not None:
            report.write(self.out)


def numbers(text: str) -> list[float]:
    """Parse a comma-separated list of numbers."""
    return [float(number) for number in text.split(",")]
