"""Requests spread over replicas by their load, and return to a cached prefix when that is faster."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from dsd_client.swarm.peers.load import SwarmLoad
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, cache_aware_pipeline
from dsd_core.membership.record import Capacity
from dsd_core.network.identity import Identity
from dsd_core.wire.v1 import stage_pb2
from testbed.simulation.world import simulated
from tests.client.swarm.peers.test_routes import record, stage

pytestmark = pytest.mark.quick

TOKENS = 500


def replica(slowness=1.0, **load):
    """A whole 70B model on one GPU."""
    found = stage(range(4), record(Identity.ephemeral(), Capacity(10, 10, 0.052 * slowness, 0.0024 * slowness)))
    costs = {"pass_rows": [1, 32], "pass_micros": [int(54_000 * slowness), int(128_000 * slowness)]}
    said = {"num_layers": 4, "dtype": stage_pb2.DATA_TYPE_FLOAT32, "max_session_tokens": 9000}
    found.description.MergeFrom(stage_pb2.DescribeResponse(load={"free_tokens": 9000} | load, **said, **costs))
    return found


def choose(load, replicas):
    [chosen] = load.choose((replicas[0],), replicas, RouteConstraints(), TOKENS)
    return chosen


async def test_a_lone_user_always_gets_the_fastest_replica():
    load, replicas = SwarmLoad(), [replica(), replica(1.01)]
    for _ in range(50):
        assert choose(load, replicas) is replicas[0]
        load.add(replicas[:1])()


async def test_a_clients_own_requests_spread_before_any_stage_reports_them():
    load, replicas, counts = SwarmLoad(), [replica(1.0), replica(1.1), replica(1.2)], Counter()
    for _ in range(12):
        load.add([chosen := choose(load, replicas)])
        counts[chosen] += 1
    assert all(3 <= counts[each] <= 6 for each in replicas)


@simulated
async def test_own_requests_that_a_stage_has_reported_count_once():
    load, busy = SwarmLoad(), replica(sessions=3)
    done = load.add([busy])
    busy = replace(busy, described_at=asyncio.get_running_loop().time())
    assert load.of(busy, TOKENS).running == 3
    await asyncio.sleep(0.002)
    done()
    assert load.of(busy, TOKENS).running == 2


@pytest.mark.parametrize("more", [{"sessions": 8}, {"prefill_rows": 8000}, {"waiting": 3}, {"free_tokens": 0}])
async def test_other_clients_sessions_prompts_and_queues_are_avoided(more):
    replicas = [replica(**{"sessions": 2} | more), replica(sessions=2)]
    assert choose(SwarmLoad(), replicas) is replicas[1]


async def test_clients_that_see_the_same_load_choose_differently():
    replicas = [replica(sessions=2), replica(sessions=2)]
    assert {choose(SwarmLoad(), replicas) for _ in range(60)} == set(replicas)


@pytest.mark.parametrize(("cached_tokens", "returns"), [(200, False), (20_000, True)])
async def test_a_conversation_returns_to_a_busy_replica_only_for_a_long_prefix(cached_tokens, returns):
    load, idle, busy = SwarmLoad(), replica(), replica(sessions=4)
    known, stages = {(busy.name,): cached_tokens}, {each.name: each for each in (idle, busy)}
    chosen = cache_aware_pipeline((idle,), known, stages, lambda pipeline: load.delay_seconds(pipeline, TOKENS))
    assert chosen == ((busy,) if returns else (idle,))


@simulated
async def test_own_requests_since_the_probe_fill_and_free_a_replica():
    load, busy = SwarmLoad(), replica(sessions=4, free_tokens=0)
    done = load.add([busy])
    was_full = replace(busy, described_at=asyncio.get_running_loop().time())
    await asyncio.sleep(0.002)
    done()
    load.add([had_space := replica(sessions=3, free_tokens=TOKENS)])
    assert (load.of(was_full, TOKENS).is_full, load.of(had_space, TOKENS).is_full) == (False, True)
    assert {choose(load, [had_space, was_full]) for _ in range(30)} == {was_full}
