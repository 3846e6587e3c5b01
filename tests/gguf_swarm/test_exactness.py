"""A seed gives the same text with one stage or three, in every mode, with any drafter and on either backend."""

from typing import Any

import pytest

from dsd_client import SamplingParams
from tests.conftest import InProcessSwarm, TinyModel
from tests.engine.weights.gguf.twin import Twin
from tests.swarm_client import swarm_client

NEW = 24
SAMPLINGS = SamplingParams(), SamplingParams(temperature=0.9, top_p=0.95, repetition_penalty=1.1, seed=2**63 + 5)
MODES: list[dict[str, Any]] = [
    {"speculation": "off"},
    {"speculation": "blocking", "lookahead": 4},
    {"speculation": "streaming", "candidates": 4},
]


@pytest.mark.faults("gguf")
async def test_a_seed_gives_the_same_text_for_any_split_drafter_and_mode(
    one_stage: InProcessSwarm, three_stages: InProcessSwarm, target: Twin, drafter: Twin, prompt: list[int]
) -> None:
    references = [target.sampled(prompt, NEW, sampling) for sampling in SAMPLINGS]
    for swarm, drafts in ((one_stage, "ngram"), (one_stage, str(drafter)), (three_stages, str(drafter))):
        async with swarm_client(swarm.addresses, str(target), drafts, audit=None) as client:
            for sampling, reference in zip(SAMPLINGS, references, strict=True):
                for mode in MODES:
                    result = await client.generate(prompt, max_new_tokens=NEW, sampling=sampling, **mode)
                    reference.assert_same(result.token_ids)
                    assert result.stats.accepted or drafts == "ngram" or mode["speculation"] != "blocking"
        await swarm.is_free()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("engine", ["llama.cpp", "torch"])
async def test_either_backend_drafts_for_the_other(
    new_swarm: InProcessSwarm, original: TinyModel, target: Twin, drafter: Twin, prompt: list[int], engine: str
) -> None:
    served, drafts = (original, str(drafter)) if engine == "llama.cpp" else (target, str(drafter.directory))
    await new_swarm.start(served, range(4))
    async with swarm_client(new_swarm.addresses, str(served), drafts) as client:
        result = await client.generate(prompt, max_new_tokens=NEW, speculation="blocking", lookahead=4)
    served.greedy(prompt, NEW).assert_same(result.token_ids)
    assert result.stats.accepted > NEW / 4
    assert result.stats.drafter == f"{drafts} and ngram"
