"""Suggestions for misspelt model names."""

from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_core.errors import ModelNotFound
from dsd_engine.loader.find import find_model
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights.hub.names import strip_hub_url
from dsd_engine.weights.hub.suggestions import cached_models, suggest_name


def test_the_closest_name_is_suggested_ignoring_case() -> None:
    known = ["Qwen/Qwen3-8B", "Qwen/Qwen3-0.6B"]
    assert suggest_name("qwen/qwen3-8b", known, "look again") == "did you mean Qwen/Qwen3-8B?"
    for name in ("meta-llama/other", "Qwen/Qwen3-8B@of-another-revision"):
        assert suggest_name(name.partition("@")[0], known[:1], "look again") == "look again"


def test_a_known_name_is_not_corrected() -> None:
    assert suggest_name("Qwen/Qwen3-8B", ["Qwen/Qwen3-8B", "Qwen/Qwen3-4B"], "look again") == "look again"


def test_offline_a_catalogue_model_only_needs_the_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ModelNotFound, match=r"cannot be reached; go online once to fetch it$"):
        find_model("qwen3.8-27b")


def test_a_misspelt_path_suggests_a_sibling_model_directory(tmp_path: Path) -> None:
    (tmp_path / "target").mkdir()
    (tmp_path / "target" / "config.json").write_text("{}")
    (tmp_path / "targets").mkdir()  # no model
    with pytest.raises(ModelNotFound, match=rf"did you mean {tmp_path / 'target'}\?"):
        resolve(str(tmp_path / "tarket"))
    with pytest.raises(ModelNotFound, match="check the path"):
        resolve(str(tmp_path / "zzz" / "q"))


@pytest.mark.parametrize("name", ["smolm2", "SmolLM2", "smollm2:F16"])
def test_a_misspelt_alias_suggests_the_alias(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ModelNotFound, match=r"did you mean smollm2\?"):
        resolve(name)


def test_a_misspelt_bare_name_suggests_a_model_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    (tmp_path / "my-model").mkdir()
    (tmp_path / "my-model" / "config.json").write_text("{}")
    with pytest.raises(ModelNotFound, match=r"did you mean my-model\?"):
        resolve("my-modle")


@pytest.mark.parametrize("address", ["https://huggingface.co/Qwen/Qwen3-8B/", "hf.co/Qwen/Qwen3-8B"])
def test_a_hub_url_is_reduced_to_the_repository_name(address: str) -> None:
    assert strip_hub_url(address) == "Qwen/Qwen3-8B"
    for other in ("models/hf.co/", "hf.co/", "hf.co//"):
        assert strip_hub_url(other) == other


def test_a_misspelt_name_suggests_a_cached_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    (tmp_path / "models--Qwen--Qwen3-8B").mkdir()
    assert cached_models() == ["Qwen/Qwen3-8B"]
    with pytest.raises(ModelNotFound, match=r"did you mean Qwen/Qwen3-8B\?"):
        resolve("Qwen/Qwen3-8")
