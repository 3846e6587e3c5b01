"""Stages of earlier releases, which keep other checkpoints: their stored prefixes, and a pipeline with today's."""

from contextlib import ExitStack
from random import Random

import numpy as np
import pytest

from dsd_client.client import Client
from tests.core.backends.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.faults.gguf.test_disk_prefixes import TEXT
from tests.releases import ROOT, node, released  # noqa: F401  # a fixture


async def ask(model, sources, folder, prompt, **options):
    """Start a stage with a disk cache from each source, ask once, and stop them."""
    spans = model.halves if len(sources) == 2 else [model.layers]
    with ExitStack() as nodes:
        addresses = []
        for number, (source, layers) in enumerate(zip(sources, spans, strict=True)):
            flags = "--model", str(model), "--layers", f"{layers.start}:{layers.stop}", "--prefix-cache-disk", "1"
            addresses.append(nodes.enter_context(node(source, folder / f"node-{number}", *flags)))
        async with Client(addresses, str(model), str(model), data_dir=folder / "client", audit=None) as client:
            return await client.generate(prompt, max_new_tokens=24, logprobs=1, speculation="blocking", lookahead=3, **options)


@pytest.mark.usefixtures("wheel")  # A stored prefix is valid only for the library that has computed it.
@pytest.mark.parametrize("released", ["4234d094", "6cc9b577", "51a1bf0e", "8752fe44", "71a823b3"], indirect=True)
@pytest.mark.parametrize(("family", "upgraded"), [("qwen35", 0), ("deepseek4", 1)])
@pytest.mark.rotating
async def test_an_upgraded_stage_continues_from_its_disk_beside_an_old_one(family, upgraded, released, tmp_path):  # noqa: F811
    with tiny_hybrid(family, tmp_path) as model:
        await ask(model, [released] * 2, tmp_path, TEXT[:600])
        result = await ask(model, [ROOT if number == upgraded else released for number in range(2)], tmp_path, TEXT)
        assert result.stats.cached_tokens == 576
        assert np.median(model.log_prob_errors(TEXT, result)) < 0.02


@pytest.mark.usefixtures("wheel")
@pytest.mark.parametrize("released", ["51a1bf0e", "8752fe44", "71a823b3"], indirect=True)
@pytest.mark.parametrize(("family", "first_chat_tokens"), [("qwen35-long", 1500), ("gemma3-long", 5500)])
async def test_an_upgraded_stage_restores_a_system_prompts_checkpoint(family, first_chat_tokens, released, tmp_path):  # noqa: F811
    """The first chat is so long that only the checkpoint in `dsd-prefix-3` leads back to the system prompt."""
    system = TEXT[:600]
    first, second = [*system, *Random(0).choices(range(32, 127), k=first_chat_tokens)], [*system, *[1] * 200]
    with tiny_hybrid(family, tmp_path) as model:
        await ask(model, [released], tmp_path, first, boundaries=[600])
        assert any(path.read_bytes().startswith(b"dsd-prefix-3") for path in tmp_path.rglob("*.prefix"))
        result = await ask(model, [ROOT], tmp_path, second, boundaries=[600])
        assert result.stats.cached_tokens == 600
        assert np.median(model.log_prob_errors(second, result)) < 0.02


@pytest.mark.parametrize("released", ["6cc9b577"], indirect=True)
@pytest.mark.parametrize("upgraded", [0, 1])
async def test_a_stage_that_ignores_boundaries_costs_the_second_chat_only_a_replay(upgraded, released, tmp_path):  # noqa: F811
    with tiny_hybrid("qwen35", tmp_path) as model, ExitStack() as nodes:
        addresses, cached = [], []
        for number, layers in enumerate(model.halves):
            options = "--model", str(model), "--layers", f"{layers.start}:{layers.stop}"
            source = ROOT if number == upgraded else released
            addresses.append(nodes.enter_context(node(source, tmp_path / str(number), *options)))
        for chat in range(3):  # A new client finds the prefix by its hashes, and today's stage finds more than the old one.
            async with Client(addresses, str(model), "none", data_dir=tmp_path / "client", audit=None) as client:
                prompt = [*TEXT[:600], *[chat] * 200]
                result = await client.generate(prompt, max_new_tokens=8, logprobs=1, boundaries=[600])
            assert np.median(model.log_prob_errors(prompt, result)) < 0.02
            cached.append(result.stats.cached_tokens)
        assert cached[2] == 576
