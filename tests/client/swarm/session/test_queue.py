"""Requests wait in order for KV cache, learn their position, and are never broken off for lack of it."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import httpx
import pytest

from dsd_client.swarm.session import lane_source, queueing
from dsd_core.errors import OutOfCapacity
from dsd_core.system.tasks import cancel_all
from dsd_node.limits.admission import SessionAdmission
from dsd_node.rpc import stage
from dsd_node.stage import kv_allocator, session
from testbed.simulation.world import simulated
from tests.client.gateway.conftest import served
from tests.conftest import LAYERS, eventually, swarm_of
from tests.swarm_client import swarm_client

ROOM = 200
"""The KV tokens of each stage. They hold one request for LONG."""
LONG = [5 + index % 40 for index in range(110)]
PLAIN = {"speculation": "off", "max_new_tokens": 2}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(lane_source, "ANSWER_TOKENS", 16)
    monkeypatch.setattr(kv_allocator, "GROWTH_TOKENS", 16)
    monkeypatch.setattr(session, "KEEPALIVE_SECONDS", 0.02)
    monkeypatch.setattr("dsd_node.stage.kv_waits.QUEUE_POLL_SECONDS", 0.05)


@asynccontextmanager
async def tight(target, stages=2, **options):
    async with swarm_of(target, stages, keep_seconds=600.0, **options) as swarm:
        for node in swarm.nodes:
            node.service._quotas.is_private = True
            node.service._quotas.grant(node.engine.span.kv_bytes(ROOM))
        upkeep = [asyncio.create_task(node.service.sessions.close_idle(every=0.05)) for node in swarm.nodes]
        try:
            yield swarm
        finally:
            await cancel_all(upkeep)


def client_of(swarm, target, **options):
    return swarm_client(swarm.addresses, str(target), "none", **options)


def holding(client):
    """An open conversation that takes a pipeline's KV cache, and computes nothing."""
    return client.conversation(positions=len(LONG) + 40, beginning=LONG, speculation="off")


def waiting(swarm):
    return sum(len(node.service._admission.queue.waiting) for node in swarm.nodes)


@pytest.mark.faults("simulation")
@simulated
async def test_separate_clients_are_served_in_order_whatever_their_clocks_and_see_their_positions(target, monkeypatch):
    positions, finished, requests = [[], [], []], [], []

    async def ask(client, number):
        result = await client.generate(LONG, on_queue=positions[number].append, **PLAIN)
        finished.append(number)
        return result

    async with tight(target) as swarm, AsyncExitStack() as stack:
        first, *others = [await stack.enter_async_context(client_of(swarm, target)) for _ in range(4)]
        async with holding(first):
            for number, client in enumerate(others):
                slow_clock = SimpleNamespace(**vars(time) | {"time": lambda behind=number: time.time() - 1e6 * behind})
                monkeypatch.setattr(queueing, "time", slow_clock)
                requests.append(asyncio.create_task(ask(client, number)))
                await eventually(positions[number].__len__)
        for result in await asyncio.gather(*requests):
            target.greedy(LONG, 2).assert_same(result.token_ids)
    assert finished == [0, 1, 2]
    assert [(seen[0], seen[-1]) for seen in positions] == [(1, None), (2, None), (3, None)]


@simulated
async def test_the_owner_overtakes_a_remote_user(target, monkeypatch):
    finished = []
    async with tight(target, 1) as swarm, client_of(swarm, target) as client:

        async def ask(name):
            await client.generate(LONG, **PLAIN)
            finished.append(name)

        async with holding(client):
            with monkeypatch.context() as remote:
                remote.setattr(stage.StageService, "_is_owners", lambda *_: False)
                guest = asyncio.create_task(ask("guest"))
                await eventually(lambda: waiting(swarm) == 1)
            owner = asyncio.create_task(ask("owner"))
            await eventually(lambda: waiting(swarm) == 2)
        await asyncio.gather(guest, owner)
    assert finished == ["owner", "guest"]


@simulated
async def test_a_lone_request_makes_no_call_to_a_queue(target, monkeypatch):
    monkeypatch.setattr(queueing, "QueuedRequest", None)
    async with tight(target) as swarm, client_of(swarm, target) as client:
        for token in (1, 2, 3):
            await client.generate([token, *LONG], **PLAIN)


