"""A checkpoint that a user has saved is read alike by PyTorch and by the conversion, or refused with its real cause."""

import json
import random
import shutil

import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import load_file, save_file

from dsd_core.errors import InvalidWeights, ModelNotFound, ModelUnavailable, UnsupportedModel
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.pytorch.checkpoint import Checkpoint
from dsd_engine.weights.hub import errors
from dsd_engine.weights.hub.remote_file import HubFile
from dsd_engine.weights.hub.repair import DOWNLOAD_AGAIN, SAVE_AGAIN, how_to_repair
from dsd_engine.weights.hub.repository import INDEX, SINGLE_FILE
from dsd_engine.weights.hub.tensor_names import HEAD, PREFIXES, standard_names
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.engine.weights.hub.test_checkpoint_files import BOTH, change

EMBEDDING = "model.embed_tokens.weight"


@pytest.fixture
def save(target, tmp_path, monkeypatch):
    """Save the target's tensors after a change, in numbered shards without an index if there are several."""
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))

    def save(name, edit=dict, *, is_tied=False, shards=1):
        directory = shutil.copytree(target.directory, tmp_path / name)
        tensors = edit(load_file(directory / SINGLE_FILE))
        (directory / SINGLE_FILE).unlink()
        for shard in range(shards):
            file = SINGLE_FILE if shards == 1 else f"model-{shard + 1:05}-of-{shards:05}.safetensors"
            save_file({name: tensors[name] for name in sorted(tensors)[shard::shards]}, directory / file)
        change(directory / "config.json", tie_word_embeddings=is_tied)
        return directory

    return save


def without(gone):
    return lambda tensors: {name: tensor for name, tensor in tensors.items() if name != gone}


def with_copied_head(tensors):
    return tensors | {HEAD: tensors[EMBEDDING].copy()}


def renamed(old, new):
    return lambda tensors: {name.replace(old, new, 1): tensor for name, tensor in tensors.items()}


def logits(name):
    model = find_model(name)
    span = model.runtime("cpu").load(range(model.shape.num_layers))
    try:
        ids = np.arange(1, 6)
        return np.array(compute_alone(span, TreeRows(span.reserve(8), ids, ids - 1, ids - 1, (), 7 * ids, None, [4])).scores)
    finally:
        span.close()


@BOTH
@pytest.mark.faults("gguf")
def test_every_way_to_save_a_model_gives_its_logits(save, suffix):
    untied = logits(f"{save('untied')}{suffix}")
    tied = logits(f"{save('tied', without(HEAD), is_tied=True)}{suffix}")
    assert not np.allclose(tied, untied, atol=0.1)
    for directory, expected in (
        (save("tuned head", is_tied=True), untied),
        (save("no index", shards=3), untied),
        (save("compiled", renamed("", "_orig_mod.")), untied),
        (save("only head", lambda tensors: without(EMBEDDING)(with_copied_head(tensors)), is_tied=True), tied),
        (save("base model", lambda tensors: renamed("model.", "")(without(HEAD)(tensors)), is_tied=True), tied),
    ):
        np.testing.assert_allclose(logits(f"{directory}{suffix}"), expected, atol=1e-4, err_msg=directory.name)


def test_a_conversion_leaves_out_only_a_head_that_equals_the_embedding(save):
    def with_one_new_row(tensors):
        tensors = with_copied_head(tensors)
        tensors[HEAD][37] += 1
        return tensors

    tied = find_model(f"{save('tied', without(HEAD), is_tied=True)}:F32")
    assert find_model(f"{save('copy', with_copied_head, is_tied=True)}:F32").shape == tied.shape
    assert "output.weight" not in tied.weights.tensors
    assert "output.weight" in find_model(f"{save('one row', with_one_new_row, is_tied=True)}:F32").weights.tensors


@pytest.mark.parametrize(("edit", "has_head"), [(dict, True), (with_copied_head, False)])
def test_a_hub_models_head_is_judged_like_its_local_copy(save, tmp_path, monkeypatch, edit, has_head):
    directory = save("repository", edit, is_tied=True)
    with serving(directory, tmp_path / "home", monkeypatch):
        model = find_model(f"{CHECKPOINT}:F32")
        assert ("output.weight" in model.weights.tensors) == has_head
        assert model.shape == find_model(f"{directory}:F32").shape


