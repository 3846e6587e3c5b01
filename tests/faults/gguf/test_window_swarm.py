"""A swarm whose sliding-window layers evict tokens: long prompts, drafts, cached prefixes and early edits."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import numpy as np
import pytest
import pytest_asyncio

from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid, tiny_hybrid
from tests.gguf_swarm.test_hybrid import MODES
from tests.swarm_client import swarm_client

TEXT = np.random.default_rng(0).integers(32, 127, 6400).tolist()
"""More tokens than sliding layers keep."""


@pytest.fixture(scope="module")
def gemma(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TinyHybrid]:
    with tiny_hybrid("gemma3-long", tmp_path_factory.mktemp("gemma")) as model:
        model.whole.close()
        model.whole = model.runtime(options=replace(model.runtime().options, swa_full=True)).load(model.layers)
        yield model
        model.whole.close()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def halves(gemma: TinyHybrid) -> AsyncIterator[InProcessSwarm]:
    swarm = InProcessSwarm()
    for layers in gemma.halves:
        await swarm.start(gemma, layers, keep_seconds=600.0)
    yield swarm
    await swarm.stop()


async def test_a_conversation_longer_than_the_window_is_exact_in_every_mode(halves: InProcessSwarm, gemma: TinyHybrid) -> None:
    async with swarm_client(halves.addresses, str(gemma), "ngram", audit=None) as client:
        prompt, drafted = TEXT, 0
        for turn, mode in enumerate(MODES):
            result = await client.generate(prompt, max_new_tokens=24, speculation=mode)
            gemma.assert_greedy(prompt, result.token_ids)
            assert (result.stats.cached_tokens > 6000) == (turn > 0)
            prompt, drafted = [*prompt, *result.token_ids, *TEXT[:40]], drafted + result.stats.drafted
        assert drafted
        assert all(node.engine.span.context.size.window_cells < len(TEXT) for node in halves.nodes)
        for length, is_cached in ((4000, True), (1500, False)):
            result = await client.generate([*TEXT[:length], 1], max_new_tokens=4)
            gemma.assert_greedy([*TEXT[:length], 1], result.token_ids)
            assert (result.stats.cached_tokens > 0) == is_cached


async def test_an_edit_before_the_window_prefills_the_session_again(halves: InProcessSwarm, gemma: TinyHybrid) -> None:
    async with (
        swarm_client(halves.addresses, str(gemma), "none", audit=None) as client,
        client.conversation(positions=7000) as answers,
    ):
        for prompt in (TEXT[1:], [*TEXT[1:1200], 1]):
            async for _ in answers.ask(prompt, max_new_tokens=4):
                pass
            gemma.assert_greedy(prompt, answers.result.token_ids)
        assert answers.result.stats.cached_tokens == 0


async def test_the_next_turn_is_cached_after_a_stop_behind_a_node_that_decodes_ahead(
    new_swarm: InProcessSwarm, gemma: TinyHybrid
) -> None:
    await new_swarm.start(gemma, gemma.layers, keep_seconds=600.0)
    async with swarm_client(new_swarm.addresses, str(gemma), "none", audit=None) as client:
        async with client.open_request(TEXT, max_new_tokens=200) as request:
            begun = [token.id for _ in range(3) for token in (await anext(request)).tokens]
            await anext(request)
        prompt = [*TEXT, *begun, *TEXT[:5]]
        result = await client.generate(prompt, max_new_tokens=8)
    gemma.assert_greedy(prompt, result.token_ids)
    assert (result.stats.schedule, result.stats.reroutes) == ("decoding ahead", 0)
    assert result.stats.cached_tokens >= len(TEXT)
