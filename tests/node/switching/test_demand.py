"""A client that is no gateway keeps its model's turn, and learns which model has replaced it."""

import asyncio
import time

import pytest

from dsd_core.errors import DsdError, Refused
from dsd_core.network.access.founder import verified_order
from dsd_core.network.rpc.stubs import switch_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.planning.switch.turns import MIN_TURN_ROUNDS
from dsd_core.system.tasks import in_background
from dsd_core.wire.stored_spans import stored_from_wire
from dsd_core.wire.v1.switch_pb2 import ListStoredRequest, ReportDemandRequest
from dsd_node.commands.invitations import Invitations
from dsd_node.switching.order_book import read_order
from dsd_node.switching.requests import allow_auto_switch
from testbed.simulation.machine import Computer
from testbed.simulation.model import SMALL, FakeModel
from testbed.simulation.world import simulated

OTHER = FakeModel("sim/other")


async def keep_demanding(world, model):
    """Report a waiting request to the founder, as a gateway does."""
    allow_auto_switch(world.founder.data_dir, True)
    async with await world.channel_to(world.founder) as channel:
        stored = await switch_stub(channel).ListStored(ListStoredRequest())
        models = [span.model for span in stored.spans if span.model.name == model.name]
        request = ReportDemandRequest(models=models, askers=["an\x1beditor on laptop"])
        while True:
            await switch_stub(channel).ReportDemand(request)
            await asyncio.sleep(0.5)


@pytest.mark.parametrize("used", ["founder", pytest.param("follower", marks=pytest.mark.faults("simulation"))])
@simulated
async def test_a_busy_client_keeps_its_turn_on_any_node_and_the_other_model_gets_the_next(world, used):
    world.add("founder").start(OTHER)
    await world.until_served()
    if used == "follower":
        world.add("follower").start()
        await world.until(lambda: len(world.pipelines(OTHER)) == 2)
    world.switch(SMALL)
    await world.until(lambda: len(world.pipelines(SMALL)) == len(world.machines))
    ends_at = time.monotonic() + MIN_TURN_ROUNDS - 5
    await asyncio.sleep(1)
    trusted = [world.machines[used].peer_id]
    async with world.client(model=SMALL.name, trust=trusted) as client, in_background(keep_demanding(world, OTHER)):
        while time.monotonic() < ends_at:
            assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)
            await asyncio.sleep(1)
        await world.until_served(OTHER, seconds=20)
    await asyncio.sleep(5)
    anchor = Seeds.parse([await world.join_token()]).anchor
    assert verified_order(read_order(world.founder.data_dir), anchor).switched_by == "an editor on laptop"


@pytest.mark.parametrize("may_serve", [False, True], ids=["a guest", "a member"])
@simulated
async def test_the_founder_refuses_the_demand_of_an_invited_person(world, may_serve):
    founder = world.add("founder")
    founder.start(OTHER)
    await world.until_served()
    world.switch(SMALL)
    await world.until_served(SMALL)
    allow_auto_switch(founder.data_dir, True)
    seeds = Seeds.parse([Invitations(founder.data_dir).issue("ann", may_serve=may_serve).code])
    async with Secure.from_data_dir(None, seeds.secret, seeds.invitation).channel(founder.address, founder.peer_id) as channel:
        stored = await switch_stub(channel).ListStored(ListStoredRequest())
        assert stored.is_caller_invited
        with pytest.raises(Refused, match="an invitation does not let requests switch"), errors_of("the founder"):
            await switch_stub(channel).ReportDemand(ReportDemandRequest(models=[span.model for span in stored.spans]))


@pytest.mark.parametrize("load_seconds", [1, 300], ids=["loaded", "loading"])
@simulated
async def test_the_error_after_a_switch_names_the_new_model(world, load_seconds):
    desk = world.add("desk")
    desk.start(SMALL)
    await world.until_served()
    async with world.client(timeout=5) as client:
        await client.generate([1, 2], max_new_tokens=4)
        desk.computer = Computer(load_seconds=load_seconds)
        world.switch(OTHER)
        await asyncio.sleep(20)
        with pytest.raises(DsdError, match="the swarm now serves 'sim/other', "):
            await client.generate([1, 2], max_new_tokens=4)


@pytest.mark.faults("simulation")
@simulated
async def test_stored_layers_that_exceed_a_lowered_memory_limit_are_not_offered(world):
    founder, little = world.add("founder"), FakeModel("sim/little", layer_bytes=16 << 20)
    founder.start(OTHER)
    await world.until_served()
    world.switch(little)
    await world.until_served(little)
    await founder.stop()
    founder.start(little, memory=1 << 30)
    await world.until_served(little)
    async with await world.channel_to(founder) as channel:
        stored = await switch_stub(channel).ListStored(ListStoredRequest())
    assert {span.model.name: len(span.layers) for span in stored_from_wire(stored.spans)} == {little.name: 8, OTHER.name: 0}
