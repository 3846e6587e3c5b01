"""Connections that send nothing, before and after the TLS handshake."""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dsd_client.cli.emulation.local_swarm import LocalNode, LocalSwarm
from dsd_client.swarm.client import SwarmClient
from dsd_core.network.channels import SERVER_OPTIONS
from testbed.processes import run_to_end
from tests.conftest import TinyModel, eventually
from tests.faults import silent
from tests.faulty_swarm import PROMPT
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("load")

CONNECTIONS = 2000
"""The number of connections of each kind."""
TOKENS = 16
LIMIT_SECONDS = dict(SERVER_OPTIONS)["grpc.server_handshake_timeout_ms"] / 1000
LATE_SECONDS = 1.0
"""How long after the limit a connection may close, on a host that runs nothing else."""
OWN_SLOWDOWN = 2.0
"""The factor by which the test's own processes may delay each other on two cores. It relaxes no bound."""
DEADLINE_SECONDS = 120.0


def _open_files(node: LocalNode) -> int:
    return len(os.listdir(f"/proc/{node.pid}/fd"))


@asynccontextmanager
async def honest_calls(client: SwarmClient, target: TinyModel) -> AsyncIterator[list[float]]:
    """One after the other as long as this lasts, each by a session of its own; how many seconds each took."""
    reference, seconds = target.greedy(PROMPT, TOKENS), list[float]()

    async def call() -> None:
        while True:
            since = time.monotonic()
            reference.assert_same((await client.generate(PROMPT, max_new_tokens=TOKENS)).token_ids)
            seconds.append(time.monotonic() - since)

    calling = asyncio.create_task(call())
    try:
        yield seconds
    finally:
        calling.cancel()
        await asyncio.wait([calling])
        assert calling.cancelled(), "an honest call failed"


def late(seconds: list[float]) -> float:
    return sorted(seconds)[len(seconds) * 99 // 100]


@pytest.mark.wall_time
async def test_silent_connections_are_closed_while_real_requests_succeed(target: TinyModel, tmp_path: Path) -> None:
    """Thousands of connections never start TLS, and thousands more complete it but never send HTTP/2."""
    async with LocalSwarm(str(target), ["0:4"], threads=1) as swarm, swarm_client(swarm.joins, str(target), "none") as client:
        [node] = swarm.nodes
        async with honest_calls(client, target) as calm:
            await asyncio.sleep(2.0)
        before, most = _open_files(node), 0
        async with honest_calls(client, target) as meanwhile:
            saying_nothing = asyncio.create_task(_silent(node.address, tmp_path))
            while not saying_nothing.done():
                most = max(most, _open_files(node) - before)
                await asyncio.sleep(0.05)
        seconds_by_kind, slowdown = await saying_nothing
        print(f"other load relaxes the bounds {slowdown:.1f}-fold")
        for seconds, name in zip(seconds_by_kind, ("before TLS", "after TLS"), strict=True):
            print(f"{len(seconds)} silent {name}: closed after {late(seconds):.2f} s")
            assert len(seconds) == CONNECTIONS
            assert late(seconds) <= LIMIT_SECONDS + slowdown * LATE_SECONDS
        print(f"{most} held at once; {len(meanwhile)} honest calls, {late(meanwhile):.2f} s at most, {late(calm):.2f} s before")
        assert most > CONNECTIONS / 2 / slowdown  # A busy host opens fewer before the first are closed.
        assert len(meanwhile) > 10
        await eventually(lambda: _open_files(node) <= before + 1)


async def _silent(address: str, directory: Path) -> tuple[list[list[float]], float]:
    """A process of its own, so that it does not slow the honest."""
    arguments = (address, str(CONNECTIONS), str(directory))
    done = await run_to_end(sys.executable, "-m", silent.__name__, *arguments, seconds=DEADLINE_SECONDS)
    report = json.loads(done.stdout)
    return report["seconds"], max(1.0, report["slowdown"] / OWN_SLOWDOWN)
