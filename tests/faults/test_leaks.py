"""The resources of abandoned sessions are released, and resource use does not grow."""

import asyncio
import os
import signal
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dsd_client.cli.emulation.local_swarm import LocalNode, LocalSwarm
from dsd_client.swarm.client import SwarmClient
from testbed.processes import KILL, spawn_async
from tests.conftest import TinyModel, eventually
from tests.faults import holder
from tests.faulty_swarm import PROMPT
from tests.ports import free_port
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("load")

SESSIONS = 500
AT_ONCE = 10
WARM_SESSIONS = 100
TOKENS = 16
MEMORY_GROWTH = 1.05
POOL_THREADS = min(32, (os.cpu_count() or 1) + 4)
"""The size of Python's default thread pool. It starts a thread only when all others are busy, which may be late in a run."""


def _open_files(node: LocalNode) -> int:
    return len(os.listdir(f"/proc/{node.pid}/fd"))


def _resident_bytes(node: LocalNode) -> int:
    pages = int(Path(f"/proc/{node.pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _threads(node: LocalNode) -> int:
    return len(os.listdir(f"/proc/{node.pid}/task"))


async def test_sessions_leak_no_memory_threads_files_or_tasks(target: TinyModel) -> None:
    """Hundreds of sessions run, and half of them are abandoned in mid-answer."""
    reference = target.greedy(PROMPT, TOKENS)
    abandoned = 0

    async def use(client: SwarmClient, number: int) -> None:
        nonlocal abandoned
        tokens: list[int] = []
        async for chunk in client.stream(PROMPT, max_new_tokens=TOKENS):
            tokens += chunk.token_ids
            if number % 2:
                abandoned += 1
                return
        reference.assert_same(tokens)

    async def use_many(client: SwarmClient, sessions: int) -> None:
        for first in range(0, sessions, AT_ONCE):
            await asyncio.gather(*(use(client, number) for number in range(first, first + AT_ONCE)))

    async with (
        LocalSwarm(str(target), ["0:2"], threads=1) as first,
        LocalSwarm(str(target), ["2:4"], threads=1, options=[["--join", *first.joins]]) as last,
    ):
        nodes = [*first.nodes, *last.nodes]
        async with swarm_client(first.joins, str(target), "ngram") as client:
            await use_many(client, WARM_SESSIONS)
            await _all_is_free(client)
            tasks = len(asyncio.all_tasks())
            files, threads, resident = ([of(node) for node in nodes] for of in (_open_files, _threads, _resident_bytes))
            await use_many(client, SESSIONS)
            await _all_is_free(client)
            await eventually(lambda: len(asyncio.all_tasks()) <= tasks)
        for node, before in zip(nodes, resident, strict=True):
            print(f"resident: {before >> 10} KiB, then {_resident_bytes(node) >> 10} KiB")
            assert _resident_bytes(node) <= MEMORY_GROWTH * before
        assert all(_threads(node) - before < POOL_THREADS for node, before in zip(nodes, threads, strict=True))
        assert all(_open_files(node) <= before for node, before in zip(nodes, files, strict=True))
        assert abandoned == (WARM_SESSIONS + SESSIONS) // 2


async def _all_is_free(client: SwarmClient) -> None:
    """Returns when every node says so in its record, which it renews now and then."""
    async with asyncio.timeout(60):
        while True:
            peers = await client.peers()
            if all(peer.total_positions and peer.free_positions == peer.total_positions for peer in peers):
                return
            await asyncio.sleep(0.5)


@pytest.mark.parametrize(("end", "promised_seconds"), [(signal.SIGKILL, 1.0), (signal.SIGSTOP, 10.0)])
@pytest.mark.wall_time
async def test_sessions_of_a_killed_or_frozen_client_are_freed_in_time(
    target: TinyModel, tmp_path: Path, end: signal.Signals, promised_seconds: float
) -> None:
    """Nobody else asks meanwhile, since a waiting request would have the idle sessions preempted."""
    metrics = f"127.0.0.1:{free_port()}"
    async with (
        LocalSwarm(str(target), ["0:4"], threads=1, options=[["--metrics", metrics]]) as swarm,
        httpx.AsyncClient(base_url=f"http://{metrics}") as http,
        spawn_async(
            sys.executable, "-m", holder.__name__, *swarm.joins, str(target), str(tmp_path),
            stdout=asyncio.subprocess.PIPE, stop=KILL,
        ) as process,
    ):  # fmt: skip
        assert process.stdout is not None
        assert await process.stdout.readline() == b"holding\n"
        sessions, reserved_bytes = await _held(http)
        assert sessions == holder.SESSIONS
        assert reserved_bytes > 0
        process.send_signal(end)
        since = time.monotonic()
        async with asyncio.timeout(promised_seconds):
            while any(await _held(http)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        print(f"{sessions} sessions free after {time.monotonic() - since:.2f} s")
        async with swarm_client(swarm.joins, str(target), "none", data_dir=tmp_path) as same_key, AsyncExitStack() as stack:
            for _ in range(holder.SESSIONS):
                await stack.enter_async_context(same_key.conversation(positions=holder.TOKENS, speculation="off"))
            assert (await _held(http))[0] == holder.SESSIONS


async def _held(http: httpx.AsyncClient) -> tuple[int, int]:
    """Return a node's open sessions, and their bytes of KV cache."""
    families = text_string_to_metric_families((await http.get("/metrics")).text)
    values = {sample.name: sample.value for family in families for sample in family.samples}
    return int(values["dsd_node_sessions"]), int(values["dsd_node_reserved_kv_bytes"])
