"""Which pipeline a conversation uses over links with latency."""

import itertools
from contextlib import AsyncExitStack
from unittest.mock import NonCallableMock

import grpc.aio
import pytest

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, links_of
from dsd_client.swarm.peers.stage import Decoding, Stage
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session import open_lanes
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.address import Address
from dsd_core.membership.ids import handle_of
from dsd_core.membership.record import Capacity, PeerRecord
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_core.planning.routes.round_trips import RTT_SAMPLES
from dsd_core.planning.routes.routing import fastest_pipeline
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.hidden import DType, dtype_to_wire
from dsd_core.wire.v1 import stage_pb2
from testbed.emulation.faulty_link import FaultyLink
from tests.conftest import CALLER, LAYERS, InProcessSwarm, TinyModel
from tests.core.membership.conftest import record_of
from tests.swarm_client import swarm_client

FAR = 0.05
"""Seconds one way."""
NO_CHANNEL = NonCallableMock(grpc.aio.Channel)
QUICK = Capacity(10, 10, 0.001, 0.0)
PEERS = {name: Identity.ephemeral() for name in "abc"}

ports = itertools.count(4100)


async def behind_links(stack: AsyncExitStack, swarm: InProcessSwarm) -> list[FaultyLink]:
    """A link in front of each node."""
    return [await stack.enter_async_context(FaultyLink(Address.parse(address))) for address in swarm.addresses]


async def route(client: SwarmClient, prompt: list[int]) -> list[str]:
    """Return the route of a request whose tokens each take a round trip. A node that decodes ahead would hide its link."""
    taken = [chunk.route async for chunk in client.stream(prompt, max_new_tokens=2, schedule="plain")]
    assert len(set(taken)) == 1
    return list(taken[0])


async def test_the_lowest_latency_pipeline_is_chosen(target: TinyModel, new_swarm: InProcessSwarm, prompt: list[int]) -> None:
    """Each half has two stages, and the order of the seeds does not favour the near ones."""
    for layers in (range(2), range(2), range(2, 4), range(2, 4)):
        await new_swarm.start(target, layers)
    async with AsyncExitStack() as stack:
        links = await behind_links(stack, new_swarm)
        addresses = [str(link.address) for link in links]
        links[0].delay = links[3].delay = FAR
        client = await stack.enter_async_context(swarm_client(addresses, str(target), "none"))
        assert await route(client, prompt) == [addresses[1], addresses[2]]


async def test_a_pipeline_is_cached_until_a_failure_an_invalidation_or_a_ban(
    target: TinyModel, new_swarm: InProcessSwarm
) -> None:
    for _ in range(2):
        await new_swarm.start(target, range(4))
    banned = BannedPeers(None)
    peers = Swarm(Seeds.parse(new_swarm.addresses), CALLER, banned=banned)
    model = target.source.shape
    chosen = await peers.pipeline(model)
    assert await peers.pipeline(model) is chosen
    assert await peers.pipeline(model, RouteConstraints(failed=frozenset({chosen[0].peer}))) != chosen
    peers.invalidate_pipelines()
    again = await peers.pipeline(model)
    assert again is not chosen
    banned.ban(again[0].peer, "it lied")
    assert await peers.pipeline(model) != again
    await peers.close()