def test_a_copy_of_the_embedding_in_a_wider_dtype_is_left_out(save):
    def with_wider_copy(tensors):
        embedding = tensors[EMBEDDING].astype(np.float16)
        return tensors | {EMBEDDING: embedding, HEAD: embedding.astype(np.float32)}

    assert "output.weight" not in find_model(f"{save('wider', with_wider_copy, is_tied=True)}:F32").weights.tensors


def test_a_vision_checkpoint_is_tied_if_it_has_no_head_and_its_config_is_silent(save):
    """transformers 4 leaves `tie_word_embeddings` out of config.json where it is true."""
    directory = save("vision", lambda tensors: renamed("model.", "model.text_model.")(without(HEAD)(tensors)), is_tied=True)
    text_config = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps({"model_type": "idefics3", "text_config": text_config}))
    assert "output.weight" not in find_model(f"{directory}:F32").weights.tensors


@pytest.mark.faults("gguf")
def test_an_outage_of_the_hub_never_drops_a_fine_tuned_head(save, tmp_path, monkeypatch):
    monkeypatch.setattr(errors, "PAUSES", ())
    sample = HubFile.sample

    def first_sample_fails(file, start, count):
        monkeypatch.setattr(HubFile, "sample", sample)
        hub.refusals.append((503, {}))
        return sample(file, start, count)

    monkeypatch.setattr(HubFile, "sample", first_sample_fails)
    with serving(save("repository", is_tied=True), tmp_path / "home", monkeypatch) as hub:
        with pytest.raises(ModelUnavailable):
            find_model(f"{CHECKPOINT}:F32")
        assert "output.weight" in find_model(f"{CHECKPOINT}:F32").weights.tensors


def refusal(name):
    with pytest.raises(InvalidWeights) as caught:
        Checkpoint(find_model(name))
    assert "download" not in str(caught.value)
    return str(caught.value)


@BOTH
def test_a_missing_end_is_named(save, suffix):
    assert f"lacks the tensor {HEAD}" in refusal(f"{save('no head', without(HEAD))}{suffix}")
    assert f"lacks the tensor {EMBEDDING}" in refusal(f"{save('no embedding', without(EMBEDDING))}{suffix}")
    assert "only others such as 'student." in refusal(f"{save('other names', renamed('', 'student.'))}{suffix}")


@BOTH
def test_a_refusal_says_which_files_the_folder_has(save, suffix):
    directory = save("shards", shards=3)
    name, (first, second, third) = f"{directory}{suffix}", sorted(directory.glob("*.safetensors"))
    older = shutil.copy(first, directory / "model-00001-of-00002.safetensors")
    assert "the shards of several saves" in refusal(name)
    older.unlink()
    third.unlink()
    assert "has 2 of 3 shards" in refusal(name)
    change(directory / INDEX, weight_map={HEAD: third.name})
    assert f"lacks {third.name}, which its index names" in refusal(name)
    (directory / INDEX).unlink()
    second.unlink()
    first.rename(directory / "tuned.safetensors")
    assert f"has tuned.safetensors, but neither {SINGLE_FILE}" in refusal(name)


@BOTH
def test_a_cut_file_of_ones_own_needs_no_download(save, suffix):
    file = save("cut") / SINGLE_FILE
    file.write_bytes(file.read_bytes()[:-100])
    assert refusal(f"{file.parent}{suffix}").endswith(SAVE_AGAIN)


def with_tensor(name):
    return lambda tensors: tensors | {name: np.ones(32, np.float32)}


@BOTH
@pytest.mark.parametrize(
    "name", ["score.weight", "lm_head.bias", "model.layers.1.self_attn.o_proj.bias", "model.layers.4.input_layernorm.weight"]
)
def test_a_stored_weight_that_the_model_does_not_use_is_refused(save, suffix, name):
    with pytest.raises(UnsupportedModel, match=f"the tensor {name}"):
        logits(f"{save('unused', with_tensor(name))}{suffix}")


@BOTH
@pytest.mark.faults("gguf")
def test_buffers_encoders_and_draft_heads_are_left_out(save, suffix):
    buffers = ["model.rotary_emb.inv_freq", "model.layers.0.self_attn.rotary_emb.inv_freq"]
    heads = ["model.layers.4.eh_proj.weight", "model.layers.4.input_layernorm.weight", "mtp.fc.weight"]
    harmless = {name: np.ones(32, np.float32) for name in [*buffers, *heads, "vision_tower.norm.weight"]}
    found = logits(f"{save('harmless', lambda tensors: tensors | harmless)}{suffix}")
    np.testing.assert_array_equal(found, logits(f"{save('plain')}{suffix}"))


