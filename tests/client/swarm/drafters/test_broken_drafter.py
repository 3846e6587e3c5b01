"""A draft model whose logits are not finite, that runs out of memory or that dies costs speed, and never the request."""

import copy

import pytest
import torch

from dsd_client import SamplingParams
from dsd_core.errors import OutOfCapacity
from tests.conftest import save
from tests.engine.weights.gguf.twin import Twin
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7, 8, 9, 5, 6]
SLOW = pytest.mark.faults("sessions")


@pytest.fixture(scope="module")
def broken(drafter, tokenizer, tmp_path_factory):
    model = copy.deepcopy(drafter.model)
    with torch.no_grad():
        model.model.norm.weight.fill_(float("nan"))
    return save(model, tokenizer, tmp_path_factory.mktemp("broken"))


@pytest.mark.parametrize("where", ["torch", pytest.param("gguf", marks=SLOW), pytest.param("peer", marks=SLOW)])
async def test_nan_logits_fall_back_to_ngram_lookup(one_stage, target, broken, where, start_drafter, tmp_path):
    peers, name = [], str(broken)
    if where == "gguf":
        pytest.importorskip("xllamacpp")
        name = str(Twin.of(broken, tmp_path / "drafter.gguf"))
    elif where == "peer":
        peers, name = [(await start_drafter(broken)).address], "swarm"
    async with swarm_client([*one_stage.addresses, *peers], str(target), name) as client:
        for sampling in (SamplingParams(), SamplingParams(temperature=1.0, seed=1)):
            result = await client.generate(PROMPT, max_new_tokens=8, sampling=sampling, speculation="blocking", lookahead=2)
            target.sampled(PROMPT, 8, sampling).assert_same(result.token_ids)
            assert result.stats.drafter.startswith("ngram: ")
            assert "not finite" in result.stats.drafter or "left the range" in result.stats.drafter


@pytest.mark.parametrize("error", [OutOfCapacity("no memory is left", "close something"), torch.OutOfMemoryError("no memory")])
async def test_a_named_drafter_without_memory_falls_back_to_ngram_lookup(one_stage, target, drafter, error, monkeypatch):
    def fail(*_):
        raise error

    async with swarm_client(one_stage.addresses, str(target), str(drafter)) as client:
        monkeypatch.setattr(client._drafter.beside._span, "reserve", fail)
        result = await client.generate(PROMPT, max_new_tokens=8, speculation="blocking", lookahead=2)
    target.greedy(PROMPT, 8).assert_same(result.token_ids)
    assert result.stats.drafter.startswith("ngram: no memory")


@SLOW
async def test_an_answer_outlives_its_drafter_and_the_next_one_drafts_again(one_stage, target, drafter, tmp_path, caplog):
    pytest.importorskip("xllamacpp")
    options = {"max_new_tokens": 24, "speculation": "blocking", "lookahead": 2}
    async with swarm_client(one_stage.addresses, str(target), str(Twin.of(drafter, tmp_path / "drafter.gguf"))) as client:
        process, tokens = client._drafter.beside._span.process, []
        async for chunk in client.stream(PROMPT, **options):
            tokens += chunk.token_ids
            if len(tokens) >= 2:
                process._process.kill()
        target.greedy(PROMPT, 24).assert_same(tokens)
        assert "the drafter failed (llama.cpp ended" in caplog.text
        assert (await client.generate(PROMPT, **options)).stats.drafter.endswith("and ngram")
