"""An adapter has its own identity and text files, and is refused by name where it cannot be merged."""

import json
import shutil

import numpy as np
import pytest
from huggingface_hub import close_session, constants
from safetensors.numpy import load_file, save_file

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, UnsupportedModel
from dsd_engine.loader.find import find_model
from dsd_engine.weights.hub.repository import Directory
from dsd_engine.weights.lora.adapter import open_adapter
from dsd_engine.weights.lora.config import LoraConfig
from tests import hub_server
from tests.conftest import LAYERS, build_model, save
from tests.engine.weights.hub.test_remote import point_to
from tests.engine.weights.logits import split_logits

BOTH = pytest.mark.parametrize("suffix", ["", ":Q8_0"], ids=["safetensors", "converted"])
WEIGHTS = "adapter_model.safetensors"
LORA = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "target_modules": ["v_proj"]}


def factors(module, outputs=16, inputs=32):
    random = np.random.default_rng(1)
    lora_a, lora_b = random.standard_normal((2, inputs), np.float32), random.standard_normal((outputs, 2), np.float32)
    return {f"base_model.model.{module}.lora_A.weight": lora_a, f"base_model.model.{module}.lora_B.weight": lora_b}


def values(layers=range(LAYERS), **shape):
    return {name: each for layer in layers for name, each in factors(f"model.layers.{layer}.self_attn.v_proj", **shape).items()}


@pytest.fixture
def write(target, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))

    def write(name="lora", tensors=None, **settings):
        directory = tmp_path / name
        directory.mkdir(parents=True, exist_ok=True)
        save_file(values() if tensors is None else tensors, directory / WEIGHTS)
        config = LORA | {"base_model_name_or_path": str(target.directory)} | settings
        (directory / "adapter_config.json").write_text(json.dumps(config))
        return directory

    return write


@BOTH
def test_an_adapter_differs_from_its_base_and_from_one_with_another_weight_or_scale(write, target, suffix):
    edited = values()
    edited["base_model.model.model.layers.1.self_attn.v_proj.lora_B.weight"][-1, -1] += 1e-3
    directories = target.directory, write(), write("edited", edited), write("scaled", lora_alpha=5)
    models = [find_model(f"{directory}{suffix}") for directory in directories]

    assert len({model.shape.manifest_hash for model in models}) == len({model.weights_id for model in models}) == 4
    assert not suffix or len({model.weights.source_hash for model in models}) == 4
    assert find_model(f"{write('copy')}{suffix}").shape == models[1].shape


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"peft_type": "IA3"}, "'IA3'"),
        ({"peft_type": "PROMPT_TUNING"}, "'PROMPT_TUNING'"),
        ({"use_dora": True}, "DoRA"),
        ({"init_lora_weights": "pissa_niter_4"}, "pissa_niter_4"),
        ({"task_type": "SEQ_CLS"}, "SEQ_CLS"),
        ({"alora_invocation_tokens": [1]}, "activated LoRA"),
        ({"trainable_token_indices": [1]}, "trainable_token_indices"),
        ({"layer_replication": [[0, 2]]}, "layer_replication"),
    ],
)
@BOTH
def test_another_kind_of_adapter_is_refused_by_name(write, suffix, settings, name):
    with pytest.raises(UnsupportedModel, match=f"of the kind .*{name}.*; merge it with PEFT"):
        find_model(f"{write(**settings)}{suffix}")


