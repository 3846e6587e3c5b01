"""Real nodes join a swarm that serves: they pause nothing, and only `dsd rebalance` does."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from dsd_core.planning.partition.rebalancing import IDLE_ROUNDS
from dsd_core.reporting.better_split import describe_better_split
from dsd_core.system.tasks import in_background
from dsd_node import control
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB
from testbed.simulation.world import simulated
from tests.node.placement.test_calm import CPU, GPU, in_use, widths
from tests.node.placement.test_calm import MODEL as TWELVE_LAYERS
from tests.scale import count
from tests.simulation.continuity import forbid_unordered_pauses, require_replica
from tests.simulation.test_volunteers import MODEL

pytestmark = pytest.mark.faults("simulation")

SETTLE_SECONDS = 4 * IDLE_ROUNDS
"""Long enough for an idle swarm to make any move that it wants."""


def volunteer(random: Random) -> Computer:
    """Return a slow machine. Two of them only just hold the model, and three would give it a slightly longer context."""
    return Computer(
        memory=int(random.uniform(0.35, 0.37) * GIB),
        layer_seconds=random.choice((0.025, 0.05, 0.1)),
        speed_test_error=1.5 ** random.uniform(-1, 1),
        download_bytes_per_second=random.choice((5e6, 50e6)),
        load_seconds=random.choice((4.0, 15.0)),
    )


@pytest.mark.parametrize("seed", range(count(2, 2, 12)))
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
@simulated
async def test_slow_and_nearly_full_newcomers_never_interrupt_the_model(world, private, seed):
    random, model = Random(seed), replace(MODEL, token_bytes=1700) if private else MODEL
    forbid_unordered_pauses(world)
    first, second, *newcomers = (
        world.add(name, volunteer(random)) for name in ("first", "second", "third", "fourth")[: 3 + seed % 2]
    )
    first.start(model, private=private)
    await world.until(lambda: first.served)
    second.start()
    await world.until_served()

    async def require_pipeline():
        while True:
            world.require(world.pipelines(), "a newcomer has interrupted the model")
            await asyncio.sleep(0.5)

    async with in_background(require_pipeline()):
        for newcomer in newcomers:
            newcomer.start()
            await world.until(lambda newcomer=newcomer: newcomer.served)
        await asyncio.sleep(SETTLE_SECONDS)
    if not private:
        require_replica(world)


@simulated
async def test_public_volunteers_that_arrive_together_leave_one_as_a_replica(world):
    pc = volunteer(Random(0))
    first, *others = (world.add(name, pc) for name in ("first", "second", "third"))
    first.start(MODEL, private=False)
    await world.until(lambda: first.served)
    for machine in others:
        machine.start()
    await world.until_served()
    await asyncio.sleep(SETTLE_SECONDS)
    require_replica(world)


async def with_waiting_split(world, *, private):
    """Start a CPU with the whole model, and a GPU that fits three quarters of it."""
    cpu, gpu = world.add("cpu", CPU), world.add("gpu", GPU)
    cpu.start(TWELVE_LAYERS, private=private)
    await world.until_served()
    gpu.start()
    await world.until(lambda: gpu.served)
    await asyncio.sleep(10.0)
    return cpu, gpu


async def rebalance(machine):
    control.ask(machine.data_dir, control.Rebalance())
    await machine.world.until(lambda: control.read_report(machine.data_dir).has_ended)
    return control.read_report(machine.data_dir)


@pytest.mark.parametrize("owner", ["cpu", "gpu"])
@simulated
async def test_the_status_names_the_order_for_a_better_split_and_no_request_fails_in_its_pause(world, owner):
    await with_waiting_split(world, private=True)
    await asyncio.sleep(2 * IDLE_ROUNDS)
    assert widths(world) == {"cpu": [12], "gpu": [9]}
    advice = describe_better_split(await world.records())
    assert "times as fast" in advice
    assert advice.endswith("waits for `dsd rebalance`")
    async with in_use(world, tokens=2):
        report = await rebalance(world.machines[owner])
        assert (report.detail, bool(world.pipelines())) == ("the better split serves", True)
    assert widths(world) == {"cpu": [12, 3], "gpu": [9]}
    await asyncio.sleep(5.0)
    records = await world.records()
    assert describe_better_split(records) is None
    assert not any(record.placement.orders_rebalance for record in records)
    assert (await rebalance(world.machines[owner])).detail == "no better split is waiting, so no layer moves"


@simulated
async def test_the_host_of_a_public_swarm_can_order_a_pause(world):
    cpu, _ = await with_waiting_split(world, private=False)
    assert (await rebalance(cpu)).detail == "the better split serves"
    assert widths(world) == {"cpu": [12, 3], "gpu": [9]}


@simulated
async def test_without_a_host_only_the_owner_of_a_node_can_order_its_move(world, monkeypatch):
    monkeypatch.setattr("dsd_node.commands.start.with_own_host", lambda seeds, *_: seeds)  # as if a relay had begun the swarm
    cpu, gpu = await with_waiting_split(world, private=False)
    assert describe_better_split(await world.records()).endswith("`dsd rebalance` on cpu")
    assert "has no host" in (await rebalance(gpu)).detail
    assert (await rebalance(cpu)).detail == "the better split serves"
    assert widths(world) == {"cpu": [12, 3], "gpu": [9]}


@simulated
async def test_a_volunteer_cannot_order_a_pause_of_a_public_swarm(world, monkeypatch):
    cpu, gpu = await with_waiting_split(world, private=False)
    assert describe_better_split(await world.records()).endswith("`dsd rebalance` on the host's machine")
    report = await rebalance(gpu)
    assert report.step == control.Step.FAILED
    assert "only the host" in report.detail

    def give_anyway(order, now):
        order._choice.advertise(orders_rebalance=True)

    monkeypatch.setattr("dsd_node.rebalance_order.RebalanceOrder.withdraw", lambda order: None)
    monkeypatch.setattr("dsd_node.rebalance_order.RebalanceOrder.give", give_anyway)
    await rebalance(gpu)
    await asyncio.sleep(IDLE_ROUNDS)
    assert any(record.placement.orders_rebalance for record in await world.records())
    assert cpu.moves == 0
