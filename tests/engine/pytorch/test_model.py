"""Resolving a model directory, and refusing invalid or unsupported models."""

import copy
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForImageTextToText

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, UnsupportedModel
from dsd_engine.pytorch.families import max_positions
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import FAMILIES, SHAPE, VOCABULARY, MakeTiny, Tiny, TreeSession, assert_same_scores


@pytest.fixture
def directory(llama: Tiny, tmp_path: Path) -> Path:
    """A copy that a test may break."""
    return Path(shutil.copytree(llama.directory, tmp_path / "copy"))


def change_config(directory: Path, **settings: Any) -> None:
    path = directory / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


def refusal(directory: Path, error: type[DsdError]) -> str:
    with pytest.raises(error) as caught:
        resolve(str(directory))
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message  # what is wrong; what to do
    return message


def test_a_directory_resolves_to_its_config_and_tensors(llama: Tiny) -> None:
    source = llama.source
    assert source.name == str(llama.directory)
    assert (source.num_layers, source.hidden_size, source.vocab_size) == (4, 32, VOCABULARY)
    assert source.config.model_type == "llama"
    assert source.tensors["model.norm.weight"].shape == (32,)


def test_the_home_directory_is_expanded(llama: Tiny, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(llama.directory.parent))
    assert resolve(f"~/{llama.directory.name}").manifest_hash == llama.source.manifest_hash


def test_the_context_length_accounts_for_rope_scaling(make_tiny: MakeTiny, saved_families: dict[str, Tiny]) -> None:
    assert saved_families["olmo"].source.max_positions == 256
    rope = {"rope_type": "linear", "rope_theta": 1e4, "factor": 3.0}
    assert make_tiny("llama", rope_parameters=rope).source.max_positions == 768
    assert saved_families["gemma3_text"].source.max_positions == 256


LONG = {"max_position_embeddings": 131072}
LLAMA_3 = {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}


@pytest.mark.parametrize(
    ("family", "settings", "positions"),
    [
        ("gemma3_text", LONG | {"rope_scaling": {"rope_type": "linear", "factor": 8.0}}, 131072),
        ("llama", LONG | {"rope_scaling": LLAMA_3 | {"factor": 32.0}}, 131072),
        ("llama", LONG | {"rope_scaling": LLAMA_3 | {"factor": 8.0}}, 131072),
        ("qwen2", {"max_position_embeddings": 32768, "rope_scaling": {"type": "yarn", "factor": 4.0}}, 131072),
        ("qwen3", {"max_position_embeddings": 40960}, 40960),
    ],
    ids=["Gemma 3", "Llama 3.2", "Llama 3.1", "Qwen 2.5 with YaRN", "Qwen 3"],
)
def test_the_context_length_matches_that_of_published_models(family: str, settings: dict[str, Any], positions: int) -> None:
    assert max_positions(AutoConfig.for_model(family, **settings)) == positions


def test_the_manifest_is_equal_for_equal_models(llama: Tiny, directory: Path) -> None:
    change_config(directory, transformers_version="0.1", _name_or_path="elsewhere", dtype="float16", use_cache=False)
    assert resolve(str(directory)).manifest_hash == llama.source.manifest_hash
    assert len(llama.source.manifest_hash) == 64


def test_the_manifest_is_equal_for_one_file_and_for_shards(make_tiny: MakeTiny) -> None:
    shards = make_tiny("llama", save={"max_shard_size": "20KB"})
    assert shards.source.manifest_hash == make_tiny("llama").source.manifest_hash


def test_the_manifest_tells_models_apart(llama: Tiny, directory: Path, make_tiny: MakeTiny) -> None:
    change_config(directory, rms_norm_eps=1e-4)
    hashes = [resolve(str(directory)).manifest_hash, make_tiny("llama", dtype=torch.bfloat16).source.manifest_hash]
    assert len({llama.source.manifest_hash, *hashes}) == 3


def test_the_manifest_tells_fine_tunes_of_a_model_apart(saved_families: dict[str, Tiny], tmp_path: Path) -> None:
    for family, tiny in saved_families.items():
        directory = shutil.copytree(tiny.directory, tmp_path / family)
        tensors = load_file(directory / "model.safetensors")
        [queries] = [name for name in tensors if re.search(r"layers\.3\..*\.q(_b|kv|uery_key)?_(proj|value)\.weight", name)]
        tensors[queries] += 1e-3
        save_file(tensors, directory / "model.safetensors")
        assert resolve(str(directory)).manifest_hash != tiny.source.manifest_hash


def test_a_missing_directory_is_refused(tmp_path: Path) -> None:
    assert "there is no model directory" in refusal(tmp_path / "nowhere", ModelNotFound)


def test_a_file_is_not_a_model(tmp_path: Path) -> None:
    (tmp_path / "model.gguf").write_bytes(b"GGUF")
    assert "there is no model directory" in refusal(tmp_path / "model.gguf", ModelNotFound)


def test_a_directory_without_a_config_is_refused(tmp_path: Path) -> None:
    assert "has no config.json" in refusal(tmp_path, ModelNotFound)


