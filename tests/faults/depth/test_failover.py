"""Failover in a conversation that fills most of the KV cache. Layers have their true size, but each stage has few of them."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from dsd_core.system.tasks import cancel_all
from dsd_node.limits.quotas import Limits
from testbed.emulation.virtual_gpu.machine import pc
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

pytestmark = pytest.mark.rotating

CONTEXT, DEPTH, NEW_TOKENS, ANSWER_TOKENS = 32_768, 20_000, 100, 24
TEXT = list(range(1000, 1000 + CONTEXT))
OPTIONS = {"max_new_tokens": ANSWER_TOKENS, "speculation": "off"}


@pytest_asyncio.fixture(loop_scope="session")
async def start_stage(rig, new_swarm):
    """A function that starts a node whose KV cache holds the conversation only once, and returns it with its card."""
    sweeps = []

    def limits_of(span):
        return Limits(int(1.5 * span.kv_bytes(DEPTH)), is_private=True)

    async def start(model, layers):
        machine = rig.machine(pc(12))
        machine.card.set_time_scale(0)
        with machine.entered():
            node = await new_swarm.start(model, layers, limits_of, keep_seconds=600)
        sweeps.append(asyncio.create_task(node.service.sessions.close_idle()))
        return node, machine.card

    yield start
    await cancel_all(sweeps)


async def kill(node, _):
    await node.kill()


async def hang(node, until_the_end):
    """Stop a node's GPU, while the node still answers calls."""
    await until_the_end.enter_async_context(node.engine.held_up())


@pytest.mark.parametrize(
    ("name", "layers", "position", "fail"),
    [
        ("Qwen3-30B-A3B", 1, 0, kill),
        ("Qwen3-30B-A3B", 1, 1, hang),
        ("gpt-oss-120B", 2, 1, kill),
        ("Qwen3.5-27B", 4, 1, kill),
    ],
    ids=["first-killed", "last-hangs", "sliding-window", "hybrid"],
)
async def test_a_failover_costs_one_prefill_and_moves_no_kv_cache(rig, new_swarm, start_stage, name, layers, position, fail):
    model, spans = Planned(rig.model(name, 2 * layers), CONTEXT), (range(layers), range(layers, 2 * layers))
    stages = [await start_stage(model, span) for span in (*spans, spans[position])]
    client = swarm_client(new_swarm.addresses, str(model), "none", audit=None)
    async with client, AsyncExitStack() as until_the_end, asyncio.timeout(200):
        undisturbed = await client.generate(TEXT[:DEPTH], **OPTIONS)
        for _, card in stages:
            card.reset_counts()
        token_ids = []
        async for chunk in client.stream(TEXT[:DEPTH], **OPTIONS):
            if not token_ids:
                (failed,) = [stage for stage in stages if stage[0].address == chunk.route[position]]
                stages.remove(failed)
                await fail(failed[0], until_the_end)
            token_ids += chunk.token_ids
        assert token_ids == list(undisturbed.token_ids)
        following = await client.generate(TEXT[: DEPTH + NEW_TOKENS], **OPTIONS)

    assert following.stats.reroutes == 0
    assert following.stats.cached_tokens >= 0.95 * DEPTH
    for node, card in stages:
        counts = card.counts()
        assert DEPTH <= counts.rows <= 1.05 * DEPTH
        assert not counts.failed_allocations
        assert counts.up.kv.nbytes <= node.engine.span.kv_bytes(DEPTH) / 4
