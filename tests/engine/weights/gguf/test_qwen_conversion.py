"""A converted Qwen3.5 to Qwen3.8 gives the logits of transformers' own classes, and so does its MTP layer."""

import json
from contextlib import closing

import gguf
import numpy as np
import pytest
import torch
from huggingface_hub import constants
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForImageTextToText

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.ipc.bfloat16 import from_bfloat16
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf.draft_heads import has_mtp_layer, plan_head
from tests.conftest import SHAPE, build_model, save
from tests.engine.llama_cpp.heads.tiny_heads import all_logits, feed, inputs_of
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.engine.weights.logits import KEYS_OF_16_BITS, TOKENS, assert_as_exact_as_q8_0_allows, logits_of, split_logits
from tests.engine.weights.lora.test_merge import train

pytestmark = pytest.mark.faults("gguf")

ROPE = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.25, "mrope_section": [3, 3, 2]}
DENSE = {
    "hidden_size": 64, "head_dim": 64, "initializer_range": 0.15, "rope_parameters": ROPE,
    "layer_types": ["linear_attention", "full_attention"] * 2,
    "linear_key_head_dim": 16, "linear_value_head_dim": 16, "linear_num_key_heads": 2, "linear_num_value_heads": 6,
}  # fmt: skip
MIXTURE = DENSE | {"num_experts": 12, "num_experts_per_tok": 12}
"""More than ten experts are not stored in their order. All are used, so that no near tie in a router decides the test."""
MIXTURE |= {"moe_intermediate_size": 32, "shared_expert_intermediate_size": 96}
FLASH_NEXT = MIXTURE | {
    "hc_lowrank": 16, "output_gate_type": "sigmoid",
    "ple_layer_ids": [1], "ple_embed_dim": 64, "heads_per_ngram": 2, "ngram_vocab_size_base": 50, "split_ngram_parts": 16,
    "indexer_n_heads": 32, "indexer_kv_heads": 1, "indexer_head_dim": 64, "indexer_budget": 64, "indexer_compress_ratio": 4,
}  # fmt: skip
FAMILIES = {"qwen3_5": DENSE, "qwen3_5_moe": MIXTURE, "qwen4_exp": FLASH_NEXT}
VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 64, "patch_size": 2}
WEIGHTS = "model.safetensors"


@pytest.fixture(autouse=True)
def home(quiet, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))


def perturbed(model):
    """Make every weight count. Norms, some convolutions and the time steps begin as constants."""
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim == 1 or parameter.std() == 0:
                parameter.add_(torch.randn_like(parameter) * 0.2)
    return model


def text_model(family, tokenizer, **settings):
    return perturbed(build_model(f"{family}_text", len(tokenizer), **FAMILIES[family] | settings))


def distance(name, model):
    return np.abs(split_logits(name) - logits_of(model)).mean()


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("qwen3_5", {}),
        ("qwen3_5", {"tie_word_embeddings": True, "linear_num_value_heads": 2}),
        ("qwen3_5", {"rope_parameters": ROPE | {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}}),
        ("qwen3_5_moe", {}),
        ("qwen4_exp", {}),
        ("qwen4_exp", {"indexer_budget": 32}),
    ],
    ids=["dense", "tied", "YaRN", "mixture", "Flash-Next", "Flash-Next, sparse"],
)
def test_a_fine_tune_of_the_text_model_gives_the_logits_of_transformers(tokenizer, tmp_path, family, settings):
    model = text_model(family, tokenizer, **settings)
    assert distance(f"{save(model, tokenizer, tmp_path / 'model').directory}:F32", model) < KEYS_OF_16_BITS


@pytest.mark.parametrize("family", FAMILIES)
def test_a_published_checkpoint_with_an_image_encoder_and_fused_experts_gives_them_too(tokenizer, tmp_path, family):
    torch.manual_seed(3)
    text = SHAPE | FAMILIES[family] | {"vocab_size": len(tokenizer), "mtp_num_hidden_layers": 1}
    config = AutoConfig.for_model(family, text_config=text, vision_config=VISION)
    model = perturbed(AutoModelForImageTextToText.from_config(config))
    directory = save(model.eval(), tokenizer, tmp_path / "model").directory
    save_file(model.state_dict(), directory / WEIGHTS)

    assert distance(f"{directory}:F32", model) < KEYS_OF_16_BITS
    assert not has_mtp_layer(find_model(f"{directory}:F32").weights, len(text["layer_types"]))


@pytest.mark.parametrize("family", FAMILIES)
def test_quantised_weights_are_the_exact_ones_rounded_and_run(tokenizer, tmp_path, family):
    model = text_model(family, tokenizer)
    directory = save(model, tokenizer, tmp_path / "model").directory
    exact, quantised = (find_model(f"{directory}:{kind}").weights for kind in ("F32", "Q8_0"))
    for name, tensor in quantised.tensors.items():
        expected = np.frombuffer(b"".join(exact.pieces(name)), np.float32)
        stored = np.frombuffer(b"".join(quantised.pieces(name)), np.uint8)
        found = gguf.quants.dequantize(stored, gguf.GGMLQuantizationType(tensor.type))
        np.testing.assert_allclose(found, expected, rtol=0, atol=np.abs(expected).max() / 127, err_msg=name)
    assert_as_exact_as_q8_0_allows(f"{directory}:Q8_0", model)


