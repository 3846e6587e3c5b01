"""A conversation reaches the disk while it stays in use, so a kill or a power cut does not lose it."""

import asyncio
import logging
import shutil
from types import SimpleNamespace

import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_core.system.tasks import in_background
from dsd_engine.pytorch.kv_cache import KvStore
from dsd_node.stage.disk import cache
from testbed.simulation.world import simulated
from tests.conftest import eventually
from tests.node.stage.disk.restarts import Machines, longest_entry, real_nodes

PROMPT = [1 + 7 * index % 300 for index in range(300)]


@pytest.fixture
def machines(target, tmp_path, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    monkeypatch.setattr(cache, "MAX_COPY_BYTES", 1)
    return Machines(target, [range(2), range(2, 4)], tmp_path)


async def assert_cached(machines, prompt):
    result = await machines.ask(prompt)
    assert result.stats.cached_tokens == len(prompt) - 1
    machines.model.greedy(prompt, 4).assert_same(result.token_ids)


@pytest.mark.faults("failover")
@pytest.mark.parametrize("backend", ["", ":F32"], ids=["PyTorch", "llama.cpp"])
async def test_a_conversation_outlasts_kill_9(target, tmp_path, backend, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    models = {"0:4": f"{target}{backend}"}
    async with real_nodes(tmp_path, models) as (swarm, client):
        before = await client.generate(PROMPT, max_new_tokens=4)
        await eventually(lambda: longest_entry(tmp_path, 0) >= len(PROMPT) - 1)
        swarm.nodes[0].process.kill()
    async with real_nodes(tmp_path, models) as (_, client):
        after = await client.generate(PROMPT, max_new_tokens=4)
    assert (after.stats.cached_tokens, after.token_ids) == (len(PROMPT) - 1, before.token_ids)


@simulated
async def test_a_turn_copies_only_its_new_blocks_and_stays_in_memory(machines, monkeypatch, caplog):
    copied, read_tokens, longer = [], KvStore.read_tokens, [*PROMPT, *[9] * 100]
    monkeypatch.setattr(KvStore, "read_tokens", lambda store, rows: copied.append(rows[0]) or read_tokens(store, rows))
    caplog.set_level(logging.INFO, cache.__name__)
    async with machines.running() as client:
        await client.generate(PROMPT, max_new_tokens=1)
        await machines.until_saved(len(PROMPT))
        copied.clear()
        assert (await client.generate(longer, max_new_tokens=1)).stats.cached_tokens == 300
        await machines.until_saved(len(longer))
        assert [node.service.sessions.allocator.cached_tokens for node in machines.swarm.nodes] == [384, 384]
        restarted = machines.after_a_power_cut()
    assert min(copied) > 256
    assert "loaded a prefix" not in caplog.text
    await assert_cached(restarted, longer)


@simulated
async def test_a_session_that_stays_open_between_turns_is_saved(machines):
    async with machines.running() as client, client.conversation(positions=400) as conversation:
        async for _ in conversation.ask(PROMPT, max_new_tokens=2):
            pass
        await machines.until_saved(len(PROMPT) - 1)
        restarted = machines.after_a_power_cut()
    await assert_cached(restarted, PROMPT)


@pytest.mark.faults("failover")
async def test_agents_that_never_pause_are_saved(machines, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 1000.0)
    monkeypatch.setattr(cache, "MAX_UNSAVED_SECONDS", 0.2)
    prompts = [[first, *PROMPT] for first in (5, 6)]

    async def agent(prompt):
        while True:
            await client.generate(prompt, max_new_tokens=1)

    async with machines.running() as client, in_background(agent(prompts[0])), in_background(agent(prompts[1])):
        await eventually(lambda: all(len(machines.files("*.prefix", node)) >= 2 for node in range(2)), 60.0)


@simulated
async def test_a_full_disk_is_reported_in_one_line_and_the_node_serves_on(machines, monkeypatch, caplog):
    async with machines.running() as client:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=1 << 20))
        for first in (5, 6):
            await client.generate([first, *PROMPT], max_new_tokens=1)
            await asyncio.sleep(3 * cache.SAVE_AFTER_SECONDS)
        assert (await client.generate([5, *PROMPT], max_new_tokens=1)).stats.cached_tokens == len(PROMPT)
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert ["is nearly full; make room" in line for line in warnings] == [True, True]  # one for each node
    assert machines.files() == []
