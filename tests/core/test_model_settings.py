"""A model's settings: their spelling, their part in its identity, and the answers to bad ones."""

import hashlib
import logging
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.errors import ModelNotFound, UnsupportedModel, UsageError
from dsd_core.membership.record import is_same_model
from dsd_core.model_settings import MAX_TEMPLATE_BYTES, ModelSettings, split_name, store_template
from dsd_core.planning.needs import SwarmModel
from dsd_core.wire.orders import settings_from_wire
from dsd_engine.chat.template import apply_template
from dsd_engine.loader.find import by_precedence, find_model, find_wanted, with_settings
from dsd_engine.loader.shared_models import PeerModels
from dsd_engine.model.memory_options import MemoryOptions
from dsd_launcher.saved_setup import updated
from dsd_node.commands.model_options import name_with_options
from dsd_node.model_planner import warn_about_model
from dsd_node.node_config import NodeConfig
from dsd_node.sizing import Sizing
from tests.engine.weights.gguf.small_model import write_model


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    for name in ("XDG_DATA_HOME", "LOCALAPPDATA"):
        monkeypatch.setenv(name, str(tmp_path / "data"))


@pytest.fixture
def gguf(tmp_path):
    return write_model(tmp_path / "model.gguf", {"llama.context_length": 512})


def as_served(name):
    shape = find_model(name).shape
    return SwarmModel(shape.manifest_hash, (split_name(name)[0],), "float32", shape.fingerprint, {}, str(shape.settings))


def test_any_text_splits_into_a_name_and_settings_without_loss():
    chance, parts = random.Random(0), ["a", "/", "+", "+yarn=", "+template=", "off", "4", ".5", "0", "ab" * 32, "\n"]
    for _ in range(2000):
        text = "".join(chance.choices(parts, k=chance.randint(0, 6)))
        name, settings = split_name(text)
        assert f"{name}{settings}" == text
        assert settings_from_wire(said := settings_from_wire(text.encode()).encode()) == said.decode()


def test_each_setting_makes_another_model_of_the_same_files(gguf):
    suffixes = ["", "+yarn=2", "+yarn=4", f"+template={'a' * 64}", f"+yarn=4+template={'a' * 64}"]
    shapes = [find_model(f"{gguf}{suffix}").shape for suffix in suffixes]
    assert [shape.max_positions for shape in shapes] == [512, 1024, 2048, 512, 2048]
    assert (len({shape.manifest_hash for shape in shapes}), len({shape.files_hash for shape in shapes})) == (5, 1)
    assert is_same_model(find_model(f"{gguf}+yarn=4.0+template=off").shape, shapes[2])
    assert is_same_model(find_model(f"{gguf}+yarn=1").shape, shapes[0])


def test_a_peer_that_ignores_the_settings_finds_no_such_model(gguf):
    served = as_served(f"{gguf}+yarn=4")
    assert find_wanted(served).shape.max_positions == 2048
    with pytest.raises(ModelNotFound):
        find_wanted(replace(served, settings=""), or_embedded=False)


def test_unstated_settings_are_the_founders_or_else_none_if_peers_serve_the_plain_model(gguf):
    plain, twice, fourfold = (as_served(f"{gguf}{suffix}") for suffix in ("", "+yarn=2", "+yarn=4"))

    def context(ordered, served, yarn=""):
        return with_settings(find_model(str(gguf)), ModelSettings(yarn), by_precedence(ordered, served)).shape.max_positions

    assert [context(None, [twice]), context(None, [twice, plain]), context(fourfold, [twice, plain])] == [1024, 512, 2048]
    assert [context(fourfold, [twice], "3"), context(fourfold, [twice], "off")] == [1536, 512]


def test_an_oversized_template_from_a_peer_is_refused_and_not_stored(gguf, tmp_path):
    content = b"x" * (MAX_TEMPLATE_BYTES + 1)
    models = PeerModels(SimpleNamespace(template=lambda _: content), 0.0, needs_tensors=False)
    with pytest.raises(UnsupportedModel, match="chat template has more than"):
        models.fetch_template(find_model(f"{gguf}+template={hashlib.sha256(content).hexdigest()}"))
    assert not (tmp_path / "data").exists()


def test_yarn_starts_from_the_length_that_qwen3_was_trained_with():
    assert ModelSettings("4").yarn_for("qwen3", 40_960) == (4.0, 32_768)


