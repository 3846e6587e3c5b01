"""Every file of a checkpoint that changes its output is honoured or named, with PyTorch and after a conversion alike."""

import json
import shutil

import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import load_file, save_file

from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import UnsupportedModel
from dsd_engine.chat.template import apply_template
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf.format import decode
from tests.conftest import END
from tests.engine.weights.gguf.small_model import write_model

BOTH = pytest.mark.parametrize("suffix", ["", ":F32"], ids=["safetensors", "converted"])
LOADED = pytest.mark.parametrize("suffix", ["", pytest.param(":F32", marks=pytest.mark.faults("gguf"))])
QUESTION = [{"role": "user", "content": "tide"}]


@pytest.fixture
def checkpoint(target, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    directory = shutil.copytree(target.directory, tmp_path / "model")
    (directory / "chat_template.jinja").unlink(missing_ok=True)
    return directory


def change(path, **settings):
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | settings))


@BOTH
def test_a_folder_with_both_a_model_and_an_adapter_is_refused(checkpoint, suffix):
    change(checkpoint / "adapter_config.json", base_model_name_or_path="acme/Kelp")
    shutil.copy(checkpoint / "model.safetensors", checkpoint / "adapter_model.safetensors")
    with pytest.raises(UnsupportedModel, match=r"both a model and an adapter.*merged already"):
        find_model(f"{checkpoint}{suffix}")


@BOTH
def test_a_merged_model_that_kept_the_adapters_configuration_is_served(checkpoint, suffix):
    merged = find_model(f"{checkpoint}{suffix}").shape
    change(checkpoint / "adapter_config.json", base_model_name_or_path="acme/Kelp")
    assert find_model(f"{checkpoint}{suffix}").shape == merged


@BOTH
def test_an_adapter_among_the_weights_is_refused(checkpoint, suffix):
    lora = {"model.layers.0.self_attn.v_proj.lora_A.weight": np.ones((2, 32), np.float32)}
    save_file(load_file(checkpoint / "model.safetensors") | lora, checkpoint / "model.safetensors")
    with pytest.raises(UnsupportedModel, match=r"LoRA adapter|lora_A"):
        find_model(f"{checkpoint}{suffix}")


@BOTH
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"quantization_config": {"quant_method": "fp8"}}, "the format 'fp8'.*; name a GGUF file of the model, or its orig"),
        ({"quantization_config": {"quant_method": "fp8"}, "model_type": "deepseek_v3"}, "the format 'fp8'"),
        ({"quantization": {"bits": 4}}, "MLX's format.*; name a GGUF file of the model"),
        ({"text_config": {"quantization_config": {"bits": 4}}}, "the format of its quantization_config"),
        ({"transformers_weights": "tuned.safetensors"}, "sets transformers_weights to 'tuned.safetensors'"),
    ],
)
def test_weights_that_cannot_be_read_are_refused_with_advice_that_works(checkpoint, suffix, settings, message):
    change(checkpoint / "config.json", **settings)
    with pytest.raises(UnsupportedModel, match=message):
        find_model(f"{checkpoint}{suffix}")


@BOTH
def test_remote_code_is_named_in_one_warning(checkpoint, suffix, caplog):
    change(checkpoint / "config.json", auto_map={"AutoModelForCausalLM": "own.Model"})
    for _ in range(2):
        find_model(f"{checkpoint}{suffix}")
    assert ["auto_map" in message for message in caplog.messages] == [True]


@LOADED
@pytest.mark.parametrize("file", ["generation_config.json", "config.json"])
def test_all_end_tokens_count_and_other_generation_settings_are_named(checkpoint, suffix, file, caplog):
    (checkpoint / "generation_config.json").unlink()
    change(checkpoint / file, eos_token_id=[0, 9, 10, 11], stop_strings=["User:"], top_h=0.4)
    ends = TargetModel.load(f"{checkpoint}{suffix}").end_tokens
    assert ends == {0, 9, 10, 11}
    assert "asks for stop_strings, top_h, which" in caplog.text


@LOADED
def test_the_end_token_of_special_tokens_map_counts(checkpoint, suffix):
    change(checkpoint / "tokenizer_config.json", eos_token=None)
    change(checkpoint / "special_tokens_map.json", eos_token=END)
    assert find_model(f"{checkpoint}{suffix}").tokenizer().eos_token_id == 0


@LOADED
def test_the_processors_template_stands_in_for_a_missing_one(checkpoint, suffix):
    change(checkpoint / "chat_template.json", chat_template="Q: {{ messages[0].content }}")
    assert apply_template(find_model(f"{checkpoint}{suffix}").tokenizer(), QUESTION) == "Q: tide"


@LOADED
def test_the_named_template_for_tools_is_used_with_tools(checkpoint, suffix):
    (checkpoint / "chat_template.jinja").write_text("plain")
    (checkpoint / "additional_chat_templates").mkdir()
    (checkpoint / "additional_chat_templates/tool_use.jinja").write_text("{{ tools[0].name }}")
    tokenizer = find_model(f"{checkpoint}{suffix}").tokenizer()
    assert [apply_template(tokenizer, QUESTION, tools) for tools in ([], [{"name": "tides"}])] == ["plain", "tides"]


@pytest.mark.parametrize("file", ["chat_template.jinja", "chat_template.json", "tokenizer_config.json"])
def test_only_a_gguf_file_without_a_template_takes_the_one_beside_it(tmp_path, file):
    (tmp_path / file).write_text("beside" if file.endswith("jinja") else json.dumps({"chat_template": "beside"}))
    without = find_model(str(write_model(tmp_path / "without.gguf", {"tokenizer.chat_template": None})))
    assert decode(without.overrides["tokenizer.chat_template"]) == "beside"
    assert not find_model(str(write_model(tmp_path / "with.gguf", {"tokenizer.chat_template": "own"}))).overrides
