"""Model names, the toy tokenizer and the printed advice when torch and transformers are missing."""

import shlex
import sys
import tomllib
from importlib.util import find_spec
from pathlib import Path
from random import Random

import pytest

from dsd_core.errors import ModelNotFound
from dsd_core.planning.needs import SwarmModel
from dsd_core.system import install_command
from dsd_engine.loader.embedded_tokenizer import EmbeddedTokenizer
from dsd_engine.loader.find import find_model, find_pinned, find_wanted
from dsd_engine.model import torch_support
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_engine.model.torch_support import TorchMissing
from dsd_engine.weights import toy_model

LIGHT_TOY = "dsd-embedded:F32"


@pytest.fixture
def remove_torch(monkeypatch):
    return lambda: monkeypatch.setattr(torch_support, "find_spec", lambda name: None)


def served(name):
    shape = find_model(name).shape
    return SwarmModel(shape.manifest_hash, (name,), "float32", shape.fingerprint)


def test_the_toy_runs_on_llama_cpp_only_without_torch(remove_torch):
    released, converted = find_wanted(None), find_model(LIGHT_TOY)
    assert (released.name, released.arithmetic) == (toy_model.TARGET_NAME, "")
    remove_torch()
    for model in (find_wanted(None), find_model(toy_model.TARGET_NAME), find_model(str(toy_model.TARGET))):
        assert (model.name, model.shape) == (LIGHT_TOY, converted.shape)
        assert model.generation_settings() == released.generation_settings()
        assert isinstance(model.tokenizer(), EmbeddedTokenizer)
    assert converted.shape.manifest_hash != released.shape.manifest_hash
    assert find_model(toy_model.DRAFTER_NAME).name == "dsd-embedded-drafter:F32"


def test_a_peer_with_torch_follows_a_light_swarm_or_is_warned(caplog):
    swarm = served(LIGHT_TOY)
    assert find_wanted(swarm).name == LIGHT_TOY
    assert not caplog.messages
    assert find_pinned(toy_model.TARGET_NAME, [swarm]).name == toy_model.TARGET_NAME
    [warning] = caplog.messages
    assert LIGHT_TOY in warning


def test_a_light_peer_is_told_that_a_safetensors_swarm_needs_torch(remove_torch, target):
    toy, other, light = served(toy_model.TARGET_NAME), served(str(target)), served(LIGHT_TOY)
    remove_torch()
    for find in (lambda: find_wanted(toy), lambda: find_wanted(other), lambda: find_pinned(toy_model.TARGET_NAME, [toy])):
        with pytest.raises(TorchMissing, match=r"^the swarm serves .* needs PyTorch; run: "):
            find()
    assert find_pinned(toy_model.TARGET_NAME, [toy, light]).name == LIGHT_TOY


def test_a_safetensors_model_gets_the_torch_install_command_and_a_typo_does_not(remove_torch, target):
    remove_torch()
    with pytest.raises(TorchMissing) as raised:
        find_model(str(target))
    assert str(raised.value).endswith(f"run: {install_command.torch_install_command()}")
    with pytest.raises(ModelNotFound, match="no model directory"):
        find_model(f"{target}x")


@pytest.mark.parametrize(
    ("pip", "start"),
    [
        (find_spec("sys"), ["/my env/python", "-m", "pip", "install"]),
        (None, ["uv", "pip", "install", "--python", "/my env/python", "--torch-backend", "auto"]),
    ],
    ids=["pip", "uv"],
)
def test_the_command_installs_the_project_s_requirements_into_this_environment(monkeypatch, pip, start):
    monkeypatch.setattr(sys, "executable", "/my env/python")
    monkeypatch.setattr(install_command, "find_spec", lambda name: pip)
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))["project"]
    required = [each for each in project["dependencies"] if each.startswith(("torch", "transformers"))]
    assert len(required) == 2
    assert shlex.split(install_command.torch_install_command()) == [*start, *required]


def test_the_toy_tokenizer_equals_that_of_transformers():
    ours, theirs = EmbeddedTokenizer(toy_model.TARGET), find_model(toy_model.TARGET_NAME).tokenizer()
    assert (len(ours), vocabulary_hash(ours)) == (len(theirs), vocabulary_hash(theirs))
    assert ours.all_special_ids == sorted(theirs.all_special_ids)
    for name in ("bos_token_id", "eos_token_id", "pad_token_id", "chat_template"):
        assert getattr(ours, name) == getattr(theirs, name)
    random, parts = Random(0), ["Mia", " has", " 12", "  ", "\n", " .", "é", "語", "🙂", "<|user|>", "<|endoftext|>", "\0"]
    for _ in range(100):
        text = "".join(random.choices(parts, k=random.randrange(12)))
        tokens = random.choices([*range(8), *range(4090, 4100), *ours.encode(text)], k=8)
        assert ours.encode(text) == theirs.encode(text)
        for skip in (False, True):
            assert ours.decode(tokens, skip_special_tokens=skip) == theirs.decode(tokens, skip_special_tokens=skip)
        chat = [{"role": role, "content": text} for role in ("system", "user", "assistant", "user")]
        assert ours.apply_chat_template(chat, tokenize=False) == theirs.apply_chat_template(chat, tokenize=False)
