"""Print measurements as Markdown tables."""

from collections.abc import Sequence

from benchmarks.real_models.results import SETTINGS, Measurement, divergences, summarise

COLUMNS = (
    "delay", "mode".ljust(17), "requests", "TPOT ms", "x off", "x blocking", "x ngram", "worst x off", "TTFT / off", "wasted",
)  # fmt: skip


def print_report(title: str, measurements: Sequence[Measurement]) -> None:
    """Print a table for each setting, and for live ones whether all modes gave the same text."""
    for setting, description in SETTINGS.items():
        selected = [each for each in measurements if each.setting == setting]
        if not selected:
            continue
        datasets = ", ".join(sorted({each.dataset for each in selected}))
        temperatures = ", ".join(sorted({f"{each.temperature:g}" for each in selected}))
        print(f"\n{title}: {description}; {datasets}; temperature {temperatures}\n")
        _print_table(selected)
        if description.startswith("live"):
            _print_divergences(selected)


def _print_table(measurements: Sequence[Measurement]) -> None:
    rows = [COLUMNS, ["-" * len(column) for column in COLUMNS]]
    for delay in sorted({each.delay_ms for each in measurements}):
        for row in summarise(each for each in measurements if each.delay_ms == delay):
            ratios = (row.speedup, row.over_blocking, row.over_ngram, row.worst_speedup, row.ttft_ratio, row.wasted_rows)
            figures = ["" if ratio is None else f"{ratio:.2f}" for ratio in ratios]
            rows.append([f"{delay:g} ms", str(row.mode), str(row.requests), f"{row.tpot_ms:.1f}", *figures])
    for cells in rows:
        print("|", " | ".join(cell.ljust(len(column)) for cell, column in zip(cells, COLUMNS, strict=True)), "|")


def _print_divergences(measurements: Sequence[Measurement]) -> None:
    found = divergences(measurements)
    requests = {each.request for each in measurements}
    same = requests - {each.request for each, _ in found}
    print(f"\nSame text in every mode and at every delay: {len(same)} of {len(requests)} requests.")
    for each, position in found:
        request = f"{each.dataset} {each.index} at temperature {each.temperature:g}"
        print(f"- {request}: {each.mode} at {each.delay_ms:g} ms differs from token {position} on")