def test_pickled_weights_are_never_opened(directory: Path) -> None:
    (directory / "model.safetensors").rename(directory / "pytorch_model.bin")
    assert "has no safetensors weights" in refusal(directory, InvalidWeights)


def test_truncated_weights_are_refused(directory: Path) -> None:
    path = directory / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-100])
    assert "ends inside the tensor" in refusal(directory, InvalidWeights)


@pytest.mark.parametrize("text", ["", "{", "[]", "[" * 100_000])
def test_a_config_that_is_not_a_json_object_is_refused(directory: Path, text: str) -> None:
    (directory / "config.json").write_text(text)
    assert "config.json of" in refusal(directory, InvalidWeights)


@pytest.mark.parametrize("model_type", ["mamba2", "qwen3_next", "gpt2", "bert", "", None])
def test_an_unsupported_architecture_is_refused_by_name(directory: Path, model_type: str | None) -> None:
    change_config(directory, model_type=model_type)
    message = refusal(directory, UnsupportedModel)
    assert f"{model_type!s}" in message
    assert message.endswith("name a GGUF file of the model")


@pytest.mark.parametrize(
    "settings",
    [
        {"hidden_size": "wide"},
        {"num_hidden_layers": None},
        {"num_attention_heads": 5},
    ],
)
def test_a_config_with_invalid_values_is_refused(directory: Path, settings: dict[str, Any]) -> None:
    change_config(directory, **settings)
    assert "does not describe a llama model" in refusal(directory, UnsupportedModel)


def test_an_unknown_rope_type_is_refused(directory: Path) -> None:
    change_config(directory, rope_parameters={"rope_type": "spiral", "rope_theta": 1.0})
    with pytest.raises(UnsupportedModel, match="transformers cannot build this llama model"):
        Span.load(resolve(str(directory)), range(0, 1))


def test_quantized_weights_are_refused(directory: Path) -> None:
    change_config(directory, quantization_config={"quant_method": "gptq", "bits": 4})
    assert "quantized weights are not supported" in refusal(directory, UnsupportedModel)


@pytest.mark.parametrize("setting", [{"use_bidirectional_attention": True}, {"attn_logit_softcapping": 50.0}])
def test_unsupported_attention_settings_are_refused(make_tiny: MakeTiny, setting: dict[str, Any]) -> None:
    tiny = make_tiny("gemma3_text")
    change_config(tiny.directory, **setting)
    refusal(tiny.directory, UnsupportedModel)


@pytest.mark.parametrize(
    "index",
    [
        {},
        {"weight_map": []},
        {"weight_map": {"w": 1}},
        {"weight_map": {"w": "../secret.safetensors"}},
        {"weight_map": {"w": "x.bin"}},
    ],
)
def test_a_malformed_shard_index_is_refused(directory: Path, index: dict[str, Any]) -> None:
    (directory / "model.safetensors").unlink()
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    assert "is malformed" in refusal(directory, InvalidWeights)


def test_code_that_comes_with_a_model_is_not_run(directory: Path) -> None:
    (directory / "evil.py").write_text("raise SystemExit('ran')")
    change_config(directory, auto_map={"AutoConfig": "evil.Config", "AutoModel": "evil.Model"})
    Span.load(resolve(str(directory)), range(0, 1))


@pytest.mark.parametrize("setting", ["attn_implementation", "experts_implementation", "_attn_implementation"])
def test_kernels_that_a_config_names_are_not_loaded(make_tiny: MakeTiny, setting: str, tokens: list[int]) -> None:
    tiny = make_tiny("qwen3_moe")
    change_config(tiny.directory, **{setting: "stranger/kernels"})
    _, scores = TreeSession([Span.load(tiny.source, range(4))]).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens))


VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
VISION |= {"image_size": 28, "patch_size": 14}


@pytest.mark.sampled("core")
@pytest.mark.parametrize(
    ("outer", "family", "settings"),
    [
        ("gemma3", "gemma3_text", {"vision_config": VISION, "mm_tokens_per_image": 4}),
        ("gemma4", "gemma4_text", {}),
        ("gemma4_unified", "gemma4_unified_text", {}),
        ("mistral3", "mistral", {"vision_config": VISION, "tie_word_embeddings": False}),
        ("mistral3", "ministral3", {"vision_config": VISION, "tie_word_embeddings": True}),
    ],
)
def test_the_text_decoder_of_a_multimodal_model_gives_its_logits(outer, family, settings, tmp_path, tokens) -> None:
    torch.manual_seed(0)
    ignored = {"final_logit_softcapping": None} if outer == "gemma3" else {}
    text = AutoConfig.for_model(family, **copy.deepcopy(SHAPE | FAMILIES[family] | ignored))
    model = AutoModelForImageTextToText.from_config(AutoConfig.for_model(outer, text_config=text, **copy.deepcopy(settings)))
    model.eval().save_pretrained(tmp_path)
    source = resolve(str(tmp_path))
    assert source.config.model_type == family
    _, scores = TreeSession([Span.load(source, range(0, 2)), Span.load(source, range(2, 4))]).feed_run(tokens, None)
    with torch.no_grad():
        expected = model(torch.tensor(tokens)[None]).logits[0]
    assert_same_scores(scores, expected)
