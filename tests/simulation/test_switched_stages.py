"""A request waits for a silent machine only if that may still have its model."""

import asyncio

import pytest

from dsd_core.errors import DsdError
from testbed.simulation.model import MIB
from testbed.simulation.world import simulated
from tests.simulation.household import MODELS
from tests.simulation.test_idle_club import MODEL, Club

pytestmark = pytest.mark.faults("simulation")


@simulated
async def test_nobody_waits_for_a_machine_that_serves_another_model_at_a_new_address(world):
    club = Club(world, 2, 1700 * MIB)  # Each holds a whole model.
    await club.start()
    async with world.client() as client:
        await client.generate([1, 2], max_new_tokens=2)
        world.switch(MODELS[1])
        await world.until_served(MODELS[1])
        club.machines[1].change_address()
        club.machines[1].start()
        await world.until_served(MODELS[1])
        async with asyncio.timeout(90):
            with pytest.raises(DsdError, match="the swarm now serves"):
                await client.generate([1, 2], max_new_tokens=2)


@simulated
async def test_a_request_waits_for_a_reboot_after_a_switch_there_and_back(world):
    club = Club(world, 1, 4096 * MIB)
    await club.start()
    [desk] = club.machines
    async with world.client() as client:
        await client.generate([1, 2], max_new_tokens=2)
        world.switch(MODELS[1])
        await world.until_served(MODELS[1])
        await asyncio.sleep(5)
        with pytest.raises(DsdError, match="the swarm now serves"):
            await client.generate([1, 2], max_new_tokens=2)
        world.switch(MODEL)
        await world.until_served(MODEL)
        await asyncio.sleep(120)
        desk.kill()
        asyncio.get_running_loop().call_later(80, desk.start)
        assert list((await client.generate([1, 2], max_new_tokens=2)).token_ids) == MODEL.answer([1, 2], 2)