def test_yarn_is_refused_where_it_does_not_apply(tmp_path):
    scaled = write_model(tmp_path / "scaled.gguf", {"llama.rope.scaling.type": "yarn", "llama.rope.scaling.factor": 4.0})
    with pytest.raises(UnsupportedModel, match="already scales its positions"):
        find_model(f"{scaled}+yarn=2")
    model = find_model(str(write_model(tmp_path / "plain.gguf")))
    model.cutter.model = replace(model.cutter.model, architecture="mamba2")
    with pytest.raises(UnsupportedModel, match="--yarn does not apply to the architecture 'mamba2'"):
        model.with_settings(ModelSettings("2"))


@pytest.mark.parametrize("factor", ["0", "0.5", "-4", "nan", "65", "4x", "4+template=off"])
def test_a_bad_factor_is_refused(factor):
    with pytest.raises(UsageError, match="write a factor from 1 to 64"):
        name_with_options("a/b", None, factor)


def test_dsd_up_keeps_the_settings_of_a_model_that_is_named_again():
    setup = updated(None, "a/b", (), {}, new=False, yarn="4")
    assert updated(setup, "a/b", (), {}, new=False).model == setup.model == "a/b+yarn=4"
    assert updated(setup, None, (), {}, new=False, yarn="").model == "a/b+yarn=off"
    assert updated(setup, "a/c", (), {}, new=False).model == "a/c"
    with pytest.raises(UsageError, match="belong to a model"):
        updated(None, None, setup.join, {}, new=False, yarn="4")


@pytest.mark.sampled("commands")
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"a\nb\n{% if %}", "line 3: Expected an expression"),
        (b"a\n{{ messages[0].content + 1 }}", "line 2: can only concatenate"),
        (b"\n\n\n{{ messages.__class__.__mro__ }}", "line 4: .*unsafe"),
        (b"{% include '/etc/passwd' %}", "line 1: no loader"),
        (b"{{ 'x' * (messages | length * 10 ** 10) }}", "it takes more than"),
        (b"chatml", "leaves the user's message out"),
        (b"", "leaves the user's message out"),
        (b"a\n\xf6", "line 2 is not UTF-8"),
        (b"{{ 'user' }}\\n{{ messages[0].content }}\n{{ \"\" }}", r"has \\n in place of line breaks"),
        (b"x" * 200_000, "too many for a chat template"),
        (None, "No such file"),
    ],
    ids=["syntax", "rendering", "sandbox", "include", "memory", "name", "empty", "binary", "escaped", "long", "missing"],
)
def test_a_template_file_that_does_not_render_is_refused_with_its_line(tmp_path, content, message):
    if content is not None:
        (tmp_path / "own.jinja").write_bytes(content)
    with pytest.raises(UsageError, match=message) as refusal:
        name_with_options("a/b", str(tmp_path / "own.jinja"), None)
    assert "\n" not in str(refusal.value)
    assert not (tmp_path / "data").exists()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("suffix", ["", ":F32"])
def test_a_given_template_replaces_the_models_also_with_tools(target, suffix):
    digest = store_template(b"{{ messages[0].content }} {{ tools[0].name }}{{ eos_token }}")
    tokenizer = find_model(f"{target}{suffix}+template={digest}").tokenizer()
    prompt = apply_template(tokenizer, [{"role": "user", "content": "tide"}], [{"name": "moon"}])
    tokenizer.close()
    assert prompt == f"tide moon{tokenizer.decode([0])}"


def test_a_node_says_that_a_safetensors_model_has_no_expert_cache(target, caplog):
    sizing = Sizing(options=MemoryOptions(expert_cache_bytes=1 << 30))
    warn_about_model(find_model(str(target)), NodeConfig(None, None, Address("127.0.0.1", 0), sizing=sizing))
    (line,) = [line for line in caplog.messages if "expert cache" in line]
    assert line.startswith("serving without the expert cache: it needs a GGUF model")


def test_a_node_warns_of_a_missing_template_and_of_a_context_length_beyond_the_models(tmp_path, caplog):
    path = write_model(tmp_path / "model.gguf", {"tokenizer.ggml.model": "gpt2", "tokenizer.chat_template": None})
    config = NodeConfig(None, None, Address("127.0.0.1", 0))
    caplog.set_level(logging.WARNING)
    warn_about_model(find_model(f"{path}+template={'a' * 64}"), config)
    assert not caplog.messages
    warn_about_model(find_model(str(path)), replace(config, sizing=Sizing(4096)))
    assert "has no chat template" in caplog.messages[0]
    assert "--context-length 4096 exceeds" in caplog.messages[1]
