"""Failover, audits, schemas, drafting and overload with hybrid models, besides `tests/gguf_swarm/test_hybrid.py`."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import pytest

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.pipeline_costs import pipeline_costs
from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.audit import AUDIT_TOLERANCE_NATS
from dsd_node.limits.quotas import Limits
from tests.client.chats import chat_answer
from tests.client.swarm.session import test_auditing as audits
from tests.client.swarm.session import test_failover as failover
from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid, tiny_hybrid
from tests.engine.weights.gguf.tiny_models import write
from tests.gguf_swarm.test_hybrid import *  # noqa: F403
from tests.gguf_swarm.test_hybrid import MODES, TEXT
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.rotating


@pytest.fixture(scope="module", params=["qwen35", "qwen35moe", "nemotron_h", "lfm2", "qwen4exp", "deepseek4"])
def hybrid(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TinyHybrid]:
    with tiny_hybrid(request.param, tmp_path_factory.mktemp("hybrid")) as model:
        yield model


async def test_hybrid_stages_prefer_chains_to_trees(client: SwarmClient, hybrid: TinyHybrid) -> None:
    stages = await client._swarm.pipeline(hybrid.source.shape)
    assert pipeline_costs(stages, drafts_locally=False).prefers_chains


async def test_output_follows_a_schema(client: SwarmClient) -> None:
    schema = {"type": "object", "properties": {"is_ripe": {"type": "boolean"}}, "required": ["is_ripe"]}
    for mode in MODES:
        question = [{"role": "user", "content": "Is it ripe?"}]
        reply = await chat_answer(client, question, schema=schema | {"additionalProperties": False}, speculation=mode)
        assert reply.value in ({"is_ripe": True}, {"is_ripe": False})


async def test_a_hybrid_drafter_keeps_the_output_and_is_accepted_only_if_it_matches(
    halves: InProcessSwarm, hybrid: TinyHybrid, tmp_path
) -> None:
    for drafter, is_right in ((str(hybrid), True), (str(write("qwen3next", tmp_path / "other.gguf", chat=True)), False)):
        async with swarm_client(halves.addresses, str(hybrid), drafter, audit=None) as client:
            streamed = await client.generate(TEXT[20:60], max_new_tokens=40, speculation="streaming")
            hybrid.assert_greedy(TEXT[20:60], streamed.token_ids)
            result = await client.generate(TEXT[30:70], max_new_tokens=40, speculation="blocking", lookahead=4)
            hybrid.assert_greedy(TEXT[30:70], result.token_ids)
            judged = [stats.drafts["model"] for stats in (streamed.stats, result.stats) if "model" in stats.drafts]
            right = sum(each["judged"] * each["right"] for each in judged) / sum(each["judged"] for each in judged)
            assert (right > 0.8) == is_right


@pytest.mark.parametrize(("speculation", "standby"), [("streaming", 0), ("blocking", 1)])
async def test_failover_keeps_a_hybrid_models_output(
    new_swarm: InProcessSwarm, hybrid: TinyHybrid, speculation: str, standby: int
) -> None:
    for layers in hybrid.halves * 2:
        await new_swarm.start(hybrid, layers)
    async with swarm_client(new_swarm.addresses, str(hybrid), str(hybrid), audit=None) as client:

        async def kill(answers) -> None:
            await failover.serving(new_swarm, answers._conversation.route)[standby].kill()

        result = await failover.disturbed(client, kill, at_chunks=(3,), speculation=speculation, standby=standby)
    hybrid.assert_greedy(failover.PROMPT, result.token_ids)
    assert result.stats.reroutes == 1
    await new_swarm.is_free()


async def test_audits_ban_a_liar_and_pass_honest_nodes(
    new_swarm: InProcessSwarm, hybrid: TinyHybrid, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Random logits are so flat that no lie would be gross.
    monkeypatch.setitem(AUDIT_TOLERANCE_NATS, hybrid.source.arithmetic, 0.1)
    nodes = [await new_swarm.start(hybrid, hybrid.layers, keep_seconds=600.0) for _ in range(3)]
    audits.make_liar(nodes[0], lambda each: replace(each, choice=each.choice ^ 1))
    async with audits.auditing(nodes, hybrid, audit=1.0) as (client, auditor):
        await audits.answer_at(client, nodes[0], nodes)
        await audits.heard(auditor, 30)
        for length in (200, 120):
            hybrid.assert_greedy(TEXT[:length], await audits.answer_at(client, nodes[1], nodes, TEXT[:length]))
            await audits.heard(auditor, 30)
        assert auditor.book.banned == {nodes[0].peer}
        assert auditor.blocks_passed >= 2
        assert audits.strikes(auditor, nodes[1:]) == [0, 0]


async def test_decoding_ahead_leaves_the_recurrent_state_cached(new_swarm: InProcessSwarm, hybrid: TinyHybrid) -> None:
    await new_swarm.start(hybrid, hybrid.layers, keep_seconds=600.0)
    async with swarm_client(new_swarm.addresses, str(hybrid), "none") as client:
        first = await client.generate(TEXT[:20], max_new_tokens=20)
        longer = [*TEXT[:20], *first.token_ids, 1, 2]
        second = await client.generate(longer, max_new_tokens=8)
    hybrid.assert_greedy(longer, second.token_ids)
    assert second.stats.cached_tokens == 39


async def test_sessions_beyond_the_state_memory_are_answered_exactly_or_refused(
    new_swarm: InProcessSwarm, hybrid: TinyHybrid
) -> None:
    node = await new_swarm.start(hybrid, hybrid.layers, Limits(4 * hybrid.whole.kv_bytes(20), peer_share=1.0))
    async with swarm_client(new_swarm.addresses, str(hybrid), "none") as client:
        prompts = [TEXT[start : start + 10] for start in range(8)]
        asked = (client.generate(prompt, max_new_tokens=10, speculation="off") for prompt in prompts)
        results = await asyncio.gather(*asked, return_exceptions=True)
    answered = [(prompt, each) for prompt, each in zip(prompts, results, strict=True) if not isinstance(each, OutOfCapacity)]
    assert len(answered) >= 2
    for prompt, result in answered:
        hybrid.assert_greedy(prompt, result.token_ids)
    assert not node.engine.span.context.worker.ended
