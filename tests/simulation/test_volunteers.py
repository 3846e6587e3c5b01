"""Three small volunteers in distant homes: none idles while the swarm needs it, however slow or busy the others are."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dsd_core.planning.partition.lone_move import REBALANCE_ROUNDS
from dsd_core.system.tasks import in_background
from dsd_node import control
from testbed.simulation.machine import Computer, Machine
from testbed.simulation.model import GIB, MIB, FakeModel
from testbed.simulation.world import World, simulated

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/360m", num_layers=32, layer_bytes=10 * MIB, token_bytes=1280, end_bytes=48 * MIB, hidden_size=960)
"""SmolLM2-360M in Q8_0. Two machines hold it, and three would give it a longer context."""
SMALL_PC = Computer(memory=int(0.35 * GIB), download_bytes_per_second=20e6, load_seconds=4.0)
PLACES = {"first": 0j, "second": 0.04 + 0j, "third": 0.04j}
HOSTS = {"quick": (0.004, 0.004, 0.001), "slow": (0.1, 0.05, 0.025)}
"""The seconds per layer of each. The third is fast enough that the best split includes it."""
REPLACEMENT_SECONDS = 30.0
"""A download of 20 layers, a load, and the gossip around them."""


@asynccontextmanager
async def busy_pair(world: World, hosts: str, *, private: bool) -> AsyncIterator[Machine]:
    """Let two machines serve a user who never pauses for a minute, and yield the third, which is off."""
    first, second, third = (
        world.add(name, replace(SMALL_PC, place=place, layer_seconds=seconds))
        for (name, place), seconds in zip(PLACES.items(), HOSTS[hosts], strict=True)
    )
    # In a private swarm one request may use all of a KV cache, so there only a larger one is scarce.
    model = replace(MODEL, token_bytes=1700) if private else MODEL
    first.start(model, private=private)
    await world.until(lambda: first.served)
    second.start()
    await world.until_served()

    async def chat() -> None:
        async with world.client(audit=None) as client:
            while True:
                answer = await client.generate(list(b"abc"), max_new_tokens=4)
                assert list(answer.token_ids) == MODEL.answer(b"abc", 4)
                await asyncio.sleep(30.0)

    async with in_background(chat()):
        await asyncio.sleep(10.0)
        yield third


async def stop(machine: Machine, *signals: signal.Signals) -> None:
    for number in signals:
        machine.process.signal_handlers[number]()
    await machine.world.until(lambda: machine.process is None)


def is_used(world: World, machine: Machine) -> bool:
    return any(machine.name in pipeline for pipeline in world.pipelines())


@pytest.mark.parametrize("hosts", HOSTS)
@simulated
async def test_a_public_newcomer_loads_layers_that_a_pipeline_can_use(world, hosts):
    async with busy_pair(world, hosts, private=False) as newcomer:
        newcomer.start()
        await world.until(lambda: newcomer.served)
        assert is_used(world, newcomer)
        await asyncio.sleep(3 * REBALANCE_ROUNDS)
        assert (is_used(world, newcomer), newcomer.moves) == (True, 0)


@simulated
async def test_a_private_newcomer_becomes_a_replica_until_an_owner_orders_the_best_split(world):
    async with busy_pair(world, "slow", private=True) as newcomer:
        newcomer.start()
        await world.until(lambda: newcomer.served)
        assert not is_used(world, newcomer), "it did not take a part of the best split"
        await world.until(lambda: is_used(world, newcomer), 2 * REBALANCE_ROUNDS + REPLACEMENT_SECONDS)
    await asyncio.sleep(10.0)
    control.ask(newcomer.data_dir, control.Rebalance())
    await world.until(lambda: any(len(each) == 3 for each in world.pipelines()), 60.0, "the order has not got the best split")


async def stage_without_replica(world: World, hosts: str, *, private: bool) -> Machine:
    """Start two stages and a replica of one. At the assumed rate of a home's link, their layers are worth a long wait."""
    model = replace(MODEL, num_layers=4, layer_bytes=2 * GIB)
    pc = Computer(memory=5 * GIB, layer_seconds=8 * HOSTS[hosts][0], download_bytes_per_second=4e9, load_seconds=1.0)
    first, second, spare = (world.add(name, replace(pc, place=place)) for name, place in PLACES.items())
    first.start(model, layers="0:2", private=private)
    second.start(layers="2:4")
    await world.until_served()
    spare.start()
    await world.until(lambda: len(world.pipelines()) == 2)
    await asyncio.sleep(10.0)
    return next(each for each in (first, second) if each.layers != spare.layers)


@pytest.mark.parametrize("hosts", HOSTS)
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
@simulated
async def test_a_spare_replaces_a_stage_that_announces_its_stop_at_once(world, hosts, private):
    stage = await stage_without_replica(world, hosts, private=private)
    stopped_at = time.monotonic()
    await stop(stage, signal.SIGINT, signal.SIGINT)
    await world.until(world.pipelines)
    assert time.monotonic() - stopped_at < REPLACEMENT_SECONDS


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "SIGTERM"])
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
@simulated
async def test_a_stopping_stage_serves_until_a_spare_has_its_layers(world, number, private):
    stage = await stage_without_replica(world, "quick", private=private)
    await stop(stage, number)
    assert world.pipelines()
