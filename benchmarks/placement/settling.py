"""Measure how soon live nodes of unequal speeds settle after the last one starts.

    python -m benchmarks settling [--homes NAME,NAME] [--quiet-seconds S]

The nodes, their gossip, speed tests and moves are real, and share one process. They serve a model of 36 layers with random
weights from the disk, and sleep to emulate a CPU (8 ms per layer) or a GPU (0.4 ms). Two users ask without a pause from the
moment that the model is served until ten seconds after the last start, since a move for speed waits for an idle swarm.
A home has settled at its last move if none follows for --quiet-seconds.
"""

import argparse
import asyncio
import io
import json
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from rich.console import Console
from rich.table import Table

from benchmarks.emulation.random_gguf import write_random_model
from benchmarks.emulation.slow_runtime import device, emulated_devices
from dsd_client import Client
from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.gguf.format import Value
from dsd_core.tasks import cancel_all
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.sizing import SESSIONS, Sizing

LAYERS = 36
CPU, GPU = 0.008, 0.0004
HOMES = {
    "cpu30+gpu24": ((CPU, 30), (GPU, 24)),
    "cpu36+gpu24": ((CPU, 36), (GPU, 24)),
    "cpu30+cpu8+gpu12+gpu18": ((CPU, 30), (1.5 * CPU, 8), (2 * GPU, 12), (GPU, 18)),
}
"""The seconds per layer of each machine and the layers that it fits, in the order of joining."""
PROMPT, NEW_TOKENS, USERS = [40, 41, 42, 43], 8, 2
SIZING = Sizing(min_sessions=SESSIONS)
"""Every span then has the whole context, so that speed alone decides the split."""
BUSY_SECONDS, LIMIT_SECONDS = 10.0, 600.0
LOOPBACK = Address("127.0.0.1", 0)


@dataclass(slots=True)
class Outcome:
    spans: list[range] = field(default_factory=list)
    settled_seconds: float = 0.0
    token_seconds: float = 0.0
    """The time per token of a lone request at the end."""
    request_seconds: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class ReadyMessages(io.StringIO):
    """Takes the place of the nodes' standard output."""

    def __init__(self) -> None:
        super().__init__()
        self.latest: dict[str, dict[str, Any]] = {}
        """The latest ready message of each node, in the order of their first."""
        self.changed_at = 0.0

    def write(self, text: str) -> int:
        if text.strip():
            message = json.loads(text)
            self.latest[message["peer_id"]], self.changed_at = message, time.monotonic()
        return len(text)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--homes", default=",".join(HOMES))
    parser.add_argument("--quiet-seconds", type=float, default=120.0)
    given = parser.parse_args(arguments)
    columns = "home", "layers", "settled after, s", "ms per token", "requests", "failed", "slowest, s"
    table = Table(*columns, title="Settling (emulated speeds, random weights)")
    for name in given.homes.split(","):
        outcome = await run_home(HOMES[name], given.quiet_seconds)
        spans = " ".join(f"{span.start}:{span.stop}" for span in outcome.spans)
        times = f"{outcome.settled_seconds:.1f}", f"{1000 * outcome.token_seconds:.0f}"
        counts = len(outcome.request_seconds), len(outcome.failures)
        table.add_row(name, spans, *times, *map(str, counts), f"{max(outcome.request_seconds):.1f}")
        for failure in set(outcome.failures):
            print(f"{name}: {failure}")
    Console(width=128).print(table)


async def run_home(machines: Sequence[tuple[float, int]], quiet_seconds: float) -> Outcome:
    """Start `machines` one after another, each once the one before is ready, and wait until they have settled."""
    outcome, ready = Outcome(), ReadyMessages()
    nodes: list[asyncio.Task[None]] = []
    users: list[asyncio.Task[None]] = []
    async with asyncio.timeout(LIMIT_SECONDS + quiet_seconds), AsyncExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="dsd-")))
        cleanup.enter_context(mock.patch("dsd_core.gguf.span_files.root", return_value=folder / "spans"))
        cleanup.enter_context(emulated_devices())
        cleanup.enter_context(redirect_stdout(ready))
        cleanup.push_async_callback(cancel_all, nodes)
        model = await asyncio.to_thread(write_model, folder / "model.gguf")
        size = (await asyncio.to_thread(plan_serving, model, "cpu", "auto", None, (), sizing=SIZING)).size

        async def wait() -> None:
            await asyncio.wait(nodes, timeout=0.1)
            for task in (*nodes, *users):
                if task.done():
                    task.result()

        client, started_at = None, 0.0
        for count, (layer_seconds, layers) in enumerate(machines, start=1):
            memory = max(size.span_bytes(range(start, start + layers)) for start in (0, LAYERS - layers))
            seeds = [message["join"] for message in ready.latest.values()]
            config = NodeConfig(
                model, None, LOOPBACK, device=device(layer_seconds), json=True, memory=memory, join=seeds[:1], sizing=SIZING
            )
            started_at = time.monotonic()
            nodes.append(asyncio.create_task(serve(config)))
            while len(ready.latest) < count:
                await wait()
            if client is None and sum(layers for _, layers in machines[:count]) >= LAYERS:
                client = await cleanup.enter_async_context(Client([next(iter(ready.latest.values()))["join"]], model, "none"))
                users += [asyncio.create_task(_ask_forever(client, outcome)) for _ in range(USERS)]
                cleanup.push_async_callback(cancel_all, users)
        busy_until = time.monotonic() + BUSY_SECONDS
        while time.monotonic() < busy_until:
            await wait()
        await cancel_all(users)
        users.clear()
        while time.monotonic() < max(ready.changed_at, busy_until) + quiet_seconds:
            await wait()
        assert client is not None
        outcome.spans = [range(*message["layers"]) for message in ready.latest.values()]
        outcome.settled_seconds = ready.changed_at - started_at
        outcome.token_seconds = statistics.median([await _ask(client) / NEW_TOKENS for _ in range(3)])
    return outcome


async def _ask_forever(client: Client, outcome: Outcome) -> None:
    while True:
        try:
            outcome.request_seconds.append(await _ask(client))
        except DsdError as error:
            outcome.failures.append(str(error))
            await asyncio.sleep(0.1)


async def _ask(client: Client) -> float:
    """Return the seconds that one request takes."""
    began = time.monotonic()
    result = await client.generate(PROMPT, max_new_tokens=NEW_TOKENS)
    assert list(result.token_ids) == list(range(PROMPT[-1] + 1, PROMPT[-1] + 1 + NEW_TOKENS)), "the model counts upwards"
    return time.monotonic() - began


def write_model(path: Path) -> str:
    settings: dict[str, Value] = {
        "block_count": LAYERS,
        "context_length": 512,
        "embedding_length": 256,
        "feed_forward_length": 256,
        "attention.head_count": 4,
        "attention.head_count_kv": 4,
        "attention.layer_norm_rms_epsilon": 1e-5,
    }
    write_random_model(path, "llama", settings, vocab_size=320)
    return str(path)
