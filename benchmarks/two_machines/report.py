"""The table of a run: each system's figures, and DSD's speed relative to the best setting of RPC."""

from collections.abc import Sequence
from dataclasses import dataclass
from operator import truediv
from statistics import geometric_mean, median

from rich.console import Console
from rich.table import Table

from benchmarks.real_models.intervals import mean_ratio
from benchmarks.two_machines.requests import Timing
from testbed.workload import WIDTH

DSD, PLAIN = "DSD", "DSD plain"


@dataclass(frozen=True, slots=True)
class Task:
    """A request that all systems get in turn. `kind` is that of the prompt."""

    kind: str
    index: int
    temperature: float


@dataclass(frozen=True, slots=True)
class Result:
    system: str
    task: Task
    timing: Timing


def print_report(results: Sequence[Result]) -> None:
    """Print a row for each kind of request, with medians. A row of several kinds has the geometric mean of theirs."""
    results = [each for each in results if each.timing.tokens > 1]
    systems = list(dict.fromkeys(each.system for each in results))
    table = Table("TPOT, ms", *systems, "the best RPC", "DSD's speed over it")
    rows = {kind: [each for each in results if each.task.kind == kind] for kind in _kinds(results)}
    if len(temperatures := {each.task.temperature for each in results}) > 1:
        for temperature in sorted(temperatures):
            rows[f"temperature {temperature:g}"] = [each for each in results if each.task.temperature == temperature]
    for name, selected in (rows | {"all": results} if len(rows) > 1 else rows).items():
        figures = {system: figure(selected, system) for system in systems}
        rivals = [system for system in systems if figures[system] and system.startswith("RPC")]
        best = min(rivals, key=figures.__getitem__, default="")
        cells = [f"{value:.3g}" if value else "" for value in figures.values()]
        table.add_row(name, *cells, best, f"{figures[best] / figures[DSD]:.2f}" if best else "")
    Console(width=WIDTH + sum(map(len, systems))).print(table)
    _print_against_rpc(results)
    _print_against_plain(results)
    print(f"The most that the hypervisor stole during a request: {max(each.timing.steal for each in results):.1%}")


def figure(results: Sequence[Result], system: str) -> float:
    """Return the geometric mean over the kinds of a system's median TPOT in ms, or 0 if it was not asked."""
    own = [each for each in results if each.system == system]
    values = [(each.task.kind, 1000 * each.timing.tpot) for each in own]
    medians = [median(value for of, value in values if of == kind) for kind in _kinds(own)]
    return geometric_mean(medians) if medians else 0.0


def _kinds(results: Sequence[Result]) -> list[str]:
    return list(dict.fromkeys(each.task.kind for each in results))


def _print_against_rpc(decoded: Sequence[Result]) -> None:
    """Print the geometric means of the requests' times, on DSD and on the setting of RPC that is best for each time."""
    timings = {(each.system, each.task): each.timing for each in decoded}
    rivals = sorted({system for system, _ in timings if system.startswith("RPC")})
    tasks = [task for system, task in timings if system == DSD and all((rival, task) in timings for rival in rivals)]
    if not (rivals and tasks):
        return
    lengths = {task: timings[DSD, task].tokens for task in tasks}
    for name in ("TPOT", "TTFT", "whole turn"):
        own_ms = [_times_ms(timings[DSD, task], lengths[task])[name] for task in tasks]
        rivals_ms = {rival: [_times_ms(timings[rival, task], lengths[task])[name] for task in tasks] for rival in rivals}
        means = {rival: geometric_mean(each) for rival, each in rivals_ms.items()}
        best = min(means, key=means.__getitem__)
        speed, low, high = mean_ratio(list(map(truediv, rivals_ms[best], own_ms)))
        times = f"{geometric_mean(own_ms):.1f} ms, and {means[best]:.1f} with {best}"
        ratio = f"{speed:.2f} times the speed (95 %: {low:.2f} to {high:.2f})"
        print(f"Over {len(tasks)} requests, DSD's {name} is {times}: {ratio}.")
        if len(rivals) > 1:
            print("  All settings:", ", ".join(f"{rival} {mean:.1f}" for rival, mean in means.items()))


def _times_ms(timing: Timing, tokens: int) -> dict[str, float]:
    """Return a request's times by their names. Answers differ in length, so the whole turn is that of `tokens` tokens."""
    turn = timing.ttft + (tokens - 1) * timing.tpot
    return {"TPOT": 1000 * timing.tpot, "TTFT": 1000 * timing.ttft, "whole turn": 1000 * turn}


def _print_against_plain(results: Sequence[Result]) -> None:
    plain = {each.task: each.timing for each in results if each.system == PLAIN}
    pairs = [(each.timing, plain[each.task]) for each in results if each.system == DSD and each.task in plain]
    if pairs:
        worst = min(other.tpot / own.tpot for own, other in pairs)
        same = sum(own.text.startswith(other.text) for own, other in pairs)
        print(f"The worst request had {worst:.2f} times the speed of plain decoding. {same} of {len(pairs)} texts agree.")
