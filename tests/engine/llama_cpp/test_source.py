"""Resolving a user's model name to a GGUF file."""

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, UnsupportedModel, UsageError
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.weights.gguf.choice import choose, quantisation
from dsd_engine.weights.gguf.format import Value
from tests.engine.weights.gguf.small_model import write_model


def found(path: Path | str) -> GgufModel:
    model = find(str(path))
    assert model is not None
    return model


def refusal(error: type[DsdError], path: Path | str) -> str:
    with pytest.raises(error) as caught:
        find(str(path))
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message
    return message


def test_a_gguf_file_is_recognised_without_its_extension(tmp_path: Path) -> None:
    path = write_model(tmp_path / "sha256-0123")
    model = found(path)
    assert (model.name, model.arithmetic) == (str(path), "quantised")
    assert (model.shape.num_layers, model.shape.hidden_size, model.shape.vocab_size, model.shape.max_positions) == (
        4,
        64,
        48,
        128,
    )
    assert model.vocabulary_file() == path


def test_a_blob_is_verified_against_the_checksum_in_its_name(tmp_path: Path) -> None:
    """Ollama's store and the hub's cache name files by their SHA-256."""
    path = write_model(tmp_path / "model")
    blob = path.rename(tmp_path / f"sha256-{hashlib.sha256(path.read_bytes()).hexdigest()}")
    found(blob).weights.require_intact()
    blob.write_bytes(blob.read_bytes()[:-1] + b"x")
    with pytest.raises(InvalidWeights, match=r"is damaged: its SHA-256 is .*; download it again"):
        found(blob).weights.require_intact()


def test_any_shard_resolves_to_the_whole_model_and_missing_shards_are_refused(tmp_path: Path) -> None:
    first = write_model(tmp_path / "split.gguf", parts=3)
    second = first.with_name("split-00002-of-00003.gguf")
    assert found(first).shape == found(second).shape == found(write_model(tmp_path / "whole")).shape
    assert found(second).weights.local_path == first
    moved = shutil.copy(second, tmp_path / "renamed.gguf")
    assert "is one of 3 parts; keep them together under their own names" in refusal(InvalidWeights, moved)
    second.unlink()
    assert "split-00002-of-00003.gguf is missing" in refusal(InvalidWeights, first)
    shutil.copy(first, second)
    assert "it is not part 2 of 3, as its name says" in refusal(InvalidWeights, first)


def test_a_directory_resolves_to_its_only_gguf_model_or_the_named_quantisation(tmp_path: Path) -> None:
    assert find(str(tmp_path)) is None
    path = write_model(tmp_path / "model-Q8_0.gguf")
    (tmp_path / "mmproj-model.gguf").write_bytes(b"GGUF")
    assert found(tmp_path).shape == found(path).shape
    write_model(tmp_path / "model-Q5_K_M.gguf")
    assert "has several models: Q5_K_M, Q8_0; add the one that you want" in refusal(ModelNotFound, tmp_path)
    assert found(f"{tmp_path}:Q8_0").vocabulary_file() == path
    (tmp_path / "model.safetensors").touch()
    assert find(str(tmp_path)) is None


@pytest.mark.parametrize("name", ["Qwen/Qwen3-8B", "embedded", "nowhere/at/all", "~nobody/x", "a\0b", "x" * 5000, "../GGUF:x"])
def test_a_name_that_is_not_a_gguf_model_resolves_to_none(name: str) -> None:
    assert find(name) is None


def test_a_wrong_file_name_gets_a_suggestion(tmp_path: Path) -> None:
    path = write_model(tmp_path / "model.gguf")
    assert refusal(ModelNotFound, tmp_path / "modle.gguf").endswith(f"did you mean {path}?")
    (tmp_path / "model.safetensors").write_bytes(b"{}")
    assert "name its directory" in refusal(ModelNotFound, tmp_path / "model.safetensors")


