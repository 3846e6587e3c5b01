"""Sessions reserve KV cache as they grow, and every admitted session completes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from dsd_client.swarm.session import lane_source
from dsd_core.errors import OutOfCapacity
from dsd_core.system.tasks import in_background
from dsd_node.rpc import stage
from dsd_node.stage import kv_allocator, session
from testbed.simulation.world import simulated
from tests.client.chats import chat_answer
from tests.client.gateway.conftest import served
from tests.conftest import POSITIONS, InProcessSwarm, TinyModel, build_model, save, swarm_of
from tests.swarm_client import swarm_client

ROOM = 400
"""Positions of each node, for sessions that may have 300 each."""


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lane_source, "ANSWER_TOKENS", 24)
    monkeypatch.setattr(kv_allocator, "GROWTH_TOKENS", 16)
    monkeypatch.setattr(session, "KEEPALIVE_SECONDS", 0.01)


@pytest_asyncio.fixture(loop_scope="session")
async def small(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm:
        for node in swarm.nodes:
            node.service._quotas.grant(node.engine.span.kv_bytes(ROOM))
        yield swarm


@simulated
async def test_the_kv_cache_grows_with_the_output_instead_of_being_reserved_up_front(
    small: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with (
        swarm_client(small.addresses, str(target), "none") as client,
        client.conversation(positions=250, speculation="off") as talk,
    ):
        assert small.nodes[0].engine.reserved_bytes == small.nodes[0].engine.span.kv_bytes(24)
        chunks = [chunk async for chunk in talk.ask(prompt, max_new_tokens=60)]
        target.greedy(prompt, 60).assert_same([token for chunk in chunks for token in chunk.token_ids])
        held = small.nodes[0].engine.reserved_bytes // small.nodes[0].engine.span.kv_bytes(1)
        assert len(prompt) + 59 <= held <= len(prompt) + 60 + 16


@pytest.mark.faults("load")
@simulated
async def test_oversubscribed_sessions_wait_for_memory_and_all_complete(
    small: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    waited = 0
    say = session.ServedSession._send_keepalive

    async def count(*given: Any) -> None:
        nonlocal waited
        waited += 1
        await say(*given)

    session.ServedSession._send_keepalive = count  # type: ignore[method-assign]
    try:
        async with (
            in_background(small.nodes[0].service.sessions.close_idle()),
            in_background(small.nodes[1].service.sessions.close_idle()),
            swarm_client(small.addresses, str(target), "none", timeout=60) as client,
        ):
            questions = [[*prompt, token] for token in prompt[:8]]
            answers = await asyncio.gather(
                *(client.generate(question, max_new_tokens=90, speculation="off") for question in questions)
            )
    finally:
        session.ServedSession._send_keepalive = say  # type: ignore[method-assign]
    for question, answer in zip(questions, answers, strict=True):
        target.greedy(question, 90).assert_same(answer.token_ids)
    assert waited, "eight answers need twice the room that there is"


@pytest.mark.parametrize(("room", "least", "most"), [(100_000, 40_000, 40_000), (16_000, 10_000, 14_000)])
async def test_a_request_without_a_token_limit_asks_for_the_capacity_that_fits(
    target: TinyModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int, least: int, most: int
) -> None:
    """The first attempt must succeed, both from Python and over HTTP."""
    long = save(build_model("qwen3", len(target.tokenizer), max_position_embeddings=40_000), target.tokenizer, tmp_path)
    asked, wanted = [], stage.StageService._kv_request
    monkeypatch.setattr(stage.StageService, "_kv_request", lambda *args: asked.append(args[2].max_tokens) or wanted(*args))
    hello: Any = [{"role": "user", "content": "hello"}]
    async with swarm_of(long, 1) as swarm:
        swarm.nodes[0].service._quotas.grant(swarm.nodes[0].engine.span.kv_bytes(room))
        async with (
            swarm_client(swarm.addresses, str(long), "none") as client,
            served(client) as gateway,
            gateway.openai() as openai,
        ):
            assert (await chat_answer(client, hello, schema={"const": "a"})).value == "a"
            form: Any = {"type": "json_schema", "json_schema": {"name": "a", "schema": {"const": "a"}}}
            await openai.chat.completions.create(model=gateway.model, messages=hello, response_format=form)
    assert [least <= positions <= most for positions in asked] == [True, True], asked


@simulated
async def test_a_request_that_can_never_fit_is_refused_without_retry_after(
    small: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    async with swarm_client(small.addresses, str(target), "none") as client:
        with pytest.raises(OutOfCapacity) as refused:
            await client.generate(prompt, max_new_tokens=POSITIONS - len(prompt), speculation="off")
        assert refused.value.retry_after is None


@pytest.mark.faults("sessions")
@simulated
async def test_an_idle_conversation_is_preempted_and_resumes_correctly(
    small: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dsd_node.limits.admission.QUIET_SECONDS", 0.0)
    async with (
        swarm_client(small.addresses, str(target), "none") as client,
        client.conversation(positions=250, speculation="off") as talk,
    ):
        _ = [chunk async for chunk in talk.ask(prompt, max_new_tokens=60)]
        text = [*prompt, *talk.result.token_ids]
        for token in prompt[:3]:
            await client.generate([token, *prompt], max_new_tokens=220, speculation="off")
        _ = [chunk async for chunk in talk.ask([*text, *prompt[:3]], max_new_tokens=20)]
        target.greedy([*text, *prompt[:3]], 20).assert_same(talk.result.token_ids)
