"""Measure the CPU time and the peak memory of every feature through each interface, at a usual size and at ten times that.

    python -m benchmarks features [PATTERN ...] [--llama-server PROGRAM]

A pattern such as 'tools*' or '*/sdk' selects rows, and --list names them. It needs Linux.

One node serves a model that costs next to nothing, without speculation, so that every token is a chunk. Only `embed` and
`rerank` have real models, which they download. The times cover the interface's process with its children: the gateway, a
command, or this process. The node's time, and that of llama-server with the same model, are for the larger size. Memory is the
peak beyond what the processes held before. After a warm-up, each figure is the least of up to three runs on new texts.
A job whose result is wrong has no figures, and fails the command.
"""

import argparse
import sys
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import count
from random import Random

from benchmarks.features.rig import Rig, Run, WrongResult
from benchmarks.features.rows import ROWS, Row

GROWTH = 10
MAX_RUNS = 3
ENOUGH_SECONDS = 0.4
"""A job is not repeated once its runs at one size have cost this much."""
COLUMNS = "row", "usual size", "ms", f"ms at {GROWTH}x", "ratio", "MiB", "node, ms", "llama-server, ms"
_seeds = count()


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN")
    parser.add_argument("--skip", nargs="+", default=[], metavar="PATTERN", help="leave these rows out")
    parser.add_argument("--llama-server", metavar="PROGRAM", help="also time this, where it does the same job")
    parser.add_argument("--list", action="store_true", help="only print the rows' names")
    parser.add_argument("--check", action="store_true", help="only run each job once at its usual size, to check its result")
    given = parser.parse_args(arguments)
    rows = [row for row in ROWS if _matches(row, given.patterns) and not _matches(row, given.skip)]
    if not rows:
        parser.error("no row has such a name; --list prints them")
    if given.list:
        return print(*(row.name for row in rows), sep="\n")
    wrong = []
    print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
    async with Rig(given.llama_server) as rig:
        for row in rows:
            try:
                cells = await _measure(rig, row, has_rival=row.has_rival and bool(given.llama_server), is_check=given.check)
            except WrongResult as error:
                wrong.append(row.name)
                print(f"{row.name} has a wrong result: {error}", file=sys.stderr)
            else:
                print(f"| `{row.name}` | {' | '.join(cells + [''] * (len(COLUMNS) - 1 - len(cells)))} |", flush=True)
    if wrong:
        sys.exit(f"wrong results: {', '.join(wrong)}")


def _matches(row: Row, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(row.name, pattern) for pattern in patterns)


async def _measure(rig: Rig, row: Row, *, has_rival: bool, is_check: bool) -> list[str]:
    """Return a row's cells after its name, without the empty ones at the end."""
    size = f"{row.size:,} {row.unit}" if row.size else ""
    warm_up = await _run(rig, row, row.size)
    if has_rival:
        await _run(rig, row, row.size, is_rival=True)
    if is_check:
        return [size, _milliseconds(warm_up.cost.seconds)]
    runs = await _repeated(rig, row, row.size)
    usual = min(run.cost.seconds for run in runs)
    if not row.size:
        return [size, _milliseconds(usual), "", "", str(runs[-1].cost.added_bytes >> 20)]
    runs = await _repeated(rig, row, GROWTH * row.size)
    large = min(run.cost.seconds for run in runs)
    added_bytes = max(run.cost.added_bytes for run in runs)
    node = [run.node_cost.seconds for run in runs if run.node_cost]
    rival = [run.cost.seconds for run in await _repeated(rig, row, GROWTH * row.size, is_rival=True)] if has_rival else []
    others = (_milliseconds(min(seconds)) if seconds else "" for seconds in (node, rival))
    return [size, _milliseconds(usual), _milliseconds(large), f"{large / usual:.1f}", str(added_bytes >> 20), *others]


async def _repeated(rig: Rig, row: Row, size: int, *, is_rival: bool = False) -> list[Run]:
    runs: list[Run] = []
    while len(runs) < MAX_RUNS and sum(run.all_seconds for run in runs) < ENOUGH_SECONDS:
        runs.append(await _run(rig, row, size, is_rival=is_rival))
    return runs


async def _run(rig: Rig, row: Row, size: int, *, is_rival: bool = False) -> Run:
    run = Run(rig, size, Random(next(_seeds)), is_rival)
    try:
        await row.job(run)
    except Exception as error:  # A timeout or an answer of another shape must not lose the later rows.
        cause = error if isinstance(error, WrongResult) else repr(error)
        raise WrongResult(f"at {size} {row.unit}{' of llama-server' if is_rival else ''}: {cause}") from None
    return run


def _milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:,.{int(seconds < 0.01)}f}"