def test_the_manifest_hash_ignores_name_and_tokenizer_metadata_but_not_weights(tmp_path: Path) -> None:
    def manifest(changes: Mapping[str, Value | None] | None = None, *, seed: int = 0, kind: int = 0) -> str:
        return found(write_model(tmp_path / "model.gguf", changes, seed=seed, kind=kind)).shape.manifest_hash

    assert manifest() == manifest({"general.name": "Mine", "tokenizer.ggml.model": "llama", "tokenizer.chat_template": "{}"})
    others = [manifest(), manifest({"llama.rope.freq_base": 5.0}), manifest(seed=1), manifest(kind=8)]
    assert len(set(others)) == 4


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"general.architecture": None}, InvalidWeights, "does not specify its architecture"),
        ({"general.architecture": "clip"}, UnsupportedModel, "is a projector or importance matrix"),
        ({"general.type": "adapter", "general.base_model.0.name": "Kelp"}, UnsupportedModel, "'Kelp', which DSD cannot apply"),
        ({"general.architecture": "controlvector"}, UnsupportedModel, "is a control vector"),
        ({"llama.rope.scaling.type": "dynamic"}, UnsupportedModel, "the RoPE scaling 'dynamic', which llama.cpp lacks"),
        ({"llama.block_count": 5}, InvalidWeights, "it has weights of 4 layers, and should have 5"),
        ({"llama.block_count": 2**32 - 1}, InvalidWeights, "it has weights of 4 layers"),
        ({"llama.embedding_length": 32}, InvalidWeights, "an embedding width that contradicts its metadata"),
    ],
)
def test_a_file_that_is_not_a_consistent_language_model_is_refused(
    tmp_path: Path, changes: Mapping[str, Value | None], error: type[DsdError], message: str
) -> None:
    assert message in refusal(error, write_model(tmp_path / "model.gguf", changes))


@pytest.mark.parametrize(
    ("kind", "original", "expected"),
    [("yarn", 512, 2048), ("yarn", None, 2048), ("yarn", 128, 512), ("linear", 512, 2048), ("linear", None, 512),
     ("none", 512, 512)],
)  # fmt: skip
def test_a_files_rope_factor_lengthens_a_context_that_is_stated_without_it(
    tmp_path: Path, kind: str, original: int | None, expected: int
) -> None:
    scaling = {"type": kind, "factor": 4.0, "original_context_length": original}
    changes = {f"llama.rope.scaling.{name}": value for name, value in scaling.items()} | {"llama.context_length": 512}
    shape = found(write_model(tmp_path / "model.gguf", changes)).shape
    assert shape.max_positions == expected


def test_a_file_without_a_tokenizer_is_refused(tmp_path: Path) -> None:
    model = found(write_model(tmp_path / "model.gguf", {"tokenizer.ggml.model": None}))
    with pytest.raises(ModelNotFound, match="comes without a tokenizer; choose another conversion"):
        model.tokenizer()


def test_dtype_is_refused_for_a_gguf_model(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="'bf16' is not available; leave --dtype out"):
        found(write_model(tmp_path / "model.gguf")).runtime(dtype="bf16")


def test_an_uncached_alias_offline_gives_the_download_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    message = refusal(ModelNotFound, "smollm2")
    assert message.startswith("HuggingFaceTB/SmolLM2-135M-Instruct is not in the local cache")
    assert message.endswith("fetch it once with: hf download HuggingFaceTB/SmolLM2-135M-Instruct")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Qwen3-8B-Q4_K_M.gguf", "Q4_K_M"),
        ("Qwen3-8B-UD-IQ2_XXS.gguf", "UD-IQ2_XXS"),
        ("gpt-oss-20b-mxfp4.gguf", "mxfp4"),
        ("SmolLM2-135M-Instruct.Q4_1.gguf", "Q4_1"),
        ("Q8_0/Big-Q8_0-00001-of-00004.gguf", "Q8_0"),
        ("BF16/Big-00001-of-00009.gguf", "BF16"),
        ("model.gguf", "model"),
    ],
)
def test_the_quantisation_is_parsed_from_the_file_name(name: str, expected: str) -> None:
    assert quantisation(name) == expected


def test_the_default_file_is_q4_k_m_or_the_only_quantisation() -> None:
    assert choose(["a-Q4_K_M.gguf", "a-Q8_0.gguf", "a-imatrix.gguf"], "", "here") == ["a-Q4_K_M.gguf"]
    assert choose(["Q8_0/a-Q8_0-00002-of-00002.gguf"], "", "here") == [
        f"Q8_0/a-Q8_0-0000{part}-of-00002.gguf" for part in (1, 2)
    ]
    with pytest.raises(ModelNotFound, match="here has no GGUF model in it; name another"):
        choose(["model.safetensors", "../x.gguf"], "", "here")


@pytest.mark.faults("gguf")
def test_neither_torch_nor_transformers_is_imported(tmp_path: Path) -> None:
    path = write_model(tmp_path / "model.gguf")
    script = f"""if True:
        import sys
        import dsd_engine.weights.gguf.hub
        from dsd_engine.llama_cpp.source import find
        find({str(path)!r})
        print(sorted({{"torch", "transformers"}} & set(sys.modules)))
    """
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "[]\n"
