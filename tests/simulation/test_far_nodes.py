"""Real nodes and clients, 140 ms apart: a far node with the whole model competes with a split at its true speed."""

import asyncio
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from dsd_core.planning.partition.members import members_of
from dsd_core.planning.routes.token_times import TIMING_TTL_SECONDS
from dsd_core.speculation.costs import CostCurve
from dsd_core.system.tasks import in_background
from dsd_node.placement.user_round import user_round
from dsd_node.stage.pass_costs import PassCosts
from testbed.simulation.world import simulated
from tests.node.placement.test_calm import MODEL, computer
from tests.simulation.continuity import forbid_unordered_pauses
from tests.simulation.test_newcomers import SETTLE_SECONDS

pytestmark = pytest.mark.faults("simulation")

OCEAN = 0.07
"""The one-way delay to the other home, in seconds."""
PROMPT, TOKENS = list(b"abc"), 24


def near(layers, layer_seconds=0.001):
    return computer(layers, layer_seconds, gpu="near card")


def far(layers, layer_seconds, gpu="far card"):
    return computer(layers, layer_seconds, gpu=gpu, place=OCEAN)


async def start_with_layers(world, **machines):
    for name, (pc, layers) in machines.items():
        machine = world.add(name, pc)
        machine.start(MODEL, layers=layers)
        await world.until(lambda machine=machine: machine.served)
    await asyncio.sleep(20.0)


async def route_of(world, client, **options):
    chunks = [chunk async for chunk in client.stream(PROMPT, max_new_tokens=TOKENS, **options)]
    assert [token.id for chunk in chunks for token in chunk.tokens] == MODEL.answer(bytes(PROMPT), TOKENS)
    return [machine.name for machine in world.machines_at(chunks[-1].route)]


@simulated
async def test_a_far_whole_model_beats_a_split_with_a_shorter_round_unless_the_request_needs_its_own_drafts(world):
    await start_with_layers(world, home=(near(9), "0:9"), rest=(far(3, 0.001), "9:12"), whole=(far(12, 0.005), "0:12"))
    async with world.client(drafter="ngram") as client:
        assert await route_of(world, client) == ["whole"]
        for declining in ({"acceptance": "adaptive"}, {"schedule": "plain"}, {"record_drafts": True}):
            assert await route_of(world, client, **declining) == ["home", "rest"]
        assert await route_of(world, client) == ["whole"]


@pytest.mark.parametrize(("layer_seconds", "route"), [(0.001, ["whole"]), (0.008, ["first", "second"])], ids=["fast", "slow"])
@simulated
async def test_a_far_whole_model_competes_with_a_split_on_the_lan_by_its_own_speed(world, layer_seconds, route):
    lan = {"first": (near(6, 0.004), "0:6"), "second": (near(6, 0.004), "6:12")}
    await start_with_layers(world, **lan, whole=(far(12, layer_seconds), "0:12"))
    async with world.client() as client:
        assert await route_of(world, client) == route


@simulated
async def test_a_false_claim_of_speed_draws_one_request_until_the_measurement_expires(world):
    def understated(costs, curve=PassCosts.curve):
        true = curve(costs)
        return CostCurve(((1, 0.001),)) if true and true.seconds(1) > 0.1 else true

    lan = {"first": (near(6, 0.004), "0:6"), "second": (near(6, 0.004), "6:12")}
    with patch.object(PassCosts, "curve", understated):
        await start_with_layers(world, **lan, whole=(far(12, 0.02), "0:12"))
        async with world.client() as client:
            routes = []
            for pause in (5.0, 5.0, TIMING_TTL_SECONDS, 0.0):
                routes.append(await route_of(world, client))
                await asyncio.sleep(pause)
    assert routes == [["whole"], ["first", "second"], ["first", "second"], ["whole"]]


async def found_at_home(world, pc):
    """Start a founder that cannot hold the model, and then a far machine."""
    home, other = world.add("home", near(9)), world.add("far", pc)
    home.start(MODEL)
    await world.until(lambda: home.served)
    other.start()
    await world.until_served()
    return home, other


@pytest.mark.parametrize(("layer_seconds", "route"), [(0.008, ["far"]), (0.04, ["home", "far"])], ids=["card", "slow card"])
@simulated
async def test_a_model_is_split_across_an_ocean_only_if_the_far_card_alone_is_slower(world, layer_seconds, route):
    _, other = await found_at_home(world, far(12, layer_seconds))
    await asyncio.sleep(SETTLE_SECONDS)
    async with world.client() as client:
        assert sorted(await route_of(world, client)) == sorted(route)
    assert len(other.loads) == 1


@simulated
async def test_a_far_newcomer_with_the_whole_model_takes_the_requests_and_interrupts_nothing(world):
    forbid_unordered_pauses(world)
    await found_at_home(world, far(4, 0.001))

    async def require_pipeline():
        while True:
            world.require(world.pipelines(), "a newcomer has interrupted the model")
            await asyncio.sleep(0.5)

    async with in_background(require_pipeline()):
        world.add("newcomer", far(12, 0.005, gpu="large card")).start()
        await asyncio.sleep(SETTLE_SECONDS)
    async with world.client() as client:
        assert await route_of(world, client) == ["newcomer"]


@simulated
async def test_a_node_sizes_its_draft_model_for_a_far_split_and_not_for_a_far_whole_model(world):
    plan = SimpleNamespace(members=members_of, all_layers=range(MODEL.num_layers), can_branch=True)
    home, _ = await found_at_home(world, far(4, 0.001))
    round_ = user_round(plan, home.peer_id, await world.records())
    assert round_.network_seconds == pytest.approx(2 * OCEAN, rel=0.15)
    await start_with_layers(world, whole=(far(12, 0.001), "0:12"))
    assert not user_round(plan, home.peer_id, await world.records()).is_far