YARN = {"factor": 4.0, "original_max_position_embeddings": 8}


@pytest.mark.faults("gguf")
def test_every_spelling_of_a_rope_scaling_gives_the_logits_of_transformers_on_both_backends(save):
    import torch
    from transformers import AutoModelForCausalLM

    saved, scaling = {"rope_type": "default", "rope_theta": 50.0}, {"type": "yarn", **YARN}
    meant = save("meant")
    change(meant / "config.json", rope_parameters=saved | {"rope_type": "yarn", **YARN})
    with torch.no_grad():
        expected = AutoModelForCausalLM.from_pretrained(meant)(7 * torch.arange(1, 6)[None]).logits[0, -1:].numpy()
    spellings = {
        "added": {"rope_parameters": saved, "rope_scaling": scaling},
        "edited": {"rope_parameters": saved | scaling},
        "old": {"rope_parameters": None, "rope_theta": 50.0, "rope_scaling": scaling},
    }
    for name, settings in spellings.items():
        change((directory := save(name)) / "config.json", max_position_embeddings=8, **settings)
        for model in (str(directory), f"{directory}:F32"):
            np.testing.assert_allclose(logits(model), expected, atol=0.03, err_msg=model)
            assert find_model(model).shape.max_positions == 32


@BOTH
def test_spellings_that_disagree_are_refused(save, suffix):
    change((directory := save("two bases")) / "config.json", rope_theta=5.0)
    with pytest.raises(UnsupportedModel, match=r"for rope_parameters\.rope_theta, but 5\.0 for rope_theta; remove the one"):
        find_model(f"{directory}{suffix}")


@BOTH
@pytest.mark.parametrize("tokenizer_class", ["Qwen2Tokenizer", "GemmaTokenizer", None])
@pytest.mark.parametrize("left", [None, "vocab.json"])
def test_a_checkpoint_without_its_vocabulary_is_refused(save, suffix, tokenizer_class, left):
    directory = save("no vocabulary")
    vocabulary = json.loads((directory / "tokenizer.json").read_text())["model"]["vocab"]
    (directory / "tokenizer.json").unlink()
    change(directory / "tokenizer_config.json", tokenizer_class=tokenizer_class)
    if tokenizer_class is None:
        (directory / "tokenizer_config.json").unlink()
    if left:
        change(directory / left, **vocabulary)
    with pytest.raises(ModelNotFound, match=r"vocabulary is missing; copy tokenizer\.json"):
        find_model(f"{directory}{suffix}").tokenizer()


def test_a_vocabulary_that_the_tokenizers_class_does_not_read_is_refused(save):
    directory = save("other class")
    change(directory / "vocab.json", **json.loads((directory / "tokenizer.json").read_text())["model"]["vocab"])
    (directory / "merges.txt").touch()
    (directory / "tokenizer.json").unlink()
    change(directory / "tokenizer_config.json", tokenizer_class="GemmaTokenizer")
    with pytest.raises(ModelNotFound, match="no usable tokenizer"):
        find_model(str(directory)).tokenizer()


def test_files_from_the_hub_are_downloaded_again(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    assert {how_to_repair(place) for place in ("acme/Kelp", tmp_path, tmp_path / SINGLE_FILE)} == {DOWNLOAD_AGAIN}


@pytest.mark.parametrize("seed", range(20))
def test_prefixes_and_wrappers_never_change_the_standard_names(seed):
    draw = random.Random(seed)
    prefix = draw.choice(PREFIXES)

    def wrapped(name):
        parts = name.split(".")
        for wrapper in draw.choices(["_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"], k=draw.randrange(3)):
            parts.insert(draw.randrange(len(parts)), wrapper)
        return "module." * draw.randrange(2) + ".".join(parts)

    own = ["embed_tokens.weight", "layers.0.mlp.up_proj.weight", "layers.1.module.weight", "norm.weight"]
    expected = {f"model.{name}": wrapped(prefix + name) for name in own} | {HEAD: wrapped(HEAD)}
    assert standard_names(expected.values(), "acme/Kelp", is_tied=False) == expected