@pytest.mark.parametrize(
    ("tensors", "settings", "error", "message"),
    [
        (values(inputs=64), {}, UnsupportedModel, r"is no adapter of .*as \[16, 64\], where the base has \[16, 32\]"),
        (values(range(LAYERS + 1)), {}, UnsupportedModel, f"weights for model.layers.{LAYERS}.self_attn.v_proj, which"),
        (values(range(LAYERS - 1)), {}, UnsupportedModel, f"is no adapter of .*no update for model.layers.{LAYERS - 1}"),
        (values() | {"base_model.model.score.weight": np.ones(3, np.float32)}, {}, UnsupportedModel, "weights for score"),
        (dict(list(values().items())[1:]), {}, UnsupportedModel, "no two matrices"),
        ({}, {}, UnsupportedModel, "changes no weight"),
        (None, {"r": 3}, InvalidWeights, "do not have the rank 3"),
        (None, {"rank_pattern": {"(.*)*x": 2}}, InvalidWeights, "too complex"),
        (None, {"base_model_name_or_path": "/no/such/base"}, ModelNotFound, "of '/no/such/base'.*set base_model_name_or_path"),
        (None, {"base_model_name_or_path": None}, ModelNotFound, "set base_model_name_or_path"),
    ],
)
@BOTH
def test_an_adapter_that_does_not_fit_its_base_is_refused(write, suffix, tensors, settings, error, message):
    with pytest.raises(error, match=message):
        find_model(f"{write('lora', tensors, **settings)}{suffix}")


@BOTH
def test_a_pickled_adapter_is_never_opened(write, suffix):
    directory = write()
    (directory / WEIGHTS).rename(directory / "adapter_model.bin")
    with pytest.raises(InvalidWeights, match="pickled weights are never opened"):
        find_model(f"{directory}{suffix}")


def test_any_configuration_is_parsed_or_refused_in_one_line():
    random = np.random.default_rng(2)
    keys = [*LORA, "rank_pattern", "alpha_pattern", "init_lora_weights", "task_type", "layers_to_transform", "revision"]
    odd = [None, True, -1, 0, 10**400, float("nan"), "", "a\nb", [], [[]], {}, {"[": 1}, {"a": None}, {"a{99999999999}": 1}]
    refusals = []
    for _ in range(500):
        try:
            LoraConfig.parse(LORA | {str(key): odd[random.integers(len(odd))] for key in random.choice(keys, 2)}, "lora")
        except DsdError as error:
            refusals.append(str(error))
    assert 0 < len(refusals) < 500
    assert not any("\n" in refusal for refusal in refusals)


def test_a_relative_base_is_found_above_the_adapter(write, target, tmp_path):
    shutil.copytree(target.directory, tmp_path / "models" / "base")
    directory = write("runs/checkpoint-9", base_model_name_or_path="./models/base")
    assert open_adapter(Directory(directory)).base.directory == tmp_path / "models" / "base"


