"""Nodes that are killed or terminated during requests. tests/faults/ repeats this many times."""

import asyncio
import os
import signal

import pytest

from dsd_client.cli.emulation.local_swarm import LocalNode
from dsd_core.errors import NoPeers
from tests.conftest import TinyModel
from tests.faulty_swarm import PROMPT, FaultySwarm, Reader
from tests.swarm_client import swarm_client

TOKENS = 80


async def told(node: LocalNode) -> int:
    """The exit code of a node that is told to stop."""
    os.kill(node.pid, signal.SIGTERM)
    async with asyncio.timeout(20):
        return await node.process.wait()


async def test_requests_fail_over_from_killed_and_terminated_nodes_until_none_is_left(target: TinyModel, monkeypatch) -> None:
    """Each half of the model has two nodes. One gets SIGKILL, one SIGTERM, and a third SIGTERM twice."""
    reference = target.greedy(PROMPT, TOKENS)
    async with FaultySwarm(str(target)) as swarm:
        async with swarm_client(swarm.joins, str(target), "none", timeout=60) as client:
            reader, stopping = Reader(client, pace_seconds=0.01), list[asyncio.Task[int]]()

            async def kill_the_first() -> None:
                await swarm.kill(swarm.serving(reader.route)[0])

            async def stop_the_last() -> None:
                stopping.append(asyncio.create_task(told(swarm.serving(reader.route)[1])))

            killed = await reader.read(TOKENS, fault=kill_the_first, at_token=3, standby=1)
            stopped = await reader.read(TOKENS, fault=stop_the_last, at_token=3, speculation="off")
            for watched in (killed, stopped):
                reference.assert_same(watched.result.token_ids)
                assert watched.result.stats.reroutes == 1
            assert await stopping[0] == 0

        monkeypatch.setattr("dsd_core.planning.absence.MAX_ABSENCE_SECONDS", 0.01)
        async with swarm_client(swarm.joins, str(target), "none") as client:
            reader = Reader(client, pace_seconds=0.01)

            async def tell_twice() -> None:
                node, following = swarm.serving(reader.route)
                os.kill(following.pid, signal.SIGSTOP)  # for the answer would be complete before the node is gone
                os.kill(node.pid, signal.SIGTERM)
                await asyncio.sleep(0.3)
                assert node.process.returncode is None, "its session could not move, and has time to"
                assert await told(node) == 0
                os.kill(following.pid, signal.SIGCONT)

            with pytest.raises(NoPeers) as caught:
                await reader.read(TOKENS, fault=tell_twice, at_token=2, speculation="off")
            assert len(caught.value.token_ids) >= 2
            assert list(caught.value.token_ids) == reference.token_ids[: len(caught.value.token_ids)]