def add_mtp_layer(family, tokenizer, target, directory):
    """Store an MTP layer with a model, and return its logits as a function of hidden states and the tokens after them.

    transformers has no MTP class for these families. This is a model of one layer, whose input is replaced.
    """
    one_layer = {"num_hidden_layers": 1, "layer_types": ["full_attention"]}
    block = text_model(family, tokenizer, **one_layer, **{"ple_layer_ids": []} if family == "qwen4_exp" else {}).model
    width, streams = DENSE["hidden_size"], getattr(target.config, "hc_count", 1)
    of_embedding, of_hidden = torch.randn(2, width, width) * 0.15
    embedding_norm, hidden_norm = torch.randn(width) * 0.2, torch.randn(streams * width) * 0.2
    tensors = {name: tensor for name, tensor in block.state_dict().items() if "embed_tokens" not in name}
    tensors |= {"pre_fc_norm_embedding.weight": embedding_norm, "pre_fc_norm_hidden.weight": hidden_norm}
    if family == "qwen4_exp":
        tensors |= {"fc_embedding.weight": of_embedding, "fc_hidden.weight": of_hidden}
    else:
        tensors["fc.weight"] = torch.cat([of_embedding, of_hidden], dim=1)
    stored = load_file(directory / WEIGHTS) | {f"mtp.{name}": tensor for name, tensor in tensors.items()}
    save_file({name: tensor.clone() for name, tensor in stored.items()}, directory / WEIGHTS)

    def normed(states, weight):
        return torch.nn.functional.rms_norm(states, (width,), eps=1e-6) * (1 + weight.view(-1, width))

    @torch.no_grad()
    def logits(hidden, tokens):
        embedded = target.model.embed_tokens(torch.tensor(tokens))  # [tokens, width]
        inputs = normed(torch.tensor(hidden).view(len(tokens), streams, width), hidden_norm) @ of_hidden.T
        inputs += normed(embedded[:, None], embedding_norm) @ of_embedding.T
        block.layers[0].register_forward_pre_hook(lambda _, given: (inputs.view(1, len(tokens), -1), *given[1:]))
        return target.lm_head(block(inputs_embeds=embedded[None], use_cache=False).last_hidden_state[0, -1]).numpy()

    return logits


@pytest.mark.parametrize("family", FAMILIES)
def test_the_mtp_layer_drafts_with_the_logits_of_transformers_layers(tokenizer, tmp_path, family):
    model = text_model(family, tokenizer)
    directory = save(model, tokenizer, tmp_path / "model").directory
    mtp_logits = add_mtp_layer(family, tokenizer, model, directory)
    source = find_model(f"{directory}:F32")
    runtime = GgufRuntime(PROCESSOR, source.shape, source.weights, source.cutter)
    runtime = runtime.with_head(plan_head(source.weights, source.weights, source.cutter))

    with closing(runtime.load(range(source.shape.num_layers))) as span, closing(span.reserve(len(TOKENS))) as memory:
        inputs = inputs_of(span, memory, TOKENS.tolist())
        feed(span.draft_head, memory, inputs)
        drafted = all_logits(span.draft_head, memory)[: len(tokenizer)]
    hidden = np.array([from_bfloat16(taps) for _, taps, _ in inputs])
    assert np.abs(drafted - mtp_logits(hidden, TOKENS[1:])).mean() < KEYS_OF_16_BITS
    assert distance(source.name, model) < KEYS_OF_16_BITS


@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_5_moe"])
def test_a_lora_adapter_is_merged_before_the_heads_are_reordered(tokenizer, tmp_path, family):
    model = text_model(family, tokenizer)
    save(model, tokenizer, tmp_path / "base")
    experts = {"target_parameters": ["experts.gate_up_proj", "experts.down_proj"]} if family == "qwen3_5_moe" else {}
    _, merged = train(model, tmp_path / "lora", target_modules="all-linear", **experts)
    assert distance(f"{tmp_path / 'lora'}:F32", merged) < KEYS_OF_16_BITS < distance(f"{tmp_path / 'base'}:F32", merged) / 10


@pytest.mark.parametrize("family", ["qwen3_5", "qwen4_exp"])
def test_the_hub_and_any_chunk_size_give_the_bytes_of_a_local_conversion(tokenizer, tmp_path, monkeypatch, family):
    def content(model):
        return {name: b"".join(model.weights.pieces(name)) for name in model.weights.places}

    directory = save(text_model(family, tokenizer), tokenizer, tmp_path / "model").directory
    local = find_model(f"{directory}:Q8_0")
    expected = content(local)
    monkeypatch.setattr("dsd_engine.weights.gguf.conversion.file.CONVERTED_ELEMENTS", 7 * 64)
    with serving(directory, tmp_path / "home", monkeypatch):
        remote = find_model(f"{CHECKPOINT}:Q8_0")
        assert (remote.shape, content(remote)) == (local.shape, expected)
        remote.weights.close()


@pytest.mark.parametrize(
    ("family", "changes", "error", "message"),
    [
        ("qwen3_5", {"linear_value_head_dim": 32}, UnsupportedModel, "key and value heads do not match"),
        ("qwen3_5", {"linear_num_value_heads": 4}, InvalidWeights, "for 4 heads"),
        ("qwen3_5", {"rope_parameters": ROPE | {"mrope_section": [1, 4, 3]}}, UnsupportedModel, "mrope_section"),
        ("qwen3_5_moe", {"num_experts": 13}, InvalidWeights, "36 matrices for 13 experts"),
        ("qwen4_exp", {"output_gate_type": "silu"}, UnsupportedModel, "output_gate_type"),
        ("qwen4_exp", {"ple_layer_ids": [1, 3]}, UnsupportedModel, "ple_layer_ids"),
    ],
)
def test_a_config_that_llama_cpp_would_compute_differently_is_refused(tokenizer, tmp_path, family, changes, error, message):
    config = save(text_model(family, tokenizer), tokenizer, tmp_path / "model").directory / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | changes))
    with pytest.raises(error, match=message):
        find_model(f"{config.parent}:Q8_0")
