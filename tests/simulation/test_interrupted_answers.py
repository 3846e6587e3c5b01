"""A node is paused or killed while it answers."""

import asyncio

from dsd_client.swarm.session.setup import BRANCH_SLACK
from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.world import simulated

MODEL = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 5, end_bytes=MIB)


@simulated
async def test_a_paused_node_survives_a_change_of_its_traffic_during_the_drain(world):
    desk = world.add("desk", Computer(layer_seconds=0.02))
    desk.start(MODEL)
    await world.until(lambda: desk.served)
    async with world.client() as client:
        requests = [asyncio.create_task(client.generate(list(b"abc" * 20), max_new_tokens=length)) for length in (20, 200)]
        await world.until(lambda: desk.prompted_at)
        desk.pause(at_once=True)
        assert [len(each.token_ids) for each in await asyncio.gather(*requests)] == [20, 200]
    await world.until(lambda: desk.state in ("paused", "off"))
    assert (desk.state, desk.error) == ("paused", None)


async def large_node_with_a_small_replica(world):
    """Return the large node. The small one holds an answer of 200 tokens, but no slack for its draft branches."""
    large, small = world.add("large", Computer(layer_seconds=0.02)), world.add("small", Computer(800 * MIB, 0.1))
    for machine in (large, small):
        machine.start(MODEL, layers="0:4", sizing=Sizing(context_length=200, sessions=1))
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    assert 203 <= (await small.describe()).max_session_tokens < 203 + BRANCH_SLACK
    return large


@simulated
async def test_an_answer_fails_over_to_a_node_that_has_no_slack_for_draft_branches(world):
    large = await large_node_with_a_small_replica(world)
    async with world.client(drafter="ngram") as client:
        request = asyncio.create_task(client.generate(list(b"abc"), max_new_tokens=200))
        await world.until(lambda: large.prompted_at)
        await asyncio.sleep(1)
        large.kill()
        result = await request
    assert list(result.token_ids) == MODEL.answer(b"abc", 200)
    assert result.stats.reroutes == 1


@simulated
async def test_a_request_that_was_sized_for_a_lost_node_starts_without_slack_for_draft_branches(world):
    large = await large_node_with_a_small_replica(world)
    async with world.client(drafter="ngram") as client:
        await client.generate(list(b"xyz"), max_new_tokens=1)
        large.kill()
        result = await client.generate(list(b"abc"), max_new_tokens=200)
    assert list(result.token_ids) == MODEL.answer(b"abc", 200)
