"""Draw the chart in BENCHMARKS.md from the main table under "DSD against RPC".

    python -m benchmarks chart [--out FILE]
"""

import argparse
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from dsd_client.cli.bench.report import require_plots

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ROOT = Path(__file__).parents[1]
PAGE, CHART = ROOT / "BENCHMARKS.md", ROOT / "docs/speed.svg"
HEADER = "| setup | test bed |"
PANELS = {
    "emulated LAN": "Emulated GPUs on a wired LAN, random weights",
    "emulated Wi-Fi": "Emulated GPUs on emulated Wi-Fi, random weights",
    "emulated homes": "Emulated GPUs in several homes, random weights",
    "real": "Real weights and computation, on two CPU cores",
}
"""The title for each value of the table's column "test bed", in the order of the chart."""
BAR_HEIGHT = 0.38
INCHES_PER_ROW = 0.58
LABEL_MARGIN = 0.85
"""The width that the labels get beside the longest bar, as a share of it."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """One time of both programs, and DSD's speed relative to RPC's with its 95 % interval."""

    rpc_seconds: float
    dsd_seconds: float
    speed: float
    low: float
    high: float

    @classmethod
    def parse(cls, rpc: str, dsd: str, speed: str, *, unit_seconds: float) -> "Comparison":
        """Read three cells, of which the last is like "a tie: 1.01 (0.93 to 1.09)"."""
        return cls(float(rpc) * unit_seconds, float(dsd) * unit_seconds, *map(float, re.findall(r"\d[\d.]*", speed)))

    @property
    def is_tie(self) -> bool:
        return self.low <= 1 <= self.high

    @property
    def verdict(self) -> str:
        return "a tie" if self.is_tie else f"{self.speed:.{2 if self.speed < 2 else 1}f}x as fast"


@dataclass(frozen=True, slots=True)
class Row:
    setup: str
    test_bed: str
    tpot: Comparison
    ttft: Comparison
    turn: Comparison


@dataclass(frozen=True, slots=True)
class Bars:
    """The lengths of a pair of bars, the ends of the interval at DSD's, and the rest of its label."""

    rpc: float
    dsd: float
    interval: tuple[float, float]
    verdict: str

    @classmethod
    def of_rate(cls, times: Comparison) -> "Bars":
        dsd = 1 / times.dsd_seconds
        return cls(1 / times.rpc_seconds, dsd, (dsd * times.low / times.speed, dsd * times.high / times.speed), times.verdict)

    @classmethod
    def of_wait(cls, times: Comparison) -> "Bars":
        dsd = times.dsd_seconds
        return cls(times.rpc_seconds, dsd, (dsd * times.speed / times.high, dsd * times.speed / times.low), times.verdict)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=CHART, metavar="FILE", help="an SVG or PNG file (docs/speed.svg)")
    out = parser.parse_args(arguments).out
    require_plots()
    draw(read_rows(PAGE.read_text()), out)


def read_rows(page: str) -> list[Row]:
    """Return the rows of the table that begins with HEADER."""
    lines = dropwhile(lambda line: not line.startswith(HEADER), page.splitlines())
    rows = []
    for line in list(takewhile(bool, lines))[2:]:
        setup, test_bed, *cells = (cell.strip(" *") for cell in line.split("|")[1:-1])
        tpot = Comparison.parse(*cells[:3], unit_seconds=0.001)
        ttft = Comparison.parse(*cells[3:6], unit_seconds=1)
        turn = Comparison.parse(*cells[6:], unit_seconds=1)
        rows.append(Row(setup, test_bed, tpot, ttft, turn))
    return rows


def draw(rows: Sequence[Row], path: Path) -> None:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    panels = {title: [row for row in rows if row.test_bed == test_bed] for test_bed, title in PANELS.items()}
    figure = Figure(figsize=(12, 2.2 + INCHES_PER_ROW * len(rows)), layout="constrained")
    grid = figure.subplots(len(panels), 3, sharey="row", height_ratios=[len(shown) for shown in panels.values()])
    for (rates, waits, turns), (title, shown) in zip(grid, panels.items(), strict=True):
        _draw_bars(rates, [Bars.of_rate(row.tpot) for row in shown])
        _draw_bars(waits, [Bars.of_wait(row.ttft) for row in shown])
        _draw_bars(turns, [Bars.of_wait(row.turn) for row in shown])
        rates.set_title(title, loc="left", fontsize=11, fontweight="bold")
        rates.set_yticks(range(len(shown)), [row.setup for row in shown])
        rates.set_ylim(len(shown) - 0.5, -0.5)
    rates.set_xlabel("tokens per second of each answer\n(more is better)")
    waits.set_xlabel("seconds to the first token\n(less is better)")
    turns.set_xlabel("seconds for a whole turn\n(less is better)")
    figure.legend(*rates.get_legend_handles_labels(), frameon=False, loc="outside lower center", ncols=3)
    with rc_context({"svg.hashsalt": "dsd", "svg.fonttype": "none"}):  # The same results give the same file.
        figure.savefig(path, metadata={"Date": None})


def _draw_bars(axes: "Axes", pairs: Sequence[Bars]) -> None:
    upper = [place - BAR_HEIGHT / 2 for place in range(len(pairs))]
    lower = [place + BAR_HEIGHT for place in upper]
    lengths = [pair.dsd for pair in pairs]
    axes.barh(upper, lengths, BAR_HEIGHT, color="#4a90d0", label="DSD")
    rpc = axes.barh(lower, [pair.rpc for pair in pairs], BAR_HEIGHT, color="silver", label="llama.cpp's RPC")
    axes.bar_label(rpc, fmt="%.3g", padding=4, fontsize=9)

    errors = [[pair.dsd - pair.interval[0] for pair in pairs], [pair.interval[1] - pair.dsd for pair in pairs]]
    axes.errorbar(lengths, upper, xerr=errors, fmt="none", ecolor="black", capsize=3, label="95 % interval, relative to RPC")
    for place, pair in zip(upper, pairs, strict=True):
        label, end = f"{pair.dsd:.3g} ({pair.verdict})", (pair.interval[1], place)
        axes.annotate(label, end, xytext=(4, 0), textcoords="offset points", va="center", fontsize=9)

    longest = max(max(pair.rpc, pair.interval[1]) for pair in pairs)
    axes.set_xlim(0, (1 + LABEL_MARGIN) * longest)
    axes.spines[["top", "right"]].set_visible(False)
