"""Draw the README's chart from the results in BENCHMARKS.md, which are the main table under "DSD against RPC".

    python -m benchmarks chart [--out FILE]
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from dsd_client.bench.report import require_plots

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ROOT = Path(__file__).parents[1]
PAGE, CHART = ROOT / "BENCHMARKS.md", ROOT / "docs/speed.svg"
HEADER = "| one answer at a time |"
GAMING = "Emulated gaming PCs on a LAN, random weights"
PANELS = {
    "emulated `dense-12gb`": GAMING,
    "emulated `fast-moe`": GAMING,
    "emulated `dense`": "Emulated GPUs with a 70B's times, random weights",
    "real": "Real weights and computation, on two CPU cores",
}
"""The title of each value of the table's column "computation", in the order of the chart."""
BAR_HEIGHT = 0.38
INCHES_PER_ROW = 0.55


@dataclass(frozen=True, slots=True)
class Row:
    setting: str
    computation: str
    rpc_tpot_ms: float
    dsd_tpot_ms: float
    is_tie: bool

    @property
    def label(self) -> str:
        """DSD's tokens per second, and its speed over RPC."""
        speed = self.rpc_tpot_ms / self.dsd_tpot_ms
        decimals = 2 if speed < 2 else 1
        return f"{1000 / self.dsd_tpot_ms:.1f} ({speed:.{decimals}f} times RPC{': a tie' * self.is_tie})"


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
        setting, computation, rpc, dsd, speed, *_ = (cell.strip(" *") for cell in line.split("|")[1:])
        rows.append(Row(setting, computation, float(rpc.replace(",", "")), float(dsd), is_tie="a tie" in speed))
    return rows


def draw(rows: Sequence[Row], path: Path) -> None:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    panels = {title: [row for row in rows if PANELS[row.computation] == title] for title in PANELS.values()}
    figure = Figure(figsize=(9.5, 1.6 + INCHES_PER_ROW * len(rows)), layout="constrained")
    all_axes = figure.subplots(len(panels), sharex=True, height_ratios=[len(each) for each in panels.values()])
    for axes, (title, shown) in zip(all_axes, panels.items(), strict=True):
        _draw_panel(axes, title, shown)
    all_axes[-1].legend(frameon=False, loc="lower right")
    all_axes[-1].set_xlabel("tokens per second of one answer")
    with rc_context({"svg.hashsalt": "dsd", "svg.fonttype": "none"}):  # The same results give the same file.
        figure.savefig(path, metadata={"Date": None})


def _draw_panel(axes: "Axes", title: str, rows: Sequence[Row]) -> None:
    places = range(len(rows))
    upper, lower = [place - BAR_HEIGHT / 2 for place in places], [place + BAR_HEIGHT / 2 for place in places]
    dsd = axes.barh(upper, [1000 / row.dsd_tpot_ms for row in rows], BAR_HEIGHT, color="#14599c", label="DSD")
    rpc = axes.barh(lower, [1000 / row.rpc_tpot_ms for row in rows], BAR_HEIGHT, color="silver", label="llama.cpp's RPC")
    axes.bar_label(dsd, [row.label for row in rows], padding=3, fontsize=9)
    axes.bar_label(rpc, fmt="%.1f", padding=3, fontsize=9)
    axes.set_yticks(places, [row.setting for row in rows])
    axes.set_title(title, loc="left", fontsize=11, fontweight="bold")
    axes.invert_yaxis()
    axes.margins(x=0.5)
    axes.spines[["top", "right"]].set_visible(False)
