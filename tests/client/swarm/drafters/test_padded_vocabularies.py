"""Target and drafter share a tokenizer, and pad their embeddings to different sizes."""

import copy

import pytest
import torch

from dsd_client import SamplingParams
from tests.conftest import save, swarm_of
from tests.engine.weights.gguf.twin import Twin
from tests.swarm_client import swarm_client

SAMPLED = SamplingParams(temperature=1.0, repetition_penalty=1.2, seed=4)
PROMPT = [5, 6, 7]


@pytest.fixture(scope="module")
def padded(target, tokenizer, tmp_path_factory):
    """The target with 128 more rows, which it chooses as often as any others."""
    model = copy.deepcopy(target.model)
    torch.manual_seed(1)
    model.resize_token_embeddings(len(tokenizer) + 128, mean_resizing=False)
    return save(model, tokenizer, tmp_path_factory.mktemp("padded"))


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("backend", ["torch", "llama.cpp", "peer"])
@pytest.mark.parametrize("larger", ["target", "drafter"])
async def test_the_output_is_exact_and_the_model_keeps_drafting(target, padded, larger, backend, start_drafter, tmp_path):
    served, drafting = (padded, target) if larger == "target" else (target, padded)
    if backend == "llama.cpp":
        pytest.importorskip("xllamacpp")
        served, drafting = Twin.of(served, tmp_path / "target.gguf"), Twin.of(drafting, tmp_path / "drafter.gguf")
    peers = [(await start_drafter(drafting)).address] if backend == "peer" else []
    async with (
        swarm_of(served) as swarm,
        swarm_client([*swarm.addresses, *peers], str(served), "swarm" if peers else str(drafting)) as client,
    ):
        source = client._drafter
        for sampling in (SamplingParams(), SAMPLED):
            result = await client.generate(PROMPT, max_new_tokens=16, sampling=sampling, speculation="blocking", lookahead=2)
            served.sampled(PROMPT, 16, sampling).assert_same(result.token_ids)
            assert (max(result.token_ids) >= len(target.tokenizer)) == (larger == "target")
            assert not result.stats.drafter.startswith("ngram")
            assert result.stats.accepted > 0
    if backend == "llama.cpp":
        assert source.beside._span.process.ended, "a closed client leaves no drafter process"
