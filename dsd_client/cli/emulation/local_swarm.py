"""Run a swarm of node processes on this machine, for demos, tests and benchmarks."""

import asyncio
import json
import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import IO

from dsd_core.cli.child_process import start_child, stop_child
from dsd_core.errors import DsdError, TimedOut
from dsd_core.network.seeds import Seeds
from dsd_core.system.tasks import cancel_all

START_SECONDS = 120.0
"""Seconds that a node may take until it is ready, by default."""
STOP_SECONDS = 5.0
"""Seconds that a node may take to end before it is killed."""


@dataclass(slots=True)
class LocalNode:
    """A `dsd-node` process that has reported that it is ready."""

    process: asyncio.subprocess.Process
    address: str
    join: str
    """The node's join token, which holds its address and public key."""
    layers: range
    log: IO[bytes]

    @property
    def pid(self) -> int:
        return self.process.pid


class LocalSwarm:
    """A local pipeline with one node process per span. Use `async with`; exiting stops every process.

    `spans` are `--layers` values, and `threads` is the thread count per node. `options` holds extra command-line arguments for
    each node, and `program` is the module to run.
    """

    def __init__(
        self,
        model: str | os.PathLike[str],
        spans: Sequence[str],
        *,
        threads: int | None = None,
        options: Sequence[Sequence[str]] = (),
        program: str = "dsd_node",
        start_seconds: float = START_SECONDS,
    ) -> None:
        self._model = os.fspath(model)
        self._spans = spans
        self._options = options or [()] * len(spans)
        self._program = program
        self._start_seconds = start_seconds
        self._threads = threads or max(1, (os.cpu_count() or 1) // len(spans))
        self._keys = tempfile.TemporaryDirectory(prefix="dsd-")
        self.nodes: list[LocalNode] = []

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    @property
    def joins(self) -> list[str]:
        """A join token for each node."""
        return [node.join for node in self.nodes]

    @property
    def peers(self) -> list[str]:
        """The nodes' ids, for a client's `trust`: the list in the user's settings cannot name them."""
        return [peer for _, peer in Seeds.parse(self.joins).peers if peer]

    async def __aenter__(self) -> "LocalSwarm":
        starts = [asyncio.create_task(self._start(index, span)) for index, span in enumerate(self._spans)]
        try:
            ended, _ = await asyncio.wait(starts, return_when=asyncio.FIRST_EXCEPTION)
            for start in ended:
                start.result()
        except BaseException:
            await _abandon(starts)
            self._keys.cleanup()
            raise
        self.nodes = [start.result() for start in starts]
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*map(_stop, self.nodes))
        self._keys.cleanup()

    async def _start(self, index: int, span: str) -> LocalNode:
        # Closed with the node, not at the end of this function.
        log = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            return await self._run(index, span, log)
        except BaseException:
            log.close()
            raise

    async def _run(self, index: int, span: str, log: IO[bytes]) -> LocalNode:
        arguments = ["--model", self._model, "--layers", span, "--listen", "127.0.0.1:0", "--json"]
        arguments += ["--data-dir", f"{self._keys.name}/{index}", *self._options[index]]
        # Benchmarks repeat prompts and must prefill each time, so prefix caching is off unless `options` enables it.
        env = {"OMP_NUM_THREADS": str(self._threads), "DSD_KEEP": "0", "DSD_NO_PORT_MAPPING": "1"}
        # The nodes must not join the user's swarm. A space is an empty list, whereas "" would let config.toml name one.
        env["DSD_JOIN"] = " "
        process = await start_child(self._program, "start", *arguments, stdout=asyncio.subprocess.PIPE, stderr=log, env=env)
        try:
            return await _ready(process, log, self._start_seconds)
        except BaseException:
            await stop_child(process, STOP_SECONDS)
            raise


async def _abandon(starts: Sequence[asyncio.Task[LocalNode]]) -> None:
    """End every process, whether it is ready or not."""
    ended = await cancel_all(starts)
    await asyncio.gather(*(_stop(node) for node in ended if isinstance(node, LocalNode)))


async def _ready(process: asyncio.subprocess.Process, log: IO[bytes], seconds: float) -> LocalNode:
    assert process.stdout is not None
    try:
        async with asyncio.timeout(seconds):
            line = await process.stdout.readline()
    except TimeoutError:
        raise TimedOut(f"a node was not ready after {seconds:.0f} s", "the machine may be overloaded") from None
    if not line:
        raise DsdError(f"a node did not start: {_last_line(log)}")
    ready = json.loads(line)
    return LocalNode(process, ready["address"], ready["join"], range(*ready["layers"]), log)


async def _stop(node: LocalNode) -> None:
    await stop_child(node.process, STOP_SECONDS)
    node.log.close()


def _last_line(log: IO[bytes]) -> str:
    log.seek(0)
    lines = log.read().decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else "its log is empty"


def spans(num_layers: int, nodes: int) -> list[str]:
    """Split `num_layers` layers into `nodes` nearly equal spans, formatted as START:STOP."""
    cuts = [round(index * num_layers / nodes) for index in range(nodes + 1)]
    return [f"{start}:{stop}" for start, stop in pairwise(cuts)]
