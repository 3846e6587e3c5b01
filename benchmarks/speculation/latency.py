"""Simulate and plot each mode's TPOT as the link delay grows.

    python -m benchmarks latency [--out FILE.svg]

The real session and policy run in virtual time. Four stages each take 5 + 0.25 n ms for n rows; the drafter takes 2 ms per
step and has an acceptance rate of 0.7. Results do not depend on the machine.
"""

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.emulation.virtual_time import Cell, World, acceptance, best_blocking, plain
from dsd_client.bench.report import require_plots
from dsd_core.decoding.lookahead.streaming import Streaming

DELAYS = (0.2, 2.0, 5.0, 10.0, 20.0, 35.0, 50.0)
"""The one-way link delays, in ms."""
ACCEPTANCE = 0.7
TOKENS = 1500
COLOURS = ("#9a9a9a", "#e08a1e", "#6aa5d8", "#1f5fa8")
LABEL_GAP = 8.0
"""The gap between the end of a curve and its label, in points."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, metavar="FILE", help="also draw it: FILE.svg or FILE.png")
    parser.add_argument("--tokens", type=int, default=TOKENS, metavar="N", help="new tokens per request")
    given = parser.parse_args(arguments)
    if given.out is not None:
        require_plots()
    cells = [Cell(4, delay, 2, 5, 0.25) for delay in DELAYS]
    by_delay = [milliseconds(cell, given.tokens) for cell in cells]
    table = Table("one way, ms", *by_delay[0], title="TPOT, ms")
    for delay, modes in zip(DELAYS, by_delay, strict=True):
        table.add_row(f"{delay:g}", *(f"{taken:.1f}" for taken in modes.values()))
    Console().print(table)
    if given.out is not None:
        draw(by_delay, given.out)


def milliseconds(cell: Cell, tokens: int) -> Mapping[str, float]:
    """Return each mode's simulated TPOT in ms."""
    return {
        "plain decoding": plain(cell),
        "blocking, best length": best_blocking(cell, acceptance(ACCEPTANCE))[0],
        "streaming, no branches": _streamed(cell, 1, tokens),
        "streaming": _streamed(cell, 4, tokens),
    }


def _streamed(cell: Cell, candidates: int, tokens: int) -> float:
    return World(Streaming(candidates), cell, acceptance(ACCEPTANCE)).run(tokens).milliseconds


def draw(by_delay: Sequence[Mapping[str, float]], path: Path) -> None:
    """Plot one labelled curve per mode."""
    from matplotlib import rc_context
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure as Drawing

    with rc_context({"svg.hashsalt": "latency", "font.size": 11}):
        drawing = Drawing(figsize=(8.0, 4.2), layout="constrained")
        FigureCanvasAgg(drawing)
        axes = drawing.subplots()
        for mode, colour in zip(by_delay[0], COLOURS, strict=True):
            taken = [modes[mode] for modes in by_delay]
            axes.plot(DELAYS, taken, color=colour, linewidth=2.5)
            axes.annotate(mode, (DELAYS[-1], taken[-1]), (LABEL_GAP, 0), textcoords="offset points", color=colour, va="center")
        axes.set(xlim=(0, DELAYS[-1]), ylim=(0, None), xlabel="one-way delay of a hop, ms", ylabel="TPOT, ms")
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(axis="y", color="#e6e6e6")
        drawing.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
