"""Prefill reports its progress, survives a disconnect, and may be slow without timing out."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from dsd_client.swarm.session import lane_link
from dsd_core.errors import NoPeers, PeerLost, TimedOut
from dsd_core.system.tasks import first_of
from dsd_node.stage import downstream, scheduler
from testbed.simulation.world import simulated
from tests.conftest import eventually, swarm_of
from tests.node.conftest import open_raw
from tests.swarm_client import swarm_client

PROMPT = [1 + 7 * index % 300 for index in range(200)]


@pytest_asyncio.fixture(loop_scope="session")
async def caching(target, monkeypatch):
    monkeypatch.setattr(scheduler.Scheduler, "chunk_tokens_for", lambda *_: 16)
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm:
        yield swarm


def slow_down(node, seconds):
    """Delay every pass of a node, and return the growing list of their row counts."""
    compute, passes = node.engine.span.compute, []

    def slowly(batch):
        passes.append(sum(len(rows.ids) for rows in batch))
        time.sleep(seconds)
        return compute(batch)

    node.engine.span.compute = slowly
    return passes


async def ask_after_lookup(client, max_new_tokens):
    """Answer PROMPT in a session that first looks it up in the stages' prefix caches."""
    async with client.open_request(PROMPT, max_new_tokens=max_new_tokens, at_once=False) as request:
        async for _ in request:
            pass
    return request.result


async def give_up_early(client):
    """Disconnect after two whole chunks' progress, and return the first and the last count."""
    counts, enough = [], asyncio.Event()

    def report(done, total):
        assert total == len(PROMPT)
        counts.append(done)
        if done >= counts[0] + 2 * 16:
            enough.set()

    await first_of(client.generate(PROMPT, max_new_tokens=4, on_prefill=report), enough.wait())
    return counts[0], counts[-1]


@pytest.mark.parametrize("slow", [0, 1])
@simulated
async def test_a_retried_prefill_resumes_where_the_last_one_stopped(caching, target, slow, monkeypatch):
    async with swarm_client(caching.addresses, str(target), "none") as client:
        await client.generate([*PROMPT[:5], 310], max_new_tokens=1)  # A cached template header must not hide the rest.
        monkeypatch.setattr(lane_link, "CLOSE_SECONDS", 0.03)  # A pass outlasts the close.
        slow_down(caching.nodes[slow], 0.06)
        reached = 5
        for _ in range(3):
            start, end = await give_up_early(client)
            assert reached <= start < end
            reached = end
        result = await client.generate(PROMPT, max_new_tokens=4)
    assert result.stats.cached_tokens >= reached >= 5 + 6 * 16
    target.greedy(PROMPT, 4).assert_same(result.token_ids)


async def test_a_new_client_hits_the_prefix_cache_for_a_short_prompt_on_slow_stages(caching, target, tmp_path):
    caching.nodes[0].engine.costs.add_probe(1, 1.0)
    for cached in (0, len(PROMPT) - 1):
        async with swarm_client(caching.addresses, str(target), "none", data_dir=tmp_path) as client:
            assert (await client.generate(PROMPT, max_new_tokens=1)).stats.cached_tokens == cached


@pytest.mark.faults("sessions")
async def test_the_prompt_of_an_open_session_is_shared_with_its_caller_only(caching, target):
    async with swarm_client(caching.addresses, str(target), "ngram") as client, client.conversation(positions=300) as first:
        for prompt in (PROMPT[:30], PROMPT):  # The second turn leaves gaps in the node ids.
            async for _ in first.ask(prompt, max_new_tokens=6):
                pass
        for caller, cached in (("other", 0), ("", len(PROMPT) - 1)):
            async with client.open_request(PROMPT, max_new_tokens=6, caller=caller, at_once=False) as second:
                async for _ in second:
                    pass
            assert (second.result.stats.cached_tokens, second.result.token_ids) == (cached, first.result.token_ids)


async def test_a_prompt_stays_shared_if_its_session_closes_just_before_the_copy(caching, target, monkeypatch):
    allocator = caching.nodes[0].service._kv_allocator
    async with swarm_client(caching.addresses, str(target), "none") as client, AsyncExitStack() as source:
        first = await source.enter_async_context(client.conversation(positions=300))
        async for _ in first.ask(PROMPT, max_new_tokens=6):
            pass
        expected, allocate, is_claimed = first.result.token_ids, allocator.open, asyncio.Event()

        async def after_the_close(claim):
            is_claimed.set()
            await eventually(lambda: len(allocator.kept))
            return await allocate(claim)

        monkeypatch.setattr(allocator, "open", after_the_close)
        monkeypatch.setattr(allocator, "_may_take", lambda *_: False)  # as for another conversation
        again = asyncio.create_task(ask_after_lookup(client, 6))
        await is_claimed.wait()
        await source.aclose()
        result = await again
    assert (result.stats.cached_tokens, result.stats.lanes, result.token_ids) == (len(PROMPT) - 1, 1, expected)


