"""Print measurements as Markdown tables."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import geometric_mean

from benchmarks.real_models.intervals import dataset_groups, mean_ratio
from benchmarks.real_models.results import OFF, SETTINGS, Measurement, by_mode, divergences, speedups, summarise

COLUMNS = (
    "delay", "mode".ljust(21), "requests", "TPOT ms", "x off", "x blocking", "x ngram", "x RPC", "worst x off", "TTFT / off",
    "wasted",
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
            _print_adaptive(selected)
            _print_divergences(selected)


def print_replay_errors(measurements: Sequence[Measurement], setting: str) -> None:
    """Print how far the replays of `setting` are from the live results of the same requests."""
    for delay in sorted({each.delay_ms for each in measurements}):
        at_delay = [each for each in measurements if each.delay_ms == delay]
        live, replayed = (by_mode(each for each in at_delay if each.setting == name) for name in ("live", setting))
        factors = {mode: geometric_mean(found) for mode in live if (found := speedups(live[mode], replayed.get(mode, {})))}
        for mode, factor in factors.items():
            of_speedup = f", its speed-up by {factors[OFF] / factor - 1:+.0%}" if OFF in factors and mode != OFF else ""
            print(f"{delay:g} ms, {mode}: the replayed TPOT is off by {factor - 1:+.0%}{of_speedup}")


def _print_adaptive(measurements: Sequence[Measurement]) -> None:
    datasets = sorted({each.dataset for each in measurements})
    for delay in sorted({each.delay_ms for each in measurements}):
        for group in dataset_groups(datasets):
            modes = by_mode(each for each in measurements if each.delay_ms == delay and each.dataset in group)
            for mode in modes:
                if mode.is_adaptive and (ratios := speedups(modes[mode], modes.get(replace(mode, is_adaptive=False), {}))):
                    ratio, low, high = mean_ratio(ratios)
                    print(
                        f"{delay:g} ms, {' and '.join(group)}: {mode} is {ratio:.2f} times as fast as exact "
                        f"(95 % interval {low:.2f} to {high:.2f}, {len(ratios)} requests)"
                    )


def _print_table(measurements: Sequence[Measurement]) -> None:
    rows = [COLUMNS, ["-" * len(column) for column in COLUMNS]]
    for delay in sorted({each.delay_ms for each in measurements}):
        for row in summarise(each for each in measurements if each.delay_ms == delay):
            speeds = (row.speedup, row.over_blocking, row.over_ngram, row.over_rpc, row.worst_speedup)
            ratios = (*speeds, row.ttft_ratio, row.wasted_rows)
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