def test_a_base_in_the_hubs_cache_of_another_program_is_read_there(write, target, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    snapshot = shutil.copytree(target.directory, tmp_path / "scratch" / "models--acme--Kelp" / "snapshots" / hub_server.COMMIT)
    assert open_adapter(Directory(write(base_model_name_or_path=str(snapshot)))).base.directory == snapshot


def test_target_modules_may_name_single_layers(write):
    directory = write("lora", values([1]), target_modules=["layers.1.self_attn.v_proj"])
    assert list(open_adapter(Directory(directory)).patches) == ["model.layers.1.self_attn.v_proj.weight"]


def test_a_merged_row_has_the_same_bits_in_any_chunk(write):
    adapter = open_adapter(Directory(write()))
    update = adapter.patches["model.layers.0.self_attn.v_proj.weight"].update
    whole, single = np.zeros((16, 32), np.float32), np.zeros((16, 32), np.float32)
    update.add_to(adapter.file, whole, range(16))
    for row in range(16):
        update.add_to(adapter.file, single[row : row + 1], range(row, row + 1))
    lora_a, lora_b = factors("any").values()
    assert whole.tobytes() == single.tobytes()
    np.testing.assert_allclose(whole, 2 * lora_b @ lora_a, atol=1e-5)


@pytest.mark.faults("gguf")
@BOTH
def test_an_adapter_that_is_saved_again_after_it_was_opened_is_not_merged(write, suffix):
    model = find_model(f"{write()}{suffix}")
    write(tensors=values(range(1)))
    with pytest.raises(InvalidWeights, match="has changed since it was opened"):
        model.runtime("cpu").load(range(LAYERS))


@pytest.mark.faults("gguf")
@BOTH
def test_the_adapters_tokenizer_template_and_sampling_replace_those_of_the_base(write, target, suffix):
    directory = write()
    of_base = find_model(f"{target.directory}{suffix}")
    assert find_model(f"{directory}{suffix}").tokenizer().chat_template == of_base.tokenizer().chat_template

    (directory / "chat_template.jinja").write_text("tuned {{ messages[0].content }}")
    (directory / "generation_config.json").write_text(json.dumps({"do_sample": True, "temperature": 0.25}))
    model = find_model(f"{directory}{suffix}")
    assert model.tokenizer().chat_template == "tuned {{ messages[0].content }}"
    assert model.generation_settings()["temperature"] == 0.25

    shutil.copy(target.directory / "tokenizer_config.json", directory)
    tokenizer = json.loads((target.directory / "tokenizer.json").read_text())
    tokenizer["model"]["merges"] = []
    (directory / "tokenizer.json").write_text(json.dumps(tokenizer))
    tuned, plain = (each.tokenizer().encode("the quick") for each in (find_model(f"{directory}{suffix}"), of_base))
    assert len(tuned) == len("the quick") > len(plain)


@pytest.mark.faults("gguf")
def test_an_adapter_of_single_experts_equals_the_merged_checkpoint(write, tokenizer, tmp_path):
    """transformers 4 had a module for each expert's matrix."""
    model = build_model("qwen3_moe", len(tokenizer), num_experts=2, num_experts_per_tok=2, moe_intermediate_size=16)
    base, module = save(model, tokenizer, tmp_path / "base").directory, "model.layers.1.mlp.experts.1.up_proj"
    merged = shutil.copytree(base, tmp_path / "merged")
    (lora_a, lora_b), weights = factors(module).values(), load_file(base / "model.safetensors")
    save_file(weights | {f"{module}.weight": weights[f"{module}.weight"] + 2 * lora_b @ lora_a}, merged / "model.safetensors")
    adapter = write("lora", factors(module), base_model_name_or_path=str(base))
    np.testing.assert_allclose(split_logits(str(adapter)), split_logits(str(merged)), atol=1e-3)


@pytest.fixture
def hubs(target, tmp_path, monkeypatch):
    """The repositories of a base and of its adapter, which is the folder `lora`."""
    of_adapter, answer = hub_server.Hub(tmp_path / "lora"), hub_server.Handler.answer

    def answer_for_either(handler, with_body):
        handler.hub = of_adapter if f"{hub_server.MODEL}-lora" in handler.path else of_base
        answer(handler, with_body)

    monkeypatch.setattr(hub_server.Handler, "answer", answer_for_either)
    with hub_server.serving(target.directory) as of_base:
        point_to(of_base.address, monkeypatch)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "home" / "hub"))
        yield of_base, of_adapter
        close_session()


@pytest.mark.faults("gguf")
@BOTH
def test_a_hub_adapter_equals_its_local_copy_and_opens_without_the_bases_weights(write, hubs, suffix):
    write(base_model_name_or_path=hub_server.MODEL)
    names = f"{hub_server.MODEL}-lora{suffix}", f"{write('local')}{suffix}"
    assert find_model(names[0]).shape == find_model(names[1]).shape
    assert [file for hub in hubs for file in hub.downloads if file.endswith(".safetensors")] == [WEIGHTS]
    np.testing.assert_array_equal(*map(split_logits, names))


@pytest.mark.faults("gguf")
@BOTH
@pytest.mark.parametrize("tensors", [values(inputs=64), values(range(LAYERS + 1))], ids=["another base", "unused tensors"])
def test_a_hub_adapter_is_refused_before_any_weights_are_downloaded(write, hubs, suffix, tensors):
    write("lora", tensors, base_model_name_or_path=hub_server.MODEL)
    with pytest.raises(UnsupportedModel, match="set base_model_name_or_path"):
        find_model(f"{hub_server.MODEL}-lora{suffix}")
    assert not [file for hub in hubs for file in hub.downloads if file.endswith(".safetensors")]


@pytest.mark.faults("gguf")
def test_a_hub_adapter_cannot_name_a_directory_of_this_machine(write, hubs):
    write()
    with pytest.raises(ModelNotFound, match="not available here"):
        find_model(f"{hub_server.MODEL}-lora")
