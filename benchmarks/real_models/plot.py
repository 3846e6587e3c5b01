"""Draw the speed-ups over plain decoding."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.real_models.results import Measurement, Mode, summarise
from dsd_client.bench.report import require_plots
from dsd_core.errors import UsageError

if TYPE_CHECKING:
    from matplotlib.axes import Axes

BARS = {
    "rpc": ("llama.cpp RPC", "#c4c4c4"),
    "rpc with a drafter": ("llama.cpp RPC with the draft model", "#7a7a7a"),
    "recall": ("DSD without a draft model", "#8ec1e8"),
    "blocking": ("DSD, blocking speculation", "#e3a03b"),
    "default": ("DSD, streaming (the default)", "#14599c"),
}
DATASET_TITLES = {"gsm8k": "GSM8K", "humaneval": "HumanEval", "mt_bench": "MT-Bench"}
GROUP_WIDTH = 0.87


def draw(title: str, measurements: Sequence[Measurement], path: Path) -> None:
    """Write the cold clients' results to the SVG file `path`, and as PNG beside it. Raises UsageError."""
    require_plots()
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    cold = [each for each in measurements if not each.mode.is_warm]
    if not cold:
        raise UsageError("there is nothing to plot; measure with --clients cold")
    figure = Figure(figsize=(10, 4.6), layout="constrained")
    axes = figure.subplots()
    _draw_bars(axes, cold)
    handles, labels = axes.get_legend_handles_labels()
    legend = dict(zip(labels, handles, strict=True))
    axes.set_ylabel("decode speed-up (geometric mean)")
    datasets = ", ".join(DATASET_TITLES[name] for name in sorted({each.dataset for each in cold}))
    figure.suptitle(f"{title}; {datasets}; cold client", fontsize=12)
    figure.legend(handles=legend.values(), loc="outside lower center", ncols=3, frameon=False)
    with rc_context({"svg.hashsalt": "dsd"}):  # The same results give the same file.
        figure.savefig(path, metadata={"Date": None})
    figure.savefig(path.with_suffix(".png"))


def _bar_name(mode: Mode) -> str:
    return "rpc with a drafter" if mode.name == "rpc" and mode.lookahead else mode.name


def _draw_bars(axes: "Axes", measurements: Sequence[Measurement]) -> None:
    delays = sorted({each.delay_ms for each in measurements})
    axes.axhline(1.0, color="#555555", linestyle="--", linewidth=1, label="DSD without speculation", zorder=0)
    for place, delay in enumerate(delays):
        rows = sorted(summarise(each for each in measurements if each.delay_ms == delay), key=lambda row: row.speedup or 0.0)
        speedups = {_bar_name(row.mode): row.speedup for row in rows}  # Of a sweep, the fastest stays.
        bars = [(speedup, *BARS[name]) for name in BARS if (speedup := speedups.get(name))]
        for number, (speedup, label, colour) in enumerate(bars):
            width = GROUP_WIDTH / len(bars)
            centre = place + (number - (len(bars) - 1) / 2) * width
            bar = axes.bar(centre, speedup, width * 0.94, color=colour, label=label)
            axes.bar_label(bar, fmt="%.2f", fontsize=8, padding=2, bbox={"color": "white", "pad": 0})
    axes.set_title("The nodes share one CPU, and the links are emulated", fontsize=9.5)
    axes.set_xticks(range(len(delays)), [f"{delay:g} ms" for delay in delays])
    prompts = len({(each.dataset, each.index) for each in measurements})
    temperatures = " and ".join(sorted({f"{each.temperature:g}" for each in measurements}))
    axes.set_xlabel(f"one-way delay per link\n({prompts} prompts, temperature {temperatures})")
    axes.margins(y=0.1)
    axes.spines[["top", "right"]].set_visible(False)