@simulated
async def test_a_cancelled_request_frees_its_place_and_what_earlier_stages_have_reserved(target):
    async with tight(target) as swarm, client_of(swarm, target) as client:
        first, last = (node.service._quotas for node in swarm.nodes)
        last.admit(b"another route", last.ask("peer", last.total_bytes // 2, last.total_bytes // 2))
        request = asyncio.create_task(client.generate(LONG, **PLAIN))
        await eventually(lambda: waiting(swarm) == 1)
        assert first.sessions == 1
        await cancel_all([request])
        assert (waiting(swarm), first.sessions) == (0, 0)


@simulated
async def test_a_request_that_is_cancelled_as_it_is_admitted_leaves_no_session(target, monkeypatch):
    leave = queueing.QueuedRequest._leave

    async def hang_up(queued):
        request.cancel()
        await leave(queued)

    monkeypatch.setattr(queueing.QueuedRequest, "_leave", hang_up)
    async with tight(target, 1) as swarm, client_of(swarm, target) as client:
        async with holding(client):
            request = asyncio.create_task(client.generate(LONG, **PLAIN))
            await eventually(lambda: waiting(swarm) == 1)
        await asyncio.wait([request])
        assert (request.cancelled(), swarm.nodes[0].service._quotas.sessions) == (True, 0)


@simulated
async def test_the_timeout_counts_only_while_the_queue_stands_still(target, monkeypatch):
    async with tight(target, 1) as swarm, client_of(swarm, target) as other, client_of(swarm, target, timeout=0.3) as client:
        async with holding(other):
            monkeypatch.setattr(SessionAdmission, "is_advancing", lambda *_: True)
            request = asyncio.create_task(client.generate(LONG, **PLAIN))
            assert not (await asyncio.wait([request], timeout=0.7))[0]
            monkeypatch.setattr(SessionAdmission, "is_advancing", lambda *_: False)
            with pytest.raises(OutOfCapacity, match="stands still") as refused:
                await request
        assert refused.value.retry_after


@simulated
async def test_a_stage_that_admits_and_then_refuses_is_not_asked_for_ever(target, monkeypatch):
    async def refuse(*_):
        raise OutOfCapacity("no memory left", retry_after=1.0)

    monkeypatch.setattr(queueing, "MAX_FALSE_ADMISSIONS", 1)
    monkeypatch.setattr(queueing, "BROKEN_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(stage.StageService, "_open", refuse)
    async with tight(target, 1) as swarm, client_of(swarm, target) as client:
        with pytest.raises(OutOfCapacity, match="no memory left"):
            await client.generate(LONG, **PLAIN)


@pytest.mark.faults("load")
@pytest.mark.parametrize("speculation", ["off", "streaming"])
async def test_answers_that_outgrow_the_cache_together_are_suspended_and_finish_unchanged(target, prompt, speculation):
    prompts = [[*prompt, token] for token in prompt[:5]]
    async with tight(target) as swarm, swarm_client(swarm.addresses, str(target), "ngram") as client:
        requests = (client.generate(each, max_new_tokens=110, speculation=speculation) for each in prompts)
        results = await asyncio.gather(*requests)
        await eventually(lambda: not any(node.service._quotas.sessions for node in swarm.nodes))
    for each, result in zip(prompts, results, strict=True):
        target.greedy(each, 110).assert_same(result.token_ids)
    assert any(result.stats.reroutes for result in results)


@pytest.mark.faults("sessions")
async def test_a_large_max_tokens_reserves_only_the_prompt_and_some_headroom(target):
    body = {"prompt": LONG[:30], "max_tokens": 32_000, "temperature": 0}
    async with (
        tight(target, 1) as swarm,
        client_of(swarm, target) as client,
        served(client) as gateway,
        httpx.AsyncClient(base_url=gateway.url) as http,
    ):
        [node] = swarm.nodes
        async with node.engine.held_up():
            requests = [asyncio.create_task(http.post("/v1/completions", json=body)) for _ in range(3)]
            await eventually(lambda: node.service._quotas.sessions == 3)
            assert node.service._quotas.free_bytes == node.engine.span.kv_bytes(ROOM) - 3 * node.engine.span.kv_bytes(30 + 16)
            await cancel_all(requests)


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(
    ("path", "fields", "shown"),
    [
        ("/v1/completions", {"prompt": LONG, "max_tokens": 2}, ": waiting: position 1 in the queue"),
        ("/v1/responses", {"input": "she has " * 35, "max_output_tokens": 60}, '"queue_position":1'),
    ],
)
async def test_a_stream_shows_its_position_at_a_node(target, path, fields, shown):
    async with (
        tight(target, 1) as swarm,
        client_of(swarm, target) as client,
        served(client) as gateway,
        httpx.AsyncClient(base_url=gateway.url) as http,
        holding(client),
        http.stream("POST", path, json=fields | {"stream": True}) as response,
    ):
        assert await anext(True async for line in response.aiter_lines() if shown in line)


@simulated
async def test_the_disk_is_read_once_and_only_after_admission(target, tmp_path, monkeypatch):
    loads, load = [], kv_allocator.KvAllocator.load_from_disk
    monkeypatch.setattr(kv_allocator.KvAllocator, "load_from_disk", lambda *given: loads.append(1) or load(*given))
    prompt = [7, *LONG, *LONG[:40]]
    async with tight(target, 1, disk_cache=(tmp_path, 1 << 30)) as swarm, client_of(swarm, target) as client:
        allocator = swarm.nodes[0].service._kv_allocator
        await client.generate(prompt, **PLAIN)
        await allocator.drop_all()
        await eventually(lambda: allocator.disk.used_within(60))
        async with holding(client):
            request = asyncio.create_task(client.generate([*prompt, 8], **PLAIN))
            await eventually(lambda: waiting(swarm) == 1)
            assert not loads
        assert ((await request).stats.cached_tokens >= 128, loads) == (True, [1])


@simulated
async def test_a_queued_request_moves_to_a_replica_that_has_room_first(target, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.peers.roster.PEER_CACHE_SECONDS", 0.0)
    async with tight(target, 1) as swarm:
        replica = await swarm.start(target, range(LAYERS))
        replica.service._quotas.is_private = True
        replica.service._quotas.grant(replica.engine.span.kv_bytes(ROOM))
        for quotas in (node.service._quotas for node in swarm.nodes):
            quotas.admit(b"other", quotas.ask("peer", quotas.total_bytes // 2, quotas.total_bytes // 2))
        async with client_of(swarm, target) as client:
            request = asyncio.create_task(client.generate(LONG, **PLAIN))
            await eventually(lambda: waiting(swarm) == 1)
            [free] = [node for node in swarm.nodes if not node.service._admission.queue.waiting]
            free.service._quotas.close_session(b"other")
            await request
            assert (free.service.sessions.admitted, waiting(swarm)) == (1, 0)
