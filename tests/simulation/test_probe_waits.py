"""How long the choice of a pipeline waits for a stage that answers no probe."""

import time

import pytest

from dsd_client.peers.pipeline_choice import RouteConstraints
from dsd_core.pipelines.failover.timers import PROBE_WAIT_SECONDS
from testbed.simulation.world import simulated
from tests.simulation.fault_pairs import start_replicas


@pytest.mark.parametrize(
    ("strikes", "expected"),
    [
        pytest.param(["a b"], "a2 b", id="the lane that failed, which the silence explains"),
        pytest.param(["a b", "a2 b2"], "a2 b", id="both lanes, so that every stage is in doubt"),
        pytest.param(["a b", "a2 b"], "a2 b2", id="only the last stage is beyond doubt"),
    ],
)
@simulated
async def test_a_frozen_stage_is_not_awaited_once_a_pipeline_without_strikes_has_answered(world, strikes, expected):
    await start_replicas(world, spans=2)

    def route(names):
        return tuple(world.machines[name].peer_id for name in names.split())

    async with world.client() as client:
        world.machines["a"].freeze()
        began, wishes = time.monotonic(), RouteConstraints(strikes=tuple((route(each), 1) for each in strikes))
        pipeline = await client._swarm.pipeline(client.target.shape, wishes)
        assert time.monotonic() - began < PROBE_WAIT_SECONDS / 2
        assert tuple(stage.peer for stage in pipeline) == route(expected)
        world.machines["a"].thaw()
