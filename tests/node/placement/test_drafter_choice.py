"""The draft model that a node with `--role drafter` takes, or why it refuses."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.errors import ModelNotFound, VocabularyMismatch
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.network.identity import Identity
from dsd_node.placement import drafter_choice
from dsd_node.placement.drafter_choice import choose_drafter
from tests.core.membership.conftest import HOLDING, record_of

SMOL_TOKENS, OTHER_TOKENS = {"<repo_name>": 3, "a": 4}, {"a": 0}
SIBLING = "HuggingFaceTB/SmolLM2-135M-Instruct"


def model(name, tokens=SMOL_TOKENS, num_layers=32, hidden_size=960):
    shape = replace(HOLDING, num_layers=num_layers, hidden_size=hidden_size)
    return SimpleNamespace(name=name, shape=shape, tokenizer=lambda: SimpleNamespace(get_vocab=lambda: tokens))


def recommending(drafter):
    records = [record_of(Identity.ephemeral(), holding=replace(HOLDING, drafter=drafter))]
    assert recommended_drafter(records, HOLDING) == drafter
    return records


@pytest.fixture(autouse=True)
def hub(monkeypatch):
    monkeypatch.setattr("dsd_engine.loader.siblings.llama_cpp_has_gpu", lambda: False)
    tokens = {"club/other": OTHER_TOKENS}
    monkeypatch.setattr(drafter_choice, "find_model", lambda name: model(name, tokens.get(name, SMOL_TOKENS)))


@pytest.mark.parametrize(
    ("recommended", "chosen"),
    [("", SIBLING), ("club/small", "club/small"), ("club/other", SIBLING), ("/etc/small", SIBLING), ("none", SIBLING)],
)
def test_a_recommended_hub_model_with_the_targets_tokens_goes_before_the_sibling(recommended, chosen):
    assert choose_drafter(model("360m"), recommending(recommended)) == chosen


@pytest.mark.parametrize("target", [model("unknown", {"b": 0}), model("smaller", num_layers=4)], ids=lambda each: each.name)
def test_a_target_without_a_smaller_sibling_is_refused(target):
    with pytest.raises(ModelNotFound, match=f"knows no draft model for {target.name}.*--model"):
        choose_drafter(target, [])


def test_a_sibling_is_refused_if_a_fine_tune_has_added_tokens():
    with pytest.raises(VocabularyMismatch, match="has other tokens than the swarm's model tuned"):
        choose_drafter(model("tuned", SMOL_TOKENS | {"<new>": 5}), [])
