"""Answers of 128 tokens while nodes are killed, frozen, blocked, cut off and shut down."""

import asyncio
import os
import random
import signal
import statistics
from collections.abc import Awaitable, Callable

import pytest

from dsd_client.cli.emulation.link import Way
from dsd_client.cli.emulation.local_swarm import LocalNode
from tests import blockable_node
from tests.conftest import TinyModel
from tests.faults.promises import BLOCKED_SECONDS, KILLED_SECONDS, SILENT_SECONDS
from tests.faulty_swarm import PROMPT, FaultySwarm, LinkedFaultySwarm, Reader
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("failover")

TOKENS = 128
ANSWERS = count(16, 16, 100)
READERS = 4
KILLS = count(16, 16, 100)
KILL_EVERY_SECONDS = 5.0
PACE_SECONDS = 0.17
"""After what a reader has read: whoever was killed has to start again meanwhile."""
FAULTS = count(4, 4, 20)
"""Four hit the first and the last stage, each with and without a standby lane."""
QUICK_SECONDS, SLOW_SECONDS = 0.005, 0.04
"""A hop's delays. A first stage that is mute still passes frames on: nobody need notice until a ping has
no answer, six seconds later, and the answer must last so long."""


async def test_every_answer_is_exact_while_nodes_are_killed(target: TinyModel) -> None:
    """A serving node is killed and restarted every five seconds. Half of the sessions have a standby lane."""
    reference = target.greedy(PROMPT, TOKENS)
    async with FaultySwarm(str(target)) as swarm, swarm_client(swarm.joins, str(target), "none", timeout=120) as client:
        readers = [Reader(client, PACE_SECONDS) for _ in range(READERS)]
        reroutes: list[int] = []
        hits: list[int] = []
        chance = random.Random(1)

        async def ask(reader: Reader, standby: int) -> None:
            while len(reroutes) < ANSWERS or len(hits) < KILLS:
                watched = await reader.read(TOKENS, speculation="off", standby=standby)
                reference.assert_same(watched.result.token_ids)
                reroutes.append(watched.result.stats.reroutes)

        async def kill_one() -> None:
            serving = [node for reader in readers for node in swarm.serving(reader.route) if swarm.can_be_spared(node)]
            if serving:
                dying = chance.choice(serving)
                hits.append(sum(dying.address in reader.route for reader in readers))
                await swarm.kill(dying)
                await swarm.restart(dying)

        async def kill() -> None:
            async with asyncio.TaskGroup() as killings:
                while True:
                    await asyncio.sleep(KILL_EVERY_SECONDS)
                    killings.create_task(kill_one())

        killing = asyncio.create_task(kill())
        await asyncio.gather(*(ask(reader, number % 2) for number, reader in enumerate(readers)))
        killing.cancel()
        await asyncio.wait([killing])
        assert killing.cancelled()
        print(f"{len(reroutes)} answers, {len(hits)} kills that hit {sum(hits)} sessions, {sum(reroutes)} reroutes")
        # A session may end, or lose a second node, before it has moved.
        assert sum(reroutes) >= KILLS


Fault = Callable[[LinkedFaultySwarm, LocalNode], Awaitable[None]]


async def end(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    await swarm.kill(node)


async def freeze(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    os.kill(node.pid, signal.SIGSTOP)


async def block(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    os.kill(node.pid, blockable_node.BLOCK)


async def cut_off(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    swarm.link_of(node).black_hole()


async def deafen(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    swarm.link_of(node).black_hole(Way.THERE)


async def mute(swarm: LinkedFaultySwarm, node: LocalNode) -> None:
    swarm.link_of(node).black_hole(Way.BACK)


PROMISED_SECONDS = {
    end: KILLED_SECONDS,
    freeze: SILENT_SECONDS,
    block: BLOCKED_SECONDS,
    cut_off: SILENT_SECONDS,
    deafen: SILENT_SECONDS,
    mute: SILENT_SECONDS,
}


@pytest.mark.wall_time
@pytest.mark.parametrize("fault", PROMISED_SECONDS)
async def test_answers_stay_exact_and_the_median_failover_is_as_fast_as_promised(target: TinyModel, fault: Fault) -> None:
    stalls = await stalls_after(fault, target, FAULTS)
    print(f"stalls of {len(stalls)}: median {statistics.median(stalls):.2f} s, longest {max(stalls):.2f} s")
    assert statistics.median(stalls) <= PROMISED_SECONDS[fault]
    if fault in (deafen, mute):  # The virtual clock has no test of these, since its links fail both ways.
        assert sorted(stalls)[-2] <= PROMISED_SECONDS[fault]


async def stalls_after(fault: Fault, target: TinyModel, times: int) -> list[float]:
    """Check answers whose first and last stage are hit in turn, and return their stalls. Half of them have a standby lane."""
    hop_seconds = SLOW_SECONDS if fault is mute else QUICK_SECONDS
    reference = target.greedy(PROMPT, TOKENS)
    stalls: list[float] = []
    async with LinkedFaultySwarm(str(target)) as swarm, swarm_client(swarm.joins, str(target), "none", timeout=120) as client:
        for number in range(times):
            swarm.slow_down(QUICK_SECONDS)
            reader, hit = Reader(client), list[LocalNode]()

            async def happen(reader: Reader = reader, hit: list[LocalNode] = hit, position: int = number % 2) -> None:
                hit.append(swarm.serving(reader.route)[position])
                await fault(swarm, hit[0])
                swarm.slow_down(hop_seconds)

            standby = number // 2 % 2
            watched = await reader.read(TOKENS, fault=happen, at_token=64, speculation="off", standby=standby)
            reference.assert_same(watched.result.token_ids)
            assert watched.result.stats.reroutes >= 1
            stalls.append(watched.stall_seconds)
            if swarm.is_up(hit[0]):
                os.kill(hit[0].pid, blockable_node.UNBLOCK)
                swarm.heal(hit[0])
            else:
                await swarm.restart(hit[0])
    return stalls


async def test_a_rolling_restart_leaves_every_answer_exact(target: TinyModel) -> None:
    """Under load, each node in turn gets SIGTERM and is restarted."""
    reference = target.greedy(PROMPT, TOKENS)
    async with FaultySwarm(str(target)) as swarm, swarm_client(swarm.joins, str(target), "none", timeout=120) as client:
        readers = [Reader(client, pace_seconds=0.02) for _ in range(READERS)]
        done, reroutes = asyncio.Event(), list[int]()

        async def ask(reader: Reader) -> None:
            while not done.is_set():
                watched = await reader.read(TOKENS, speculation="off")
                reference.assert_same(watched.result.token_ids)
                reroutes.append(watched.result.stats.reroutes)

        async def roll() -> None:
            # A stop hits an answer only while it is generated, which on a fast host is a small part of its reading.
            while len(reroutes) < ANSWERS or (sum(reroutes) < len(swarm.nodes) and len(reroutes) < 10 * ANSWERS):
                for node in list(swarm.nodes):
                    await asyncio.sleep(2.0)
                    os.kill(node.pid, signal.SIGTERM)
                    async with asyncio.timeout(30):
                        assert await node.process.wait() == 0
                    await swarm.restart(node)
            done.set()

        await asyncio.gather(roll(), *map(ask, readers))
        print(f"{len(reroutes)} answers, {sum(reroutes)} handed over")
        assert len(reroutes) >= ANSWERS
        assert sum(reroutes) >= len(swarm.nodes)
