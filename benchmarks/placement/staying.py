"""Count the moves of two equal machines after a switch of model, while busy processes change sides.

    python -m benchmarks staying [--models A B] [--memory GIB] [--seconds S] [--spell-seconds S] [--busy N]

Two `dsd up` on loopback stand for the machines, each pinned to half of this machine's cores. The busy processes run on one of
those halves, and change to the other after each spell. They start before `dsd use B`, and one user asks once per spell. The
target is no move. It needs CPU affinity, which macOS lacks.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import psutil
from rich.console import Console
from rich.table import Table

from benchmarks.serving.switch import MODELS, two_machines
from dsd_core.system.tasks import in_background
from testbed.machines.homes import STEP_SECONDS, use
from testbed.processes import KILL, spawn

HOMES = "founder", "other"
QUESTION = {"messages": [{"role": "user", "content": "Tell a story."}], "max_tokens": 16}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs=2, default=MODELS, metavar=("A", "B"), help="the two models")
    parser.add_argument("--memory", default="0.7", help="GiB of each machine: by default, B needs both")
    parser.add_argument("--seconds", type=float, default=600.0, help="how long to watch after the switch")
    parser.add_argument("--spell-seconds", type=float, default=30.0)
    parser.add_argument("--busy", type=int, default=3, help="busy processes per core of a side")
    given = parser.parse_args(arguments)
    cores = psutil.Process().cpu_affinity()
    if len(cores) < 2:
        raise SystemExit("this benchmark needs two cores")
    sides = cores[: len(cores) // 2], cores[-(len(cores) // 2) :]
    with tempfile.TemporaryDirectory() as directory:
        async with two_machines(Path(directory), given.models[0], given.memory) as (url, _):
            for home, side in zip(HOMES, sides, strict=True):
                _pin(Path(directory, home), side)
            with busy_processes(given.busy * len(sides[0])) as busy:
                async with in_background(_change_sides(busy, sides, given.spell_seconds)):
                    await use(Path(directory, HOMES[0]), given.models[1])
                    async with in_background(_ask_now_and_then(url, given.spell_seconds)):
                        spans = await _watch_spans(url, given.seconds)
    table = Table("layers after the switch", "at the end", "moves", title=f"Two equal machines for {given.seconds:.0f} s")
    first, last = (" ".join(sorted(each[index] for each in spans.values())) for index in (0, -1))
    table.add_row(first, last, str(sum(len(each) - 1 for each in spans.values())))
    Console(width=128).print(table)


def _pin(home: Path, cores: list[int]) -> None:
    """Pin every thread of the `dsd up` of `home`, and of its descendants. Later ones inherit that."""
    # Unlike `cmdline`, `as_dict` does not raise for a child that has ended and is not reaped yet.
    commands = {child: child.as_dict(["cmdline"], ad_value=[])["cmdline"] for child in psutil.Process().children()}
    up = next(child for child, command in commands.items() if f"--data-dir={home}" in command)
    for process in (up, *up.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            for pid in [thread.id for thread in process.threads()] if sys.platform == "linux" else [process.pid]:
                with suppress(psutil.NoSuchProcess):
                    psutil.Process(pid).cpu_affinity(cores)


@contextmanager
def busy_processes(count: int) -> Iterator[list[psutil.Process]]:
    with ExitStack() as cleanup:
        command = [sys.executable, "-S", "-c", "while True: pass"]
        yield [psutil.Process(cleanup.enter_context(spawn(command, stop=KILL)).pid) for _ in range(count)]


async def _change_sides(busy: Sequence[psutil.Process], sides: Sequence[list[int]], spell_seconds: float) -> None:
    for side in itertools.cycle(sides):
        for process in busy:
            process.cpu_affinity(side)
        await asyncio.sleep(spell_seconds)


async def _ask_now_and_then(url: str, pause_seconds: float) -> None:
    async with httpx.AsyncClient(timeout=STEP_SECONDS, trust_env=False) as http:
        while True:
            (await http.post(f"{url}/v1/chat/completions", json=QUESTION)).raise_for_status()
            await asyncio.sleep(pause_seconds)


async def _watch_spans(url: str, seconds: float) -> dict[str, list[str]]:
    """Return the spans that each node holds in turn, by peer id."""
    spans: dict[str, list[str]] = {}
    until = time.monotonic() + seconds
    async with httpx.AsyncClient(timeout=STEP_SECONDS, trust_env=False) as http:
        while time.monotonic() < until:
            peers = (await http.get(f"{url}/v1/dsd/swarm")).json().get("peers", ())
            for peer in (peer for peer in peers if peer["layers"]):
                span, held = "{}:{}".format(*peer["layers"]), spans.setdefault(peer["peer_id"], [])
                if held[-1:] != [span]:
                    held.append(span)
            await asyncio.sleep(2.0)
    return spans
