"""A system prompt's checkpoint outlasts a batch job, and a model with checkpoints gives the true reason for a miss."""

import pytest

from tests.conftest import eventually
from tests.faults.gguf.test_disk_prefixes import positions  # noqa: F401
from tests.faults.gguf.test_shared_beginnings import ask, cached, chat, gemma, hybrid, release, text  # noqa: F401
from tests.node.stage.disk.restarts import Machines

pytestmark = pytest.mark.rotating

SYSTEM_TOKENS, CACHE_TOKENS = 600, 3000


async def until_idle(machines):
    await eventually(lambda: all(node.sessions == 0 for node in machines.swarm.nodes))


async def test_a_second_chat_has_its_system_prompt_cached_after_a_batch_job(hybrid, cached, tmp_path):  # noqa: F811
    machines, system = Machines(hybrid, hybrid.halves, tmp_path), text(SYSTEM_TOKENS, "system")
    rows = [chat("", text(900, row)) for row in range(12)]
    async with machines.running(budget=0) as client:
        answer = await ask(client, chat(system, "Tide?"))
        await ask(client, chat(system, "Tide?", answer.text, "Ferry?"))
        for node in machines.swarm.nodes:
            node.service._quotas.grant(3 * node.engine.span.kv_bytes(CACHE_TOKENS // 3))
        for row in rows:
            await ask(client, row)
        assert await cached(client, hybrid, chat(system, "Bridge?")) >= SYSTEM_TOKENS
        assert (await ask(client, rows[1])).stats.cached_tokens < 64, "the batch has overflowed"


async def test_a_hybrid_that_has_lost_a_system_prompt_blames_the_eviction(hybrid, tmp_path):  # noqa: F811
    machines, system = Machines(hybrid, hybrid.halves, tmp_path), text(SYSTEM_TOKENS, "system")
    async with machines.running(budget=0) as client:
        await ask(client, chat(system, text(50, "one")))
        await until_idle(machines)
        await machines.swarm.nodes[1].service._kv_allocator.drop_all()
        stats = (await ask(client, chat(system, text(50, "other")))).stats
    assert (stats.cached_tokens, stats.cache_miss) == (0, "evicted")


async def test_a_sliding_window_blames_a_change_beyond_its_reach(gemma, tmp_path):  # noqa: F811
    machines, system, opening = Machines(gemma, gemma.halves, tmp_path), text(SYSTEM_TOKENS, "system"), text(500, "opening")
    async with machines.running(budget=0) as client:
        await ask(client, chat(system, opening + text(5000, "long")))
        await until_idle(machines)
        stats = (await ask(client, chat(system, opening + "Tide?"))).stats
    assert SYSTEM_TOKENS <= stats.cached_tokens < SYSTEM_TOKENS + 100
    assert stats.cache_miss == "prompt_changed"
