"""A hybrid or a sliding-window model on two stages reuses a shared beginning the first time, on both libraries."""

from contextlib import closing
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np
import pytest

from dsd_client.chat.history import ChatHistory
from dsd_engine.llama_cpp.native import library
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS
from tests.client.chats import chat_answer
from tests.conftest import eventually
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.faults.gguf.source_build import library_1_0
from tests.faults.gguf.test_disk_prefixes import positions  # noqa: F401
from tests.node.stage.disk.restarts import Machines

pytestmark = pytest.mark.rotating

ANSWER = 8


@pytest.fixture(scope="module", params=["wheel", "1.0"], autouse=True)
def release(request):
    with pytest.MonkeyPatch.context() as patch:
        path = library_1_0() if request.param == "1.0" else library.packaged_libraries()[0]
        patch.setenv(library.VARIABLE, str(path))
        yield request.param


@pytest.fixture(scope="module")
def hybrid(release, tmp_path_factory):
    with tiny_hybrid("qwen35-long", tmp_path_factory.mktemp("hybrid")) as model:
        yield model


@pytest.fixture(scope="module")
def gemma(release, tmp_path_factory):
    with tiny_hybrid("gemma3-long", tmp_path_factory.mktemp("gemma")) as model:
        model.whole.close()
        model.whole = model.runtime(options=replace(model.runtime().options, swa_full=True)).load(model.layers)
        with closing(model.whole):
            yield model


def text(tokens, seed):
    """The tiny models have a token for each of these characters."""
    return "".join(Random(seed).choices("abcdefgijk", k=tokens))


def chat(system, *turns):
    messages = [{"role": "assistant" if number % 2 else "user", "content": each} for number, each in enumerate(turns)]
    return ([{"role": "system", "content": system}] if system else []) + messages


async def ask(client, messages, **options):
    return (await chat_answer(client, messages, max_tokens=ANSWER, logprobs=1, temperature=0, **options)).result


@pytest.fixture
def cached(positions):  # noqa: F811
    async def cached_tokens(client, model, messages):
        """Return the tokens that no stage computed, after comparing the answer's logits with those of a new prefill."""
        positions.clear()
        result = await ask(client, messages)
        assert result.stats.cached_tokens == min(positions)
        errors = model.log_prob_errors(ChatHistory(client.target, messages=messages).whole_prompt(), result)
        assert np.median(errors) < 0.02, errors
        return result.stats.cached_tokens

    return cached_tokens


async def first_chat(machines, client, system):
    """Chat until the turns' checkpoints compete with the system prompt's, and return the machines after a power cut."""
    turns = []
    for turn in range(5):
        turns.append(text(700, turn))
        turns.append((await ask(client, chat(system, *turns))).text)
    await machines.until_saved(len(system) + 5 * 700)
    return machines.after_a_power_cut()


async def test_a_very_long_system_prompt_is_cached_also_after_a_restart(hybrid, positions, tmp_path):  # noqa: F811
    """The next test compares logits. At this depth, two new prefills in other chunks already give a random model other text."""
    machines, system = Machines(hybrid, hybrid.halves, tmp_path), text(20_000, "system")

    async def cached_tokens(client, question):
        positions.clear()
        result = await ask(client, chat(system, question))
        assert result.stats.cached_tokens == min(positions)
        return result.stats.cached_tokens

    async with machines.running() as client:
        restarted = await first_chat(machines, client, system)
        assert await cached_tokens(client, "Tide?") >= len(system)
    async with restarted.running() as client:
        assert await cached_tokens(client, text(600, "long")) >= len(system)


async def test_a_cached_system_prompt_changes_no_bit_on_deterministic_stages_also_after_a_restart(hybrid, tmp_path):
    machines, system = Machines(hybrid, hybrid.halves, tmp_path, is_deterministic=True), text(3000, "system")
    second_chat = chat(system, text(600, "long"))
    async with machines.running() as client:
        restarted = await first_chat(machines, client, system)
        from_memory = await ask(client, second_chat)
    async with restarted.running() as client:
        from_disk = await ask(client, second_chat)
        prefilled = await ask(client, second_chat, caller="another")
    assert prefilled.stats.cached_tokens == 0
    for result in (from_memory, from_disk):
        assert result.stats.cached_tokens >= len(system)
        assert [token.log_prob for token in result.tokens] == [token.log_prob for token in prefilled.tokens]


async def test_a_second_chat_has_its_system_prompt_cached_also_after_a_restart(hybrid, cached, tmp_path):
    tokens = 1500
    machines, system = Machines(hybrid, hybrid.halves, tmp_path), text(tokens, "system")
    async with machines.running() as client:
        restarted = await first_chat(machines, client, system)
        assert await cached(client, hybrid, chat(system, "Tide?")) >= tokens
        assert (await ask(client, chat(system[:1500], "Tide?"), caller="another")).stats.cached_tokens == 0
    async with restarted.running() as client:
        assert await cached(client, hybrid, chat(system, text(600, "long"))) >= tokens


