"""Count the returns of a machine to its pipeline after which any layers move, beside a changing load.

    python -m benchmarks returning [--homes N] [--absences S,S,S] [--watch-seconds S] [--last-watch-seconds S] [--busy N]

Each home has two equal `dsd-node` on loopback that need each other for the model, each pinned to half of this machine's cores.
They take turns to stop: with SIGTERM for an absence of up to 30 s, and with SIGKILL for a longer one. Busy processes share the
cores of the returning node until it serves. After each return a conversation goes on. The homes run side by side, and the
last watch outlasts the time for which a returning node's speed is not judged. The target is no move. It needs CPU affinity,
which macOS lacks.
"""

import argparse
import asyncio
import json
import socket
import subprocess
import tempfile
from asyncio.subprocess import Process
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

from benchmarks.placement.staying import busy_processes
from dsd_client.client import Client
from dsd_core.cli.child_process import start_child, stop_child
from dsd_core.system.tasks import cancel_all

START_SECONDS, STOP_SECONDS = 300.0, 60.0
SHORT_ABSENCE_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Return:
    absence_seconds: float
    before: list[str]
    """Each node's span before the absence."""
    seen: list[list[str]]
    """The spans that each node has served from the start of the absence to the end of the watch."""

    @property
    def has_moved(self) -> bool:
        return any(span != before for before, spans in zip(self.before, self.seen, strict=True) for span in spans)


class NodeProcess:
    """A node that keeps its data directory and its port across restarts."""

    def __init__(self, directory: Path, cores: list[int], options: Sequence[str]) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._options = f"--data-dir={directory}", f"--listen=127.0.0.1:{listener.getsockname()[1]}", "--json", *options
        self.cores = cores
        self.spans: list[str] = []
        """The span of each ready message."""
        self.join = ""
        self._running: tuple[Process, asyncio.Task[None]] | None = None

    async def start(self, *options: str) -> None:
        """Start the node, and wait until it serves."""
        threads = {"OMP_NUM_THREADS": str(len(self.cores))}
        process = await start_child("dsd_node", "start", *self._options, *options, stdout=subprocess.PIPE, env=threads)
        psutil.Process(process.pid).cpu_affinity(self.cores)
        count, reader = len(self.spans), asyncio.create_task(self._read(process))
        self._running = process, reader
        async with asyncio.timeout(START_SECONDS):
            while len(self.spans) == count:
                if (await asyncio.wait([reader], timeout=0.1))[0]:
                    raise SystemExit("a node has ended")

    async def stop(self, seconds: float = 0.0) -> None:
        """Kill the node, unless it has stopped by itself within `seconds`."""
        running, self._running = self._running, None
        if running:
            process, reader = running
            if not seconds and process.returncode is None:
                process.kill()
            await stop_child(process, seconds or STOP_SECONDS)
            await cancel_all([reader])

    async def _read(self, process: Process) -> None:
        assert process.stdout
        async for line in process.stdout:
            if (message := json.loads(line))["event"] == "ready":
                self.join = message["join"]
                self.spans.append("{}:{}".format(*message["layers"]))


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--memory", default="0.2", help="GiB of each machine: by default, the model needs both")
    parser.add_argument("--sessions", help="of each node; with more, fewer layers fit")
    parser.add_argument("--homes", type=int, default=3)
    parser.add_argument("--absences", default="5,90,5,90,5,270", help="the seconds of each absence in a home")
    parser.add_argument("--watch-seconds", type=float, default=50.0, help="before each absence")
    parser.add_argument("--last-watch-seconds", type=float, default=360.0, help="after the last return")
    parser.add_argument("--busy", type=int, default=2, help="busy processes per core of the returning node")
    given = parser.parse_args(arguments)
    if len(psutil.Process().cpu_affinity()) < 2:
        raise SystemExit("this benchmark needs two cores")
    one_at_a_time = asyncio.Lock()
    with tempfile.TemporaryDirectory() as directory:
        async with asyncio.TaskGroup() as group:
            folders = (Path(directory, str(number)) for number in range(given.homes))
            homes = [group.create_task(_run_home(folder, given, one_at_a_time)) for folder in folders]
    returns = [each for home in homes for each in home.result()]
    table = Table("absence, s", "returns", "with a move", title="Returns of a machine to its pipeline")
    for absence in (*sorted({each.absence_seconds for each in returns}), "all"):
        rows = [each for each in returns if absence in (each.absence_seconds, "all")]
        table.add_row(str(absence).removesuffix(".0"), str(len(rows)), str(sum(each.has_moved for each in rows)))
    Console().print(table)
    for each in (each for each in returns if each.has_moved):
        changes = (" > ".join([before, *spans]) for before, spans in zip(each.before, each.seen, strict=True))
        print(f"after {each.absence_seconds:g} s: {', '.join(changes)}")


async def _run_home(directory: Path, given: argparse.Namespace, one_at_a_time: asyncio.Lock) -> list[Return]:
    """Run one home. Nodes start while they hold `one_at_a_time`, so that the load is that of their own busy processes."""
    cores = psutil.Process().cpu_affinity()
    sides = cores[: len(cores) // 2], cores[-(len(cores) // 2) :]
    options = [f"--model={given.model}", f"--memory={given.memory}", *[f"--sessions={given.sessions}"] * bool(given.sessions)]
    nodes = [NodeProcess(directory / str(number), side, options) for number, side in enumerate(sides)]
    absences, returns = [float(seconds) for seconds in given.absences.split(",")], []
    async with AsyncExitStack() as cleanup:
        for node in nodes:
            cleanup.push_async_callback(node.stop)
        async with one_at_a_time:
            await nodes[0].start("--private")
            await nodes[1].start("--join", nodes[0].join)
        conversation = await _go_on(nodes[0].join, given.model, [1, 2, 3])
        await asyncio.sleep(given.watch_seconds)
        for turn, absence in enumerate(absences):
            node, before, counts = nodes[turn % 2], [each.spans[-1] for each in nodes], [len(each.spans) for each in nodes]
            await node.stop(STOP_SECONDS if absence <= SHORT_ABSENCE_SECONDS else 0.0)
            await asyncio.sleep(absence)
            async with one_at_a_time:
                with busy_processes(given.busy * len(node.cores)) as busy:
                    for process in busy:
                        process.cpu_affinity(node.cores)
                    await node.start()
            conversation = await _go_on(node.join, given.model, conversation)
            await asyncio.sleep(given.watch_seconds if turn + 1 < len(absences) else given.last_watch_seconds)
            returns.append(Return(absence, before, [each.spans[count:] for each, count in zip(nodes, counts, strict=True)]))
    return returns


async def _go_on(join: str, model: str, conversation: list[int]) -> list[int]:
    """Return `conversation` with a few more tokens, which shows that the pipeline serves."""
    async with asyncio.timeout(START_SECONDS), Client([join], model, "none") as client:
        return [*conversation, *(await client.generate(conversation, max_new_tokens=8)).token_ids]
