"""A running client is as fast on a pipeline as if it had never met other stages there."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.world import simulate

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
GPU, CPU = Computer(layer_seconds=0.01, row_share=0.03, gpu="card"), Computer(layer_seconds=0.1, row_share=0.9)
TOKENS = 48


async def start(world, name, layers, computer):
    machine = world.add(name, computer)
    machine.start(MODEL, layers=layers, sizing=Sizing(context_length=3000, sessions=2))
    await world.until(lambda: machine.served)
    return machine


async def decode_seconds(client, number, caller=""):
    prompt = list(b"%d " % number + b"abcdefghijklmnopqrstuvwxyz" * 2)
    result = await client.generate(prompt, max_new_tokens=TOKENS, caller=caller)
    assert list(result.token_ids) == MODEL.answer(prompt, TOKENS)
    return result.stats.seconds - result.stats.seconds_to_first_token


async def later_seconds(client):
    """Time requests of the old caller and of new ones."""
    return sum([await decode_seconds(client, number, f"key {number}" * (number % 2)) for number in range(2, 6)])


async def failover_to_a_cpu(world, is_control):
    await start(world, "a", "0:2", GPU)
    gpu, spare = await start(world, "b", "2:4", GPU), await start(world, "spare", "2:4", CPU)
    await world.until_served()
    async with world.client(drafter="ngram", audit=None) as client:
        await decode_seconds(client, 0)
        answer = asyncio.create_task(decode_seconds(client, 1))
        await (answer if is_control else asyncio.sleep(0.5))
        gpu.kill()
        await answer
        assert bool(spare.computed_rows) != is_control
        gpu.start(MODEL)
        await world.until(lambda: gpu.served)
        await asyncio.sleep(70)
        return await later_seconds(client)


async def restart_on_a_gpu(world, is_control):
    await start(world, "a", "0:2", GPU)
    node = await start(world, "b", "2:4", CPU)
    await world.until_served()
    async with world.client(drafter="ngram", audit=None) as client:
        if not is_control:
            await decode_seconds(client, 0)
        node.kill()
        node.computer = GPU
        node.start(MODEL)
        await world.until(lambda: node.served)
        await asyncio.sleep(10)
        return await later_seconds(client)


@pytest.mark.parametrize("scenario", [failover_to_a_cpu, restart_on_a_gpu])
def test_a_cpus_costs_do_not_slow_later_requests_on_gpus(scenario):
    seconds, control_seconds = (simulate(partial(scenario, is_control=is_control)) for is_control in (False, True))
    assert seconds == pytest.approx(control_seconds, rel=0.1)


async def recalibration(world, options, is_control):
    """Other programs make a stage's rows look dear as it starts. It calibrates again once it is idle."""
    await start(world, "a", "0:2", GPU)
    node = await start(world, "b", "2:4", GPU if is_control else replace(GPU, row_share=0.9))
    node.computer = GPU
    await world.until_served()
    async with world.client(drafter="ngram", audit=None) as client, client.conversation(positions=1000, **options) as answers:
        seconds = []
        for number in range(3):
            prompt = list(b"%d " % number + b"abcdefghijklmnopqrstuvwxyz" * 2)
            async for _ in answers.ask(prompt, max_new_tokens=TOKENS):
                pass
            seconds.append(answers.result.stats.seconds - answers.result.stats.seconds_to_first_token)
            await asyncio.sleep(0 if number else 120)
        return sum(seconds[1:])


@pytest.mark.parametrize("options", [{}, {"standby": 1}], ids=["one lane", "standby"])
def test_an_open_conversation_follows_a_stages_recalibration(options):
    seconds, control_seconds = (simulate(partial(recalibration, options=options, is_control=each)) for each in (False, True))
    assert seconds == pytest.approx(control_seconds, rel=0.1)
