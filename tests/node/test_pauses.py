"""A paused node frees its memory, stays a member in the role of a relay, and serves again in the same process."""

import asyncio
import json

import pytest

from dsd_client.cli.commands.status import status
from dsd_core.errors import DsdError, NoPeers, Refused
from dsd_core.membership.record import Role, State
from dsd_node import control
from dsd_node.commands.invitations import machine_label
from dsd_node.limits.hours import Hours
from dsd_node.pauses import local_time
from dsd_node.rpc.stage import StageService
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, SMALL, FakeModel
from testbed.simulation.world import simulated


def minute_of_day():
    return 60 * local_time().hour + local_time().minute


async def assert_only_relays(world, machine, asked):
    await world.until(lambda: machine.state == "paused", 100)
    await asyncio.sleep(3)
    (record,) = (each for each in await world.records(asked) if each.peer == machine.peer_id)
    assert (record.role, record.state, record.is_paused, machine.span) == (Role.RELAY, State.SERVING, True, None)
    assert machine_label(record) == f"{machine.name} (paused)"
    assert record.machine.name == machine.name
    with pytest.raises(Refused) as raised:
        await machine.describe()
    assert raised.value.is_relay


async def assert_answers(world, model=SMALL):
    async with world.client() as client:
        assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == model.answer([1, 2], 4)


@pytest.mark.parametrize("seconds", [0, 0.3, 6, 20, 50], ids=["off", "starting", "loading", "serving", "unloaded"])
@simulated
async def test_a_pause_in_any_phase_leaves_a_relay_that_resumes(world, seconds):
    desk = world.add("desk", Computer(load_seconds=10))
    desk.start(SMALL, idle_unload_seconds=20)
    await asyncio.sleep(seconds)
    desk.pause()
    await assert_only_relays(world, desk, desk)
    assert seconds or not desk.loads
    desk.resume()
    await world.until_served()
    await assert_answers(world)


@simulated
async def test_a_call_that_a_pause_overtakes_is_refused_without_an_internal_error(world):
    desk, describe = world.add("desk"), StageService.Describe

    async def overtaken(service, request, context):
        desk.pause(at_once=True)
        await asyncio.sleep(4)
        return await describe(service, request, context)

    world.patches.setattr(StageService, "Describe", overtaken)
    desk.start(SMALL)
    await world.until(lambda: desk.served)
    with pytest.raises(Refused) as raised:
        await desk.describe()
    assert raised.value.is_loading


@simulated
async def test_a_paused_founder_lets_clients_in_and_resumes_with_the_latest_model_and_settings(world):
    desk, attic, other = world.add("desk"), world.add("attic"), FakeModel("sim/other")
    desk.start(SMALL)
    attic.start()
    await world.until(lambda: desk.served and attic.served)
    world.switch(other)
    await world.until_served(other)
    desk.pause()
    await assert_only_relays(world, desk, attic)
    await world.until_served(other)
    await assert_answers(world, other)
    control.ask(desk.data_dir, control.Reload(3 * GIB))
    desk.resume()
    await world.until(lambda: desk.served)
    (record,) = (each for each in await world.records(desk) if each.peer == desk.peer_id)
    assert (desk.served.model, record.machine.memory_bytes, record.is_paused) == (other, 3 * GIB, False)


@pytest.mark.parametrize("by_hours", [False, True])
@simulated
async def test_an_error_names_the_paused_machine_whose_layers_are_missing(world, by_hours):
    desk, attic = world.add("desk"), world.add("attic")
    desk.start(SMALL, layers="0:4")
    attic.start(layers="4:8", hours=Hours(frozenset({minute_of_day(), minute_of_day() + 1})) if by_hours else None)
    await world.until_served()
    if by_hours:
        world.skip(120)
    else:
        attic.pause()
    await assert_only_relays(world, attic, desk)
    with pytest.raises(DsdError, match=r"attic \(layers 4:8\) " + ("ended its --hours" if by_hours else "was paused")):
        await assert_answers(world)


@simulated
async def test_a_pausing_node_serves_during_its_hand_over_until_the_owner_insists(world):
    desk, attic = world.add("desk"), world.add("attic", Computer(load_seconds=600))
    desk.start(SMALL)
    await world.until_served()
    attic.start()
    await asyncio.sleep(20)
    desk.pause()
    await asyncio.sleep(20)
    assert desk.served
    desk.pause(at_once=True)
    await world.until(lambda: desk.state == "paused", 10)
    await desk.stop()
    assert desk.error is None


async def paused_alone(world, *, has_served):
    desk = world.add("desk")
    desk.start(SMALL)
    if has_served:
        await world.until_served()
    desk.pause()
    await assert_only_relays(world, desk, desk)
    return desk


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (None, "no node holds a model: desk is paused; run `dsd resume` on desk"),
        (SMALL.name, r"desk \(layers 0:8\) was paused or stopped at"),
    ],
)
@simulated
async def test_a_new_client_of_a_paused_founder_names_what_is_missing(world, model, message):
    await paused_alone(world, has_served=True)
    with pytest.raises(NoPeers, match=message):
        async with world.client(model=model) as client:
            await client.generate([1, 2], max_new_tokens=4)


@pytest.mark.parametrize("model", [None, SMALL.name])
@simulated
async def test_a_new_client_of_a_founder_that_starts_paused_waits_briefly_for_a_stage(world, model):
    desk = await paused_alone(world, has_served=False)
    asyncio.get_running_loop().call_later(1, desk.resume)
    async with world.client(model=model) as client:
        assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)


@simulated
async def test_a_founder_that_starts_paused_has_its_layers_named_although_it_knows_of_no_departure(world):
    await paused_alone(world, has_served=False)
    with pytest.raises(NoPeers, match="no node holds layers 0:8: desk is paused; run `dsd resume` on desk"):
        async with world.client(model=SMALL.name) as client:
            await client.generate([1, 2], max_new_tokens=4)


@simulated
async def test_the_status_of_a_swarm_without_a_model_names_the_paused_machine_and_no_toy(world, tmp_path, capsys):
    await paused_alone(world, has_served=False)
    capsys.readouterr()
    with pytest.raises(NoPeers, match="desk is paused"):
        await status([await world.join_token()], None, tmp_path, insecure_loopback=False, as_json=True)
    report = json.loads(capsys.readouterr().out)
    assert (report["model"], report["covered"], report["without_layers"][0]["is_paused"]) == ("", False, True)