async def test_a_planned_copy_never_gets_the_tokens_of_a_session_that_took_its_prefix_over(target, monkeypatch):
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        allocator = swarm.nodes[0].service._kv_allocator
        expected = await client.generate(PROMPT, max_new_tokens=8)
        await eventually(lambda: len(allocator.kept))
        allocate, is_claimed, is_overwritten = allocator.open, asyncio.Event(), asyncio.Event()

        async def after_the_overwrite(claim):
            monkeypatch.setattr(allocator, "open", allocate)
            is_claimed.set()
            await is_overwritten.wait()
            return await allocate(claim)

        monkeypatch.setattr(allocator, "open", after_the_overwrite)
        monkeypatch.setattr(allocator, "_may_take", lambda *_: False)  # as for another conversation
        again = asyncio.create_task(ask_after_lookup(client, 8))
        await is_claimed.wait()
        monkeypatch.setattr(allocator, "_may_take", lambda *_: True)  # as when memory is scarce
        edit = [*PROMPT[:193], 5, 9, 11, 13, 17, 19, 23, 29]
        async with client.open_request(edit, max_new_tokens=8, at_once=False) as edited:
            async for _ in edited:
                pass
            is_overwritten.set()
            result = await again
    assert 0 < edited.result.stats.cached_tokens <= 193
    assert result.token_ids == expected.token_ids


async def test_a_copy_succeeds_if_it_runs_before_another_session_truncates_its_prefix(target, monkeypatch):
    async with swarm_of(target, 1, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        allocator = swarm.nodes[0].service._kv_allocator
        expected = await client.generate(PROMPT, max_new_tokens=8)
        await eventually(lambda: len(allocator.kept))
        allocate, claims, is_copied = allocator.open, [], asyncio.Event()

        async def copy_after_both_claims(claim):
            claims.append(claim)
            await (is_copied.wait() if claim.takes_context else eventually(lambda: len(claims) == 2))
            kv_cache = await allocate(claim)
            is_copied.set()
            return kv_cache

        monkeypatch.setattr(allocator, "open", copy_after_both_claims)
        monkeypatch.setattr(allocator, "_may_take", lambda *_: False)  # as for another conversation
        again = asyncio.create_task(ask_after_lookup(client, 8))
        await eventually(lambda: claims)
        monkeypatch.setattr(allocator, "_may_take", lambda *_: True)  # as when memory is scarce
        async with client.open_request([*PROMPT[:193], 5, 9, 11], max_new_tokens=1, at_once=False) as request:
            async for _ in request:
                pass
        result = await again
    assert [claim.takes_context for claim in claims] == [False, True]
    assert (result.stats.cached_tokens, result.token_ids) == (len(PROMPT) - 1, expected.token_ids)


@simulated
async def test_a_prefill_may_outlast_the_timeout_while_it_advances(caching, target):
    slow_down(caching.nodes[1], 0.2)
    async with swarm_client(caching.addresses, str(target), "none", timeout=0.7) as client:
        result = await client.generate(PROMPT[:128], max_new_tokens=1)
    assert result.stats.seconds > 2 * 0.7
    assert result.stats.reroutes == 0


@simulated
async def test_a_stalled_prefill_times_out(caching, target):
    passes = slow_down(caching.nodes[1], 0.05)
    async with swarm_client(caching.addresses, str(target), "none", timeout=0.3) as client:
        request = asyncio.create_task(client.generate(PROMPT, max_new_tokens=1))
        await eventually(lambda: len(passes) > 1)
        async with caching.nodes[1].engine.held_up():
            with pytest.raises(NoPeers):
                await request


@simulated
async def test_a_blocked_write_ends_the_session_only_when_the_next_stage_stalls(caching, monkeypatch):
    monkeypatch.setattr(downstream, "WRITE_SECONDS", 0.3)
    monkeypatch.setattr(scheduler, "STALL_SECONDS", 0.1)
    async with open_raw(caching.nodes) as session:
        await session.greedy([5, 6], 1)
        with caching.nodes[0].service.sessions.running[session.session_id]._downstream._watchdog:
            await asyncio.sleep(0.7)
            assert caching.sessions == 2
            async with caching.nodes[1].engine.held_up():
                failure = await session.failure()
    assert isinstance(failure, TimedOut)
    assert caching.nodes[1].address in str(failure)


@pytest.mark.faults("sessions")
async def test_a_prefill_that_advances_survives_failures_further_apart_than_the_timeout(caching, target):
    passes, last = slow_down(caching.nodes[0], 0.4), caching.nodes[1].service
    async with swarm_client(caching.addresses, str(target), "none", timeout=2) as client:
        answer = asyncio.create_task(client.generate(PROMPT, max_new_tokens=4))
        for count in (2, 11):
            await eventually(lambda count=count: len(passes) >= count)
            (session_id,) = last.sessions.running
            await last.sessions._end(session_id, PeerLost("the link broke"))
        target.greedy(PROMPT, 4).assert_same((await answer).token_ids)
