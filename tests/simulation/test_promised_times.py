"""The exact times that failover and admission promise. The tests with real processes assert only medians of them."""

import asyncio
import time

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from testbed.simulation.network import Socket
from testbed.simulation.world import simulated
from tests.faults.promises import (
    BACK_SECONDS,
    BLOCKED_SECONDS,
    KILLED_SECONDS,
    PARTITION_SECONDS,
    REFUSAL_SECONDS,
    SILENT_SECONDS,
    open_request,
)
from tests.faulty_swarm import PROMPT, Reader
from tests.simulation.fault_pairs import start_replicas

pytestmark = pytest.mark.faults("simulation")

TOKENS = 32
QUICK = 0.05
"""The machines' share of their usual time. A failover's prefill then takes as little as with the real tests' tiny model."""


def kill(world, machine):
    machine.kill()


def freeze(world, machine):
    machine.freeze()


def block(world, machine):
    """Stop its event loop, while gRPC's own threads go on answering pings."""
    world.patches.function(Socket, "review", lambda socket: None)
    machine.freeze()


def cut_off(world, machine):
    world.network.partition([machine])


async def start_quick_replicas(world):
    model = await start_replicas(world, spans=2)
    for machine in world.machines.values():
        machine.slowdown = QUICK
    return model


async def read_under_fault(world, client, fault, position, **options):
    """Return an answer in whose middle a fault hits a stage, and that stage's machine."""
    reader, hit = Reader(client), []

    async def happen():
        hit.append(world.machines_at(reader.route)[position])
        fault(world, hit[0])

    return await reader.read(TOKENS, fault=happen, at_token=TOKENS // 2, speculation="off", **options), hit[0]


@pytest.mark.parametrize("standby", [0, 1])
@pytest.mark.parametrize("position", [0, 1], ids=["first stage", "last stage"])
@pytest.mark.parametrize(
    ("fault", "promised_seconds"),
    [(kill, KILLED_SECONDS), (freeze, SILENT_SECONDS), (block, BLOCKED_SECONDS), (cut_off, SILENT_SECONDS)],
)
@simulated
async def test_every_failover_completes_within_the_promised_time(world, fault, promised_seconds, position, standby):
    model = await start_quick_replicas(world)
    async with world.client(audit=None) as client:
        watched, _ = await read_under_fault(world, client, fault, position, standby=standby)
    assert list(watched.result.token_ids) == model.answer(PROMPT, TOKENS)
    assert watched.result.stats.reroutes >= 1
    assert watched.stall_seconds <= promised_seconds


@pytest.mark.parametrize("position", [0, 1], ids=["first stage", "last stage"])
@simulated
async def test_a_node_serves_again_soon_after_a_partition_heals(world, position):
    await start_quick_replicas(world)
    async with world.client(audit=None) as client:
        _, machine = await read_under_fault(world, client, cut_off, position)
        await asyncio.sleep(PARTITION_SECONDS)
        [stand_in] = [other for other in world.machines.values() if other.layers == machine.layers and other is not machine]
        stand_in.kill()
        world.network.heal()
        healed_at = time.monotonic()
        chunks = [chunk async for chunk in client.stream(PROMPT, max_new_tokens=1)]
        assert time.monotonic() - healed_at <= BACK_SECONDS
    assert machine in world.machines_at(chunks[-1].route)


@simulated
async def test_a_full_node_refuses_at_once_a_caller_that_skips_the_queue(world):
    await start_replicas(world, spans=1, names=["a"])
    refused_after, description = [], await world.machines["a"].describe()
    async with await world.channel_to(world.machines["a"]) as channel:
        for _ in range(20):
            asked_at = time.monotonic()
            try:
                with errors_of("the node"):
                    await stage_stub(channel).OpenSession(open_request(2000, description), timeout=10.0)
            except OutOfCapacity:
                refused_after.append(time.monotonic() - asked_at)
    assert 0 < len(refused_after) < 20, "the first callers fill the node"
    assert max(refused_after) <= REFUSAL_SECONDS
