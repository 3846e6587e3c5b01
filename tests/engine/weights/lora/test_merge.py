"""A LoRA adapter gives the logits of PEFT's merge, with PyTorch and after a conversion, on each span."""

import warnings

import numpy as np
import pytest
import torch
from huggingface_hub import constants

from dsd_engine.loader.find import find_model
from dsd_engine.pytorch.families import FAMILIES
from tests.conftest import build_model, save
from tests.engine.weights.logits import KEYS_OF_16_BITS, assert_as_exact_as_q8_0_allows, logits_of, split_logits

pytestmark = pytest.mark.faults("gguf")

ALL_LINEAR = {"target_modules": "all-linear"}
ENDS = {"target_modules": ["q_proj", "embed_tokens", "lm_head"]}
TIED = {"tie_word_embeddings": True}
EXPERTS = {"target_modules": ["q_proj"], "target_parameters": ["experts.gate_up_proj", "experts.down_proj"]}
PATTERNS = {"rank_pattern": {"k_proj": 2, r"layers\.1\..*_proj": 3}, "alpha_pattern": {"^model.layers.2.mlp.up_proj": 20}}
CONVERTIBLE = {
    "all linear": ("llama", {}, ALL_LINEAR),
    "rsLoRA with patterns": ("qwen3", {}, {**ALL_LINEAR, **PATTERNS, "use_rslora": True}),
    "some layers and biases": ("qwen2", {}, {"target_modules": ["v_proj"], "layers_to_transform": [1], "bias": "all"}),
    "embedding and head": ("llama", {}, ENDS),
    "modules to save": ("llama", {}, {"modules_to_save": ["lm_head", "embed_tokens", "input_layernorm"]}),
    "tied, layers only": ("llama", TIED, ALL_LINEAR),
    "tied, head": ("llama", TIED, {"target_modules": ["lm_head"]}),
    "tied, embedding": ("llama", TIED, {"target_modules": ["embed_tokens"]}),
    "tied, saved head": ("llama", TIED, {"modules_to_save": ["lm_head"]}),
    "tied, kept tied": ("llama", TIED, {**ENDS, "ensure_weight_tying": True}),
    "tied, saved and kept tied": ("llama", TIED, {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}),
    "added tokens": ("llama", {}, {"modules_to_save": ["lm_head", "embed_tokens"]}),
    "tied, added tokens": ("llama", TIED, {"target_modules": ["q_proj", "embed_tokens"]}),
    "fused experts": ("granitemoe", {"num_local_experts": 4, "attention_multiplier": 8**-0.5}, EXPERTS),
}
PYTORCH_ONLY = {
    "separate experts": ("qwen3_moe", {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 24}, ALL_LINEAR),
    "Mixtral's names": ("mixtral", {"num_local_experts": 4}, ALL_LINEAR),
    "transposed experts": ("gpt_oss", {"num_local_experts": 4, "num_experts_per_tok": 2, "intermediate_size": 32}, EXPERTS),
    "another prefix": ("gpt_neox", {}, {"target_modules": ["query_key_value", "embed_in"]}),
}
CASES = CONVERTIBLE | PYTORCH_ONLY


@pytest.fixture(autouse=True)
def home(quiet, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))


def train(model, directory, **settings):
    """Save an adapter with random weights, and return the logits that it had in training and PEFT's merged model."""
    with warnings.catch_warnings(action="ignore"):  # PEFT warns of tied and of saved embeddings.
        from peft import LoraConfig, get_peft_model

        model.name_or_path = str(directory.parent / "base")
        tuned = get_peft_model(model, LoraConfig(r=4, lora_alpha=6, task_type="CAUSAL_LM", **settings)).eval()
        with torch.no_grad():
            for parameter in (each for each in tuned.parameters() if each.requires_grad):
                parameter.add_(torch.randn_like(parameter) * 0.1)
        tuned.save_pretrained(directory)
        return logits_of(tuned), tuned.merge_and_unload()


@pytest.mark.parametrize("case", CASES)
def test_an_adapter_gives_the_logits_of_peft(tokenizer, tmp_path, case):
    family, shape, settings = CASES[case]
    model = build_model(family, len(tokenizer), **shape)
    save(model, tokenizer, tmp_path / "base")
    of_base = logits_of(model)
    if "added tokens" in case:
        model.resize_token_embeddings(len(tokenizer) + 8, mean_resizing=False)
    trained, merged = train(model, tmp_path / "lora", **settings)
    # PEFT's merge adds the update of one tied end to both, and warns that this is not the model that was trained.
    expected = trained if shape == TIED else logits_of(merged)
    assert np.abs(expected[:, : len(tokenizer)] - of_base).mean() > 10 * KEYS_OF_16_BITS

    if family in FAMILIES:
        np.testing.assert_allclose(split_logits(f"{tmp_path / 'lora'}"), expected, atol=2e-3)
    if case in CONVERTIBLE:
        assert np.abs(split_logits(f"{tmp_path / 'lora'}:F32") - expected).mean() < KEYS_OF_16_BITS


def test_an_adapter_is_quantised_after_it_is_merged(tokenizer, tmp_path):
    model = build_model("llama", len(tokenizer), hidden_size=64, intermediate_size=96, head_dim=16)
    save(model, tokenizer, tmp_path / "base")
    _, merged = train(model, tmp_path / "lora", **ALL_LINEAR)
    save(merged, tokenizer, tmp_path / "merged")
    ours, theirs = (find_model(f"{tmp_path / name}:Q8_0").weights for name in ("lora", "merged"))

    assert ours.tensors.keys() == theirs.tensors.keys()
    stored = (b"".join(piece for name in theirs.tensors for piece in each.pieces(name)) for each in (ours, theirs))
    first, second = (np.frombuffer(content, np.int8) for content in stored)
    assert np.mean(first != second) < 1e-3  # A sum that differs in its last bit may round the other way.
    assert_as_exact_as_q8_0_allows(f"{tmp_path / 'lora'}:Q8_0", merged)
