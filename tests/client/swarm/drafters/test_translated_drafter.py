"""A draft model with another tokenizer, in both backends."""

import copy
import json
from contextlib import closing
from dataclasses import replace

import pytest
import torch

from dsd_client import SamplingParams
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import load_drafter
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.drafter import ModelDrafter
from tests.conftest import POSITIONS, save, swarm_of
from tests.engine.weights.gguf.twin import Twin
from tests.swarm_client import swarm_client

pytest.importorskip("xllamacpp")

SAMPLED = SamplingParams(temperature=1.0, repetition_penalty=1.2, seed=4)
PROMPT = [5, 6, 7]
SCHEMA = {"type": "array", "items": {"type": "string"}, "minItems": 9}
LACKING = 20
"""The target's last tokens, which the drafter has to spell."""


class Deterministic(Twin):
    def runtime(self):
        return super().runtime().deterministic()


@pytest.fixture(scope="module")
def foreign(target, tokenizer, tmp_path_factory):
    """The target without its last merges, and with its other tokens in reverse order. Only the end token keeps its id."""
    kept = [0, *range(len(tokenizer) - LACKING - 1, 0, -1)]
    model = copy.deepcopy(target.model)
    with torch.no_grad():
        for weight in {model.get_input_embeddings().weight, model.get_output_embeddings().weight}:
            weight[: len(kept)] = weight[kept]
    model.resize_token_embeddings(len(kept))
    saved = save(model, tokenizer, tmp_path_factory.mktemp("foreign"))
    file = saved.directory / "tokenizer.json"
    fields = json.loads(file.read_text())
    fields["model"]["vocab"] = {name: token for token, name in enumerate(tokenizer.convert_ids_to_tokens(kept))}
    del fields["model"]["merges"][-LACKING:]
    file.write_text(json.dumps(fields))
    return saved


@pytest.fixture(params=["torch", "llama.cpp"])
def drafting(request, foreign, tmp_path):
    if request.param == "torch":
        return foreign
    return Twin.of(foreign, tmp_path / "drafter.gguf")


@pytest.mark.faults("sessions")
async def test_a_deterministic_swarm_gives_the_text_of_plain_decoding_and_accepts_drafts(target, drafting, tmp_path):
    # A random model is never right again once it has read a token in pieces.
    shared = replace(SAMPLED, logit_bias=tuple((len(target.tokenizer) - 1 - rank, -100.0) for rank in range(LACKING)))
    served = Deterministic.of(target, tmp_path / "target.gguf")
    async with swarm_of(served, 2) as swarm, swarm_client(swarm.addresses, str(served), str(drafting)) as client:
        for options in ({"sampling": SamplingParams()}, {"sampling": SAMPLED, "schema": SCHEMA}, {"sampling": shared}):
            plain = await client.generate(PROMPT, max_new_tokens=12, speculation="off", **options)
            for mode in ({}, {"speculation": "blocking", "lookahead": 2}):
                result = await client.generate(PROMPT, max_new_tokens=12, caller=str(mode), **mode, **options)
                assert result.token_ids == plain.token_ids
                assert result.stats.drafter == f"{drafting} and ngram"
    assert result.stats.accepted >= 6, "only the target's noise lets sampled drafts be right"


@pytest.mark.sampled("sessions")
async def test_a_text_beyond_the_drafters_context_length_gets_a_tree_of_drafts(target, tokenizer, drafting):
    trunk = (len(tokenizer) - 1, 5) * POSITIONS
    with closing(ComputeThread("drafter")) as thread:
        source = load_drafter(str(drafting), tokenizer, len(tokenizer), thread)
        drafter = await source.open(ChoiceRule(SAMPLED), 3 * POSITIONS)
        proposals = await drafter.propose(Contexts(trunk, ((), (8,), (9, len(tokenizer) - 2))), steps=3, candidates=2)
        await drafter.close()
    source.close()
    assert [len(proposal[0]) for proposal in proposals] == [3, 3, 3]
    assert not drafter.name.startswith("ngram")


async def test_the_next_turn_computes_only_its_new_tokens(tokenizer, foreign, monkeypatch):
    rows, remember, text = [], ModelDrafter._record_logits, (len(tokenizer) - 1, 5, 6, 7) * 25
    monkeypatch.setattr(ModelDrafter, "_record_logits", lambda *given: (rows.append(len(given[1].ids)), remember(*given)))
    with closing(ComputeThread("drafter")) as thread:
        source = load_drafter(str(foreign), tokenizer, len(tokenizer), thread)
        for length, most in (96, 200), (100, 12):
            rows.clear()
            drafter = await source.open(ChoiceRule(SAMPLED), 200, "caller")
            assert all(await drafter.propose(Contexts.after(*text[:length]), steps=1, candidates=1))
            await drafter.close()
            assert 0 < sum(rows) <= most
