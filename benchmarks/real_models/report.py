"""Print measurements as a Markdown table."""

from collections.abc import Sequence

from benchmarks.real_models.results import Measurement, divergences, summarise

COLUMNS = (
    "delay",
    "mode".ljust(21),
    "requests",
    "TPOT ms",
    "x off",
    "x blocking",
    "x RPC",
    "worst x off",
    "TTFT / off",
    "wasted",
)


def print_report(title: str, measurements: Sequence[Measurement]) -> None:
    """Print the table, and whether all modes gave the same text."""
    datasets = ", ".join(sorted({each.dataset for each in measurements}))
    temperatures = ", ".join(sorted({f"{each.temperature:g}" for each in measurements}))
    print(f"\n{title}; {datasets}; temperature {temperatures}\n")
    rows = [COLUMNS, ["-" * len(column) for column in COLUMNS]]
    for delay in sorted({each.delay_ms for each in measurements}):
        for row in summarise(each for each in measurements if each.delay_ms == delay):
            ratios = (row.speedup, row.over_blocking, row.over_rpc, row.worst_speedup, row.ttft_ratio, row.wasted_rows)
            figures = ["" if ratio is None else f"{ratio:.2f}" for ratio in ratios]
            rows.append([f"{delay:g} ms", str(row.mode), str(row.requests), f"{row.tpot_ms:.1f}", *figures])
    for cells in rows:
        print("|", " | ".join(cell.ljust(len(column)) for cell, column in zip(cells, COLUMNS, strict=True)), "|")

    found = divergences(measurements)
    requests = {each.request for each in measurements}
    same = requests - {each.request for each, _ in found}
    print(f"\nSame text in every mode and at every delay: {len(same)} of {len(requests)} requests.")
    for each, position in found:
        request = f"{each.dataset} {each.index} at temperature {each.temperature:g}"
        print(f"- {request}: {each.mode} at {each.delay_ms:g} ms differs from token {position} on")
