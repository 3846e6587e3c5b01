"""A swarm that serves a hybrid model. `tests/faults/gguf/test_hybrid_swarm.py` runs more cases on more families."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import numpy as np
import pytest
import pytest_asyncio

from dsd_client.swarm.client import SwarmClient
from tests.client.chats import chat_answer
from tests.conftest import InProcessSwarm, eventually
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid, tiny_hybrid
from tests.node.conftest import open_raw
from tests.swarm_client import swarm_client

TEXT = np.random.default_rng(0).integers(32, 127, 600).tolist()
MODES = ("off", "blocking", "streaming")


@pytest.fixture(scope="module")
def hybrid(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TinyHybrid]:
    with tiny_hybrid("qwen35-mtp", tmp_path_factory.mktemp("hybrid")) as model:
        yield model


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def halves(hybrid: TinyHybrid) -> AsyncIterator[InProcessSwarm]:
    swarm = InProcessSwarm()
    for layers in hybrid.halves:
        await swarm.start(hybrid, layers, keep_seconds=600.0)
    yield swarm
    await swarm.stop()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(halves: InProcessSwarm, hybrid: TinyHybrid) -> AsyncIterator[SwarmClient]:
    async with swarm_client(halves.addresses, str(hybrid), "ngram", audit=None) as opened:
        yield opened


@pytest.fixture
def computed(halves: InProcessSwarm, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The position of every row that a stage gives to llama.cpp."""
    positions: list[int] = []
    for span in (node.engine.span for node in halves.nodes):

        def run(planned, frames, original=span.context.run):
            positions.extend(row.position for row in planned.rows)
            return original(planned, frames)

        monkeypatch.setattr(span.context, "run", run)
    return positions


@pytest.mark.faults("gguf")
async def test_concurrent_requests_in_every_mode_match_the_unsplit_model(client: SwarmClient, hybrid: TinyHybrid) -> None:
    prompts = {mode: TEXT[start : start + 200] for start, mode in enumerate(MODES, 1)}
    asked = (client.generate(prompts[mode], max_new_tokens=32, speculation=mode, logprobs=1) for mode in MODES)
    results = await asyncio.gather(*asked)
    for mode, result in zip(MODES, results, strict=True):
        hybrid.assert_greedy(prompts[mode], result.token_ids)
        errors = hybrid.log_prob_errors(prompts[mode], result)
        assert np.quantile(errors, 0.8) < 0.02, errors
    assert sum(result.stats.drafted for result in results) > 0


async def test_what_a_prompt_leaves_of_the_budget_is_not_spent_on_a_scrap_of_the_next(halves, monkeypatch) -> None:
    engine, batches = halves.nodes[0].engine, []
    compute = engine.span.compute
    monkeypatch.setattr("dsd_node.stage.chunked_prefill.prefill_budget", lambda *_: 32)
    monkeypatch.setattr(engine.span, "compute", lambda rows: batches.append([len(each.ids) for each in rows]) or compute(rows))
    async with open_raw(halves.nodes) as one, open_raw(halves.nodes) as other:
        async with engine.held_up():
            await one.send_run(TEXT[:27], 0)
            await other.send_run(TEXT[100:130], 0)
            await eventually(lambda: len(engine._prompts) == 2)
        await one.verdict()
        await other.verdict()
    assert batches == [[27], [30]]


@pytest.mark.usefixtures("passes_of_whole_blocks")
async def test_cached_tokens_are_those_that_no_stage_computed(
    client: SwarmClient, hybrid: TinyHybrid, computed: list[int]
) -> None:
    async def ask(prompt: list[int], cached: int) -> list[int]:
        computed.clear()
        result = await client.generate(prompt, max_new_tokens=4, speculation="off")
        hybrid.assert_greedy(prompt, result.token_ids)
        assert result.stats.cached_tokens == min(computed)
        assert result.stats.cached_tokens >= cached or not hybrid.source.cutter.family.can_restore
        return [*prompt, *result.token_ids]

    await ask(TEXT[:300], 0)
    chat = await ask(TEXT[:300], 256)
    await ask([*chat, *TEXT[300:340]], 303)
    await ask([*TEXT[:150], 1, *TEXT[400:500]], 0)  # an edit before the checkpoint leaves one for the next edit
    await ask([*TEXT[:150], 2, *TEXT[500:600]], 128)


@pytest.mark.usefixtures("passes_of_whole_blocks")
async def test_an_edit_in_an_open_session_resumes_from_the_last_checkpoint_before_it(
    client: SwarmClient, hybrid: TinyHybrid, computed: list[int]
) -> None:
    async with client.conversation(positions=400, speculation="off") as answers:
        for prompt, cached in ((TEXT[10:310], 0), ([*TEXT[10:306], 1, 2], 292), ([*TEXT[10:210], 3], 0)):
            computed.clear()
            async for _ in answers.ask(prompt, max_new_tokens=4):
                pass
            hybrid.assert_greedy(prompt, answers.result.token_ids)
            assert answers.result.stats.cached_tokens == min(computed) == cached


async def test_a_second_chat_resumes_from_the_end_of_the_system_prompt(client: SwarmClient, computed: list[int]) -> None:
    for question in ("High tide?", "When does the ferry leave?"):
        computed.clear()
        messages = [{"role": "system", "content": "You sail. " * 20}, {"role": "user", "content": question}]
        answer = await chat_answer(client, messages, max_tokens=1, speculation="off")
    assert 200 < answer.result.stats.cached_tokens == min(computed)


@pytest.mark.faults("gguf")
async def test_the_question_after_a_tool_loop_resumes_from_the_question_before_it(
    client: SwarmClient, hybrid: TinyHybrid
) -> None:
    async def ask(prompt: list[int], is_tool_step: bool = False) -> int:
        result = await client.generate(prompt, max_new_tokens=1, speculation="off", is_tool_step=is_tool_step)
        hybrid.assert_greedy(prompt, result.token_ids)
        return result.stats.cached_tokens

    question = TEXT[20:160]
    await ask(question)
    assert await ask([*question, *TEXT[200:320]], is_tool_step=True) >= 128
    assert await ask([*question, *TEXT[200:318], *TEXT[400:500]], is_tool_step=True) >= len(question)
    assert await ask([*question[:-2], *TEXT[500:600]]) >= 64  # The template has dropped the loop's reasoning.