@pytest.mark.faults("sessions")
async def test_new_conversations_follow_changes_in_link_latency(
    target: TinyModel, new_swarm: InProcessSwarm, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        await new_swarm.start(target, range(4))
    async with AsyncExitStack() as stack:
        one, other = await behind_links(stack, new_swarm)
        other.delay = FAR
        client = await stack.enter_async_context(swarm_client([str(one.address), str(other.address)], str(target), "none"))
        assert await route(client, prompt) == [str(one.address)]
        monkeypatch.setattr("dsd_client.swarm.peers.roster.PEER_CACHE_SECONDS", 0.0)  # else a chain is good for a moment
        one.delay, other.delay = FAR, 0.0
        routes = [await route(client, prompt) for _ in range(RTT_SAMPLES)]
        assert routes[-1] == [str(other.address)]


@pytest.mark.faults("sessions")
async def test_a_running_conversation_moves_to_a_clearly_faster_pipeline(
    target: TinyModel, new_swarm: InProcessSwarm, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_lanes, "RECHECK_SECONDS", 0.05)
    for _ in range(2):
        await new_swarm.start(target, range(LAYERS))
    async with AsyncExitStack() as stack:
        one, other = await behind_links(stack, new_swarm)
        other.delay = FAR
        client = await stack.enter_async_context(swarm_client([str(one.address), str(other.address)], str(target), "none"))
        routes, token_ids = [], []
        async for chunk in client.stream(prompt, max_new_tokens=60, schedule="plain"):
            routes.append(chunk.route)
            token_ids += chunk.token_ids
            if len(routes) == 2:
                one.delay, other.delay = FAR, 0.0
    assert [route for route, _ in itertools.groupby(routes)] == [(str(one.address),), (str(other.address),)]
    target.greedy(prompt, 60).assert_same(token_ids)


async def test_a_long_conversation_stays_where_it_is_cached(target: TinyModel, new_swarm: InProcessSwarm) -> None:
    for _ in range(2):
        await new_swarm.start(target, range(LAYERS))
    async with AsyncExitStack() as stack:
        one, other = await behind_links(stack, new_swarm)
        other.delay = FAR
        peers = Swarm(Seeds.parse([str(one.address), str(other.address)]), CALLER)
        stack.push_async_callback(peers.close)
        source = LaneSource(peers, target.source.shape, ChoiceRule(SamplingParams()), 16, decoding=Decoding(allows_ahead=False))
        lane = await source.open_first()
        stack.push_async_callback(lane.close)
        one.delay, other.delay = FAR, 0.0
        for _ in range(2 * RTT_SAMPLES):
            peers.invalidate_pipelines()
            await source.remeasure(lane.stages)
            if await source.has_faster_pipeline(lane, tokens=10):
                break
        else:
            pytest.fail("a short conversation does not move")
        assert not await source.has_faster_pipeline(lane, tokens=1_000_000)


def stage(layers: range, record: PeerRecord | None, round_trip: float = 0.01) -> Stage:
    dtype = dtype_to_wire(DType.FLOAT32)
    said = stage_pb2.DescribeResponse(first_layer=layers.start, end_layer=layers.stop, num_layers=LAYERS, dtype=dtype)
    said.max_session_tokens = 4096
    address = Address("127.0.0.1", next(ports))
    return Stage(address, record.peer if record else CALLER.peer_id, NO_CHANNEL, said, round_trip, record)


def taken(*stages: Stage) -> list[Stage]:
    return list(fastest_pipeline({stage: stage.offer for stage in stages}, LAYERS, links_of(stages)))


def record(identity: Identity, capacity: Capacity = QUICK, **far: float) -> PeerRecord:
    return record_of(identity, capacity=capacity, round_trips={handle_of(PEERS[name].peer_id): far[name] for name in far})


def test_routing_avoids_slow_stages() -> None:
    slow = stage(range(LAYERS), record(PEERS["a"], Capacity(10, 10, 0.2, 0.05)))
    quick = stage(range(LAYERS), record(PEERS["c"]), round_trip=0.1)
    assert taken(slow, quick) == [quick]


def test_routing_avoids_a_stage_that_is_fast_only_for_single_rows() -> None:
    costly_rows = stage(range(LAYERS), record(PEERS["a"], Capacity(10, 10, 0.01, 0.02)))
    cheap_rows = stage(range(LAYERS), record(PEERS["b"], Capacity(10, 10, 0.04, 0.001)))
    assert taken(costly_rows, cheap_rows) == [cheap_rows]


def test_routing_uses_the_advertised_latency_between_stages() -> None:
    first = stage(range(2), record(PEERS["a"], b=0.4, c=0.002))
    far, near = stage(range(2, 4), record(PEERS["b"])), stage(range(2, 4), record(PEERS["c"]), round_trip=0.1)
    assert taken(first, far, near) == [first, near]


def test_a_stage_without_a_record_is_routable() -> None:
    alone = stage(range(LAYERS), None)
    assert taken(alone) == [alone]
