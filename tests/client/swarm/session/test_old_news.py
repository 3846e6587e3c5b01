"""A client's knowledge of absences and layers from before a quiet time does not spoil its next request."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from dsd_core.errors import DsdError
from dsd_core.system.tasks import in_background
from testbed.simulation.world import simulated
from tests.client.swarm.session.test_strikes_and_waits import QUIET_SECONDS, after, ask, start

pytestmark = pytest.mark.faults("simulation")

REBOOT_SECONDS = 70.0
"""Longer than a request waits for a loading node that it does not need."""


async def give_up_on(world, client):
    with suppress(TimeoutError, DsdError):
        await asyncio.wait_for(ask(world, client), 10)


async def move_the_cut(world, a, b):
    for machine, layers in ((a, "0:1"), (b, "1:4")):
        await machine.stop()
        machine.start(*world.models.values(), layers=layers)
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()


async def cut_the_power(world, a, b, a_is):
    a.kill(), b.kill()
    if a_is == "loading":
        a.computer = replace(a.computer, load_seconds=REBOOT_SECONDS)
    if a_is != "off":
        a.start()
        await (world.until(lambda: a.served) if a_is == "restarted" else asyncio.sleep(3))


async def outlasts_a_reboot(world, client):
    def start_all():
        for machine in world.machines.values():
            if not machine.process:
                machine.start()

    async with in_background(after(REBOOT_SECONDS, start_all)):
        return await ask(world, client) > REBOOT_SECONDS


@pytest.mark.parametrize(
    ("earlier", "a_is"),
    [("b was off", "restarted"), ("b was off", "loading"), ("b was paused", "loading"), ("both were off", "off")],
)
@simulated
async def test_an_absence_whose_end_nobody_saw_does_not_shorten_the_wait_after_a_power_cut(world, earlier, a_is):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        gone = {"b was off": [b], "b was paused": [], "both were off": [a, b]}[earlier]
        for machine in gone:
            machine.kill()
        if not gone:
            b.pause()
        await asyncio.sleep(8)
        await give_up_on(world, client)
        for machine in gone:
            machine.start()
        b.resume()
        await world.until_served()
        world.skip(QUIET_SECONDS)
        await asyncio.sleep(30)
        await cut_the_power(world, a, b, a_is)
        assert await outlasts_a_reboot(world, client)


@simulated
async def test_a_machine_that_was_back_for_half_a_minute_after_a_long_absence_is_waited_for_again(world):
    _, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        b.kill()
        await give_up_on(world, client)
        world.skip(QUIET_SECONDS)
        await asyncio.sleep(15)
        with pytest.raises(DsdError, match="layers 2:4"):
            await asyncio.wait_for(ask(world, client), 10)
        b.start()
        await world.until_served()
        await asyncio.sleep(25)
        b.kill()
        assert await outlasts_a_reboot(world, client)


@pytest.mark.parametrize("lost", ["the moved stage", "both, and the other has restarted"])
@simulated
async def test_a_request_waits_for_a_stage_that_moved_while_the_client_was_idle_and_left_without_notice(world, lost):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        await move_the_cut(world, a, b)
        await asyncio.sleep(20)
        if lost == "the moved stage":
            b.kill()
        else:
            await cut_the_power(world, a, b, "restarted")
        assert await outlasts_a_reboot(world, client)


@simulated
async def test_a_peer_that_was_loading_tells_the_new_address_of_the_only_other_one(world):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        b.kill()
        b.computer = replace(b.computer, load_seconds=REBOOT_SECONDS)
        b.start()
        await asyncio.sleep(8)
        await give_up_on(world, client)
        a.change_address()
        a.start()
        await world.until_served()
        assert await asyncio.wait_for(ask(world, client), 60) < 30
