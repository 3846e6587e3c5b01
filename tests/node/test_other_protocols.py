"""Two PCs are upgraded one after the other. In between, the upgraded one keeps its layers, and names the other."""

import asyncio
import time
from dataclasses import replace

import pytest

from dsd_client.cli.commands.status import status
from dsd_client.gateway.models.waiting import ClientOpener
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.peers.peer_list import PeerList
from dsd_core.errors import DsdError
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_node.membership.gossip import Gossiper
from dsd_node.rpc.stage import StageService
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, SMALL
from testbed.simulation.world import simulated

PART_OF_MODEL = 3 * GIB // 2
TOO_OLD = "attic runs DSD 0.7.0, which is too old for this machine"


def outdate(world, machine):
    """Let a machine state the previous protocol for as long as it is in the returned set."""
    outdated, record, describe = {machine}, Gossiper._record, StageService.describe

    def old_record(*given):
        own = record(*given)
        return replace(own, protocol=PROTOCOL_VERSION - 1, release="0.7.0") if PROCESS.get().machine in outdated else own

    def old_description(*given):
        said = describe(*given)
        said.protocol_version -= PROCESS.get().machine in outdated
        return said

    world.patches.setattr(Gossiper, "_record", old_record)
    world.patches.setattr(StageService, "describe", old_description)
    return outdated


async def half_upgraded(world, memory):
    """Return two machines that have shared a model, after the first has come back with `memory`."""
    desk, attic = (world.add(name, Computer(memory=PART_OF_MODEL)) for name in ("desk", "attic"))
    desk.start(SMALL)
    attic.start()
    await world.until_served()
    await world.until_calm()
    await asyncio.gather(desk.stop(), attic.stop())
    outdated = outdate(world, attic)
    attic.start()
    await asyncio.sleep(40)
    desk.computer = replace(desk.computer, memory=memory)
    return desk, attic, outdated


@pytest.mark.faults("simulation")
@simulated
async def test_the_upgraded_machine_keeps_its_layers_although_it_could_hold_the_model(world):
    desk, attic, outdated = await half_upgraded(world, 8 * GIB)
    layers, stored = desk.loads[-1].layers, set(desk.stored)
    desk.start(SMALL)
    await asyncio.sleep(700)
    assert (desk.layers, desk.stored) == (layers, stored)

    await attic.stop()
    await asyncio.sleep(120)
    assert (desk.layers, desk.stored) == (layers, stored)
    outdated.clear()
    attic.start()
    await world.until_served()
    async with world.client() as client:
        assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)


@simulated
async def test_a_swarm_that_does_not_need_the_outdated_machine_answers_and_still_names_it(world, capsys):
    desk, attic = world.add("desk"), world.add("attic")
    outdate(world, attic)
    desk.start(SMALL)
    attic.start(SMALL)
    await world.until(lambda: desk.served and attic.served)
    async with world.client() as client:
        assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)
        incompatible = (await client.survey()).incompatible
    assert [record.machine.name for record in incompatible] == ["attic"]
    assert PeerList(relays=(*incompatible, *incompatible)).incompatible == tuple(incompatible)
    assert not attic.prompted_at

    token = await world.join_token()
    await status([token], None, world.directory / "status", insecure_loopback=False, as_json=False, summary=True)
    verdict, note, *_ = capsys.readouterr().out.splitlines()
    assert (verdict.startswith("ready: sim/small runs on desk"), note) == (True, f"{TOO_OLD}; upgrade DSD there")


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize("has_upgraded_node", [True, False])
@simulated
async def test_a_request_the_status_and_a_waiting_gateway_name_the_outdated_machine(world, capsys, has_upgraded_node):
    desk, _, _ = await half_upgraded(world, PART_OF_MODEL)
    desk.start(SMALL)
    await asyncio.sleep(60)
    token = await world.join_token()
    if not has_upgraded_node:
        desk.pause()
        await asyncio.sleep(60)

    began = time.monotonic()
    with pytest.raises(DsdError, match=f"^{TOO_OLD}; upgrade DSD there$"):
        async with world.client() as client:
            await client.generate([1, 2], max_new_tokens=4)
    assert time.monotonic() - began < 20

    with pytest.raises(DsdError, match=f"^{TOO_OLD}; upgrade DSD there$"):
        await status([token], None, world.directory / "status", insecure_loopback=False, as_json=False, summary=True)
    shown = capsys.readouterr().out
    assert f"not ready: {TOO_OLD}" in shown
    assert "add a machine" not in shown

    waits = []
    config = ClientConfig([token], data_dir=world.directory / "gateway")
    async with in_background(ClientOpener(config, waits.append).open(None)):
        await asyncio.sleep(10)
    assert (waits[-1].reason, waits[-1].message) == (Reason.UPGRADE, f"{TOO_OLD}; upgrade DSD there")


@pytest.mark.faults("simulation")
@simulated
async def test_an_outdated_machine_that_has_none_of_the_missing_layers_delays_no_repair(world):
    desk, laptop = (world.add(name, Computer(memory=PART_OF_MODEL)) for name in ("desk", "laptop"))
    desk.start(SMALL)
    laptop.start()
    await world.until_served()
    await world.until_calm()
    layers = desk.layers
    await asyncio.gather(desk.stop(), laptop.stop())
    attic = world.add("attic")
    outdate(world, attic)
    desk.computer = replace(desk.computer, memory=8 * GIB)
    attic.start(SMALL, layers=f"{layers.start}:{layers.stop}")
    await asyncio.sleep(40)
    desk.start(SMALL)
    await asyncio.sleep(900)
    assert desk.layers == range(SMALL.num_layers)
