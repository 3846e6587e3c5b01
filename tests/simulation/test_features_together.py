"""The shortest form of some violations that random runs have found. A `User` reports any wrong or failed answer."""

import asyncio
from random import Random

import pytest

from tests.simulation.household import Household
from tests.simulation.invariants import DAY
from tests.simulation.machine import Computer
from tests.simulation.model import MIB
from tests.simulation.users import NEWS_SECONDS, User
from tests.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")


async def two_stages(world, *, is_private=True, **settings):
    home = Household(world, Random(0), [Computer(900 * MIB, layer_seconds=0.02, row_share=0.01)] * 2)
    home.is_private = is_private
    await home.start(**settings)
    await asyncio.sleep(NEWS_SECONDS + 1)
    return home, User(home, "owner", home.machines, drafter="none")


async def until_unloaded(home):
    await home.world.until(lambda: all(machine.state == "unloaded" for machine in home.machines))
    await asyncio.sleep(15)  # Clients remember a description for some seconds.


@simulated
async def test_an_unloaded_public_node_serves_a_known_clients_context(world):
    home, user = await two_stages(world, is_private=False, idle_unload_seconds=30.0)
    for _ in range(2):
        await user.ask(1.0, 2)
        await asyncio.sleep(15)
    await until_unloaded(home)
    await user.ask(1.0, 2)
    assert home.counts["whole answers"] == 3


@simulated
async def test_prompts_expire_on_an_unloaded_node(world):
    home, user = await two_stages(world, idle_unload_seconds=5.0)
    await user.ask(0.5, 2)
    await until_unloaded(home)
    for days, are_kept in ((6, True), (2, False)):
        world.skip(days * DAY)
        await asyncio.sleep(5)
        assert [any(machine.data_dir.glob("prefix-cache/*")) for machine in home.machines] == [are_kept] * 2