@pytest.mark.parametrize("tokens", [1000, 2500])
async def test_a_second_question_has_most_of_its_document_cached(hybrid, tokens, cached, tmp_path):
    async with Machines(hybrid, hybrid.halves, tmp_path).running() as client:
        await ask(client, chat("", text(tokens, "document") + text(120, "one")))
        count = await cached(client, hybrid, chat("", text(tokens, "document") + text(120, "other")))
    assert count >= 0.8 * (tokens + 120)


async def test_a_second_rewind_resumes_from_the_first_although_the_original_matches_further(hybrid, cached, tmp_path):
    turns = []
    async with Machines(hybrid, hybrid.halves, tmp_path).running() as client:
        for turn in range(10):
            turns.append("aaaa" + text(200, turn))
            turns.append((await ask(client, chat("", *turns))).text)
        assert await cached(client, hybrid, chat("", *turns[:8], "bbbb")) < 4 * 200, "the original has no checkpoint there"
        assert await cached(client, hybrid, chat("", *turns[:8], "aaaakk")) > 4 * 200


async def test_another_question_after_the_same_examples_has_them_cached(hybrid, cached, tmp_path):
    examples = [text(150, number) for number in range(6)]
    async with Machines(hybrid, hybrid.halves, tmp_path).running() as client:
        await ask(client, chat("", *examples, text(300, "one")))
        assert await cached(client, hybrid, chat("", *examples, text(300, "other"))) > 6 * 150


async def test_stages_keep_the_same_few_checkpoints_whatever_a_client_names(hybrid, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.arguments.MAX_BOUNDARIES", 1000)
    monkeypatch.setattr(
        "dsd_node.stage.chunked_prefill.prefill_budget", lambda _, load, *__: 200 if load.route.later_stages else 320
    )
    machines, prompt = Machines(hybrid, hybrid.halves, tmp_path), []
    async with machines.running() as client:
        for turn in range(3):
            boundaries = [*range(len(prompt) + 300, len(prompt) + 3000, 300), 0, 2**32 - 1]
            prompt += Random(turn).choices(range(32, 127), k=3000)
            await client.generate(prompt, max_new_tokens=ANSWER, boundaries=boundaries)
            await eventually(lambda: all(node.sessions == 0 for node in machines.swarm.nodes))
            spans = (node.engine.span for node in machines.swarm.nodes)
            one, other = ([state.length for state in span.pool.prefixes[-1].branches.checkpoints.saved] for span in spans)
            assert one == other
            assert 4 <= len(one) <= MAX_CHECKPOINTS


async def test_a_deterministic_stage_gives_the_same_logits_from_a_checkpoint_bit_for_bit(hybrid):
    tokens = Random(0).choices(range(32, 127), k=1400)
    with closing(hybrid.runtime().deterministic().load(hybrid.layers)) as span:
        for shared, resumed in ((301, 301), (1300, 1216)):
            other = [*tokens[:shared], 1, 2, 3]
            expected = prefill(span, other)
            with closing(span.reserve(1400)) as first:
                first.boundaries = (301,)
                prefill(span, tokens, memory=first)
                span.keep(first, range(1, 1401))
                span.resume(first, shared, 1400)
                assert first.to_replay(shared).start == resumed
                np.testing.assert_array_equal(continued(span, first, other, shared), expected)


def continued(span, kv_cache, tokens, start):
    places = np.arange(start, len(tokens))
    rows = TreeRows(kv_cache, places + 1, places, places, (), np.array(tokens[start:]), None, [len(places) - 1])
    return compute_alone(span, rows).scores


@pytest.mark.parametrize("is_swapped", [False, True], ids=["resident", "swapped"])
async def test_a_sliding_window_returns_to_the_system_prompt_also_after_a_restart(gemma, is_swapped, cached, tmp_path):
    """The first chat goes on beyond the window's reach. The later ones share more than its checkpoint holds."""
    machines, system, opening = Machines(gemma, gemma.halves, tmp_path), text(1500, "system"), text(200, "opening")
    async with machines.running() as client:
        await ask(client, chat(system, opening + text(5000, "long")))
        await eventually(lambda: all(node.sessions == 0 for node in machines.swarm.nodes))
        for node in machines.swarm.nodes if is_swapped else ():
            span = node.engine.span
            assert await node.engine.run(partial(span.pool.swap_out, span.pool.prefixes[0]))
        await machines.until_saved(6700)
        restarted = machines.after_a_power_cut()
        assert 1500 <= await cached(client, gemma, chat(system, opening + "Tide?")) < 1600
    async with restarted.running() as client:
        assert 1500 <= await cached(client, gemma, chat(system, opening + "Ferry?")) < 1600
