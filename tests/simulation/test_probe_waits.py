"""How long the choice of a pipeline waits for stages that answer late, or never."""

import asyncio
import time
from dataclasses import replace

import pytest

from dsd_client.swarm.failover.timers import PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from testbed.simulation.world import simulated
from tests.simulation.fault_pairs import COMPUTER, MAX_SECONDS, PROMPT, TOKENS, Fault, inflict, start_replicas


def with_strikes(world, *routes):
    return RouteConstraints(strikes=tuple((tuple(world.machines[name].peer_id for name in each.split()), 1) for each in routes))


async def chosen(world, client, wishes):
    """Return the names of the chosen pipeline's machines, such as "a b2"."""
    names = {machine.peer_id: name for name, machine in world.machines.items()}
    return " ".join(names[stage.peer] for stage in await client._swarm.pipeline(client.target.shape, wishes))


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize(
    ("strikes", "expected"),
    [
        pytest.param(["a b"], "a2 b", id="the lane that failed, which the silence explains"),
        pytest.param(["a b", "a2 b2"], "a2 b", id="both lanes, so that every stage is in doubt"),
        pytest.param(["a b", "a2 b"], "a2 b2", id="only the last stage is beyond doubt"),
        pytest.param(["a b", "a2"], "a2 b", id="earlier hangs, which leave no pipeline without a strike"),
    ],
)
@simulated
async def test_a_frozen_stage_is_not_awaited_once_another_pipeline_has_answered(world, strikes, expected):
    await start_replicas(world, spans=2)
    async with world.client() as client:
        world.machines["a"].freeze()
        began = time.monotonic()
        assert await chosen(world, client, with_strikes(world, *strikes)) == expected
        assert time.monotonic() - began < PROBE_WAIT_SECONDS / 2
        world.machines["a"].thaw()


@simulated
async def test_a_fast_stage_in_doubt_is_chosen_although_a_slow_one_answers_first(world):
    model = await start_replicas(world, spans=2, names=["a", "b"])
    world.add("a2", replace(COMPUTER, link_seconds=0.04)).start(model, layers="0:2")
    world.add("b2", replace(COMPUTER, layer_seconds=0.5)).start(model, layers="2:4")
    await world.until(lambda: all(machine.served for machine in world.machines.values()))
    await world.until_served()
    async with world.client() as client:
        assert await chosen(world, client, with_strikes(world, "a b", "a2 b2")) == "a2 b"


@simulated
async def test_a_stage_behind_a_congested_link_is_awaited_if_all_other_pipelines_have_failed(world):
    model = await start_replicas(world, spans=2, names=["a", "a2", "b"])
    async with world.client() as client:
        world.machines["a2"].computer = replace(COMPUTER, link_seconds=2.5 * PROBE_WAIT_SECONDS)
        inflict(world, Fault("cannot reach", "a", "b"))
        async with asyncio.timeout(MAX_SECONDS):
            result = await client.generate(PROMPT, max_new_tokens=TOKENS)
    assert list(result.token_ids) == model.answer(PROMPT, TOKENS)
