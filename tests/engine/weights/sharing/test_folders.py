"""A local checkpoint or adapter reaches the machines of a swarm as a GGUF file does: by layers, and verified."""

import json
import os
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from huggingface_hub import constants
from safetensors.numpy import save_file

from dsd_core.errors import InvalidWeights, ModelNotFound, NoPeers, UnsupportedModel
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_core.planning.needs import SwarmModel
from dsd_engine.loader.find import find_model
from dsd_engine.loader.shared_folders import received_folders
from dsd_engine.loader.shared_models import root_of, served_as
from dsd_engine.weights.disk import stored_models, sweeping
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.repository import INDEX
from dsd_engine.weights.hub.safetensors_header import read_header
from dsd_engine.weights.sharing.hash_list import ADAPTER, CHECKPOINT, Extent, ListedFile, decode_list, encode_list
from dsd_engine.weights.sharing.peer_files import cache_path
from dsd_engine.weights.sharing.projector import shared_projector
from tests.conftest import LAYERS, build_model
from tests.engine.weights.gguf import hub as mock_hub
from tests.engine.weights.logits import span_logits
from tests.engine.weights.lora.test_adapter import LORA, WEIGHTS, values
from tests.engine.weights.sharing.test_gateway_drafter import EVENTS, outcome

NAME = r"D:\models\tuned"
PRIVATE = {"training_args.bin", "modeling_tuned.py", "wandb_key.json"}
BOTH = pytest.mark.parametrize("suffix", ["", ":Q8_0"], ids=["safetensors", "converted"])
long = pytest.mark.faults("weights")


@pytest.fixture(scope="module")
def original(quiet, tokenizer, tmp_path_factory):
    """A checkpoint in several shards, among what a training leaves. Its layers are much larger than its headers."""
    directory = tmp_path_factory.mktemp("tuned")
    tokenizer.save_pretrained(directory)
    model = build_model("llama", len(tokenizer), intermediate_size=1024)
    model.to(torch.bfloat16).save_pretrained(directory, max_shard_size="400KB")
    for name in PRIVATE:
        (directory / name).write_text("private")
    return directory


@pytest.fixture
def tuned(original, tmp_path):
    return shutil.copytree(original, tmp_path / "tuned")


def write_adapter(directory, base):
    directory.mkdir()
    save_file(values(), directory / WEIGHTS)
    (directory / "adapter_config.json").write_text(json.dumps(LORA | {"base_model_name_or_path": base}))
    return directory


def download(model, layers, progress=None):
    model.runtime("cpu").download(layers, progress).close()


async def assert_same_logits(one, other):
    assert one.model.shape == other.model.shape
    assert np.array_equal(await one.run(span_logits, one.model), await other.run(span_logits, other.model))


def flip_byte(path, position):
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)


@long
@BOTH
async def test_a_node_receives_only_its_layers_and_computes_the_founders_logits(swarm, tuned, suffix):
    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    node = await swarm.join()
    runtime, layers = await node.run(node.model.runtime, "cpu"), range(1, 2)
    before, was_stored = founder.tap.sent, await node.run(runtime.is_stored, layers)
    await node.run(download, node.model, layers)
    assert founder.tap.sent - before == runtime.download_bytes(layers) < 1.1 * 3 * 32 * 1024 * 2
    assert (was_stored, await node.run(runtime.is_stored, layers)) == (False, True)
    assert [model.name for model in await node.run(stored_models.stored_models)] == [NAME]
    await assert_same_logits(node, founder)


@long
@BOTH
async def test_a_client_gets_the_tokenizer_and_the_template_but_no_layers(swarm, tuned, suffix):
    (tuned / "chat_template.jinja").write_text("tuned: {{ messages[0].content }}")
    (tuned / "generation_config.json").write_text(json.dumps({"eos_token_id": [0, 5, 6]}))
    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    client = await swarm.join()

    def text_side(model):
        tokenizer = model.tokenizer()
        prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Hello"}], tokenize=False)
        described = prompt, tokenizer.encode(prompt), model.generation_settings()["eos_token_id"]
        tokenizer.close()
        return described

    received = await client.run(text_side, client.model)
    assert received == await founder.run(text_side, founder.model)
    assert (received[0], received[2]) == ("tuned: Hello", [0, 5, 6])
    assert not (client.home / "dsd" / "spans").exists()


@long
async def test_a_small_request_converts_only_the_rows_that_it_asks_for(swarm, tuned, monkeypatch):
    founder, counts, read = await swarm.found(f"{tuned}:Q8_0", NAME), [], LocalFile.read
    largest = max(founder.sharing.offered_ranges().values(), key=len)
    whole = largest.file.read(largest.start, largest.length)
    monkeypatch.setattr(LocalFile, "read", lambda file, start, count: counts.append(count) or read(file, start, count))
    assert largest.read(5000, 1000) == whole[5000:6000]
    assert 1000 < sum(counts) < 8000


@long
async def test_a_client_gets_the_projector_of_a_vision_checkpoint(swarm, tuned):
    text_config = json.loads((tuned / "config.json").read_text())
    (tuned / "config.json").write_text(json.dumps({"model_type": "idefics3", "text_config": text_config, "vision_config": {}}))
    preprocessor = {"size": {"longest_edge": 448}, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}
    (tuned / "preprocessor_config.json").write_text(json.dumps(preprocessor))
    norm, index = np.arange(8, dtype=np.float32), json.loads((tuned / INDEX).read_text())
    save_file({"model.vision_model.post_layernorm.weight": norm}, tuned / "vision.safetensors")
    index["weight_map"]["model.vision_model.post_layernorm.weight"] = "vision.safetensors"
    (tuned / INDEX).write_text(json.dumps(index))
    await swarm.found(f"{tuned}:Q8_0", NAME)
    client = await swarm.join()
    projector = await client.run(shared_projector, client.model.weights)
    assert await client.run(b"".join, projector.pieces("v.post_ln.weight")) == norm.tobytes()


@long
@pytest.mark.parametrize(
    ("file", "key"),
    [("tokenizer_config.json", "vocab"), ("tokenizer_config.json", "gguf_file"), ("special_tokens_map.json", "tokenizer_file")],
)
async def test_a_tokenizer_from_peers_can_name_no_file_of_this_machine(swarm, tuned, original, file, key):
    settings = json.loads((tuned / file).read_text()) if (tuned / file).exists() else {}
    (tuned / file).write_text(json.dumps(settings | {key: str(original / "tokenizer.json")}))
    await swarm.found(tuned, NAME)
    client = await swarm.join()
    with pytest.raises(UnsupportedModel, match=f"{file} of .* names a file in '{key}'"):
        await client.run(client.model.tokenizer)


@long
@BOTH
async def test_after_an_edit_that_no_sample_sees_no_stored_layer_or_prefix_is_used(swarm, tuned, suffix):
    before = await swarm.found(f"{tuned}{suffix}", NAME)
    node = await swarm.join()
    old_model, old_logits = node.model, await node.run(span_logits, node.model)
    await swarm.remove(before)
    tensor = "model.layers.1.mlp.up_proj.weight"
    shard = tuned / json.loads((tuned / INDEX).read_text())["weight_map"][tensor]
    flip_byte(shard, read_header(shard)[tensor].start + 1)
    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    await node.follow()
    assert (node.model.shape, node.model.weights_id == old_model.weights_id) == (old_model.shape, False)
    await assert_same_logits(node, founder)
    assert not np.array_equal(await node.run(span_logits, node.model), old_logits)


@long
@BOTH
async def test_another_machine_gets_the_founders_drafter_from_its_folder(swarm, tuned, capsys, suffix):
    founder = await swarm.found(f"{tuned}{suffix}", NAME, **EVENTS)
    name = f"{write_adapter(tuned.parent / 'small', str(tuned))}{suffix}"
    assert (await outcome(capsys, founder, name))[-1]["state"] == "ready"
    node = await swarm.join(**EVENTS)
    fetched = FetchedDrafter.decode((await outcome(capsys, node, "auto"))[-1]["drafter"])
    expected = await node.run(lambda: span_logits(node.sharing._models.open(fetched.name, fetched.root)))
    assert np.array_equal(await founder.run(lambda: span_logits(find_model(name))), expected)


@long
async def test_progress_counts_the_converted_bytes_that_a_peer_on_the_lan_sends(swarm, tuned, tmp_path, monkeypatch):
    name, reports = f"{mock_hub.CHECKPOINT}:Q8_0", []
    with mock_hub.serving(tuned, tmp_path / "hub", monkeypatch):
        founder = await swarm.found(name, name)
        await founder.run(download, founder.model, range(LAYERS))
        await founder.offer()
        node = await swarm.join()
        await node.run(download, node.model, range(1))  # The hash list comes with it.
        before = founder.tap.sent
        await node.run(download, node.model, range(1, 2), lambda loaded, total: reports.append((loaded, total)))
    assert reports[-1] == pytest.approx((founder.tap.sent - before,) * 2, rel=0.01)


@long
async def test_only_a_models_own_files_are_listed(swarm, tuned):
    await swarm.found(tuned, NAME)
    [folder] = received_folders((await swarm.join()).model)
    assert {path.name for path in tuned.iterdir()} - folder.files == PRIVATE


@long
@BOTH
async def test_a_peer_passes_on_what_it_has_and_restarts_alone(swarm, tuned, suffix):
    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    first, expected = await swarm.join(), await founder.run(span_logits, founder.model)
    await first.run(download, first.model, range(LAYERS))
    assert await first.offer() == root_of(first.model)
    await swarm.remove(founder)
    second = await swarm.join()
    assert np.array_equal(await second.run(span_logits, second.model), expected)
    (await second.run(second.model.tokenizer)).close()
    await swarm.remove(first)
    assert np.array_equal(await second.run(span_logits, await second.follow()), expected)


@long
@BOTH
async def test_damaged_bytes_from_a_peer_are_never_loaded(swarm, tuned, suffix):
    async def damage(reply):
        reply.content = bytes([reply.content[0] ^ 1]) + reply.content[1:]

    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    node = await swarm.join()
    founder.tap.tamper = damage
    with pytest.raises(NoPeers, match="fail their SHA-256"):
        await node.run(span_logits, node.model)
    assert not list(node.home.rglob("spans/*/*.gguf"))


@long
async def test_damage_on_a_nodes_own_disk_is_repaired_from_peers(swarm, tuned):
    founder = await swarm.found(write_adapter(tuned.parent / "lora", str(tuned)), NAME)
    node = await swarm.join()
    await node.run(span_logits, node.model)
    for pattern in ("spans/*/0-*.gguf", f"folders/*/{WEIGHTS}", "folders/*/config.json"):
        [path] = node.home.rglob(pattern)
        flip_byte(path, -100)
    await node.follow()
    await assert_same_logits(node, founder)


@long
async def test_an_interrupted_download_resumes(swarm, tuned):
    def stop_halfway(loaded, total):
        if loaded > total // 2:
            raise NoPeers("stopped")

    founder = await swarm.found(tuned, NAME)
    node = await swarm.join()
    with pytest.raises(NoPeers, match="stopped"):
        await node.run(download, node.model, range(LAYERS), stop_halfway)
    await swarm.remove(node)  # Its read-ahead ends with it.
    again, before = await swarm.join(home=node.home), founder.tap.sent
    await again.run(download, again.model, range(LAYERS))
    assert 0 < founder.tap.sent - before < 0.7 * again.model.runtime("cpu").download_bytes(range(LAYERS))
    assert not list(node.home.rglob("*.incomplete"))


@long
@BOTH
async def test_an_own_copy_that_differs_where_no_sample_lies_is_refused(swarm, tuned, tmp_path, suffix):
    copy, tensor = shutil.copytree(tuned, tmp_path / "copy"), "model.layers.1.mlp.up_proj.weight"
    founder = await swarm.found(f"{tuned}{suffix}", NAME)
    node = await swarm.add()
    assert (await node.run(node.sharing.find, f"{copy}{suffix}", swarm.records())).shape == founder.model.shape
    shard = copy / json.loads((copy / INDEX).read_text())["weight_map"][tensor]
    flip_byte(shard, read_header(shard)[tensor].start + 1)
    with pytest.raises(InvalidWeights, match=r"differs from the founder's copy in the tensor .*1.*up"):
        await node.run(node.sharing.find, f"{copy}{suffix}", swarm.records())


@long
@BOTH
@pytest.mark.parametrize("share_weights", [None, True])
async def test_a_public_swarm_shares_a_folder_only_if_its_owner_says_so(swarm, tuned, suffix, share_weights):
    swarm.secret = None
    owner = await swarm.found(f"{tuned}{suffix}", NAME, share_weights=share_weights)
    swarm.order = b""
    node = await swarm.add(join=(str(owner.address),))
    if share_weights:
        assert (await node.follow()).shape == owner.model.shape
        return
    with pytest.raises(ModelNotFound, match="not available here"):
        await node.follow()
    assert (owner.sharing.offered_ranges(), owner.tap.sent) == ({}, 0)


@long
@BOTH
async def test_an_adapter_and_its_local_base_both_come_from_peers(swarm, tuned, suffix):
    founder = await swarm.found(f"{write_adapter(tuned.parent / 'lora', 'tuned')}{suffix}", NAME)
    node = await swarm.join()
    await assert_same_logits(node, founder)
    of_base = await founder.run(lambda: span_logits(find_model(f"{tuned}{suffix}")))
    assert not np.allclose(await node.run(span_logits, node.model), of_base, atol=0.01)


@long
async def test_of_another_adapter_of_the_same_base_only_the_adapter_is_downloaded(swarm, tuned):
    before = await swarm.found(tuned, NAME)
    node = await swarm.join()
    await node.run(span_logits, node.model)
    await swarm.remove(before)
    founder = await swarm.found(write_adapter(tuned.parent / "lora", str(tuned)), NAME)
    await node.follow()
    sent = founder.tap.sent
    await assert_same_logits(node, founder)
    assert founder.tap.sent == sent


@long
@BOTH
async def test_an_adapters_base_comes_from_the_hub_at_the_founders_commit(swarm, tuned, tmp_path, monkeypatch, suffix):
    adapter, newer = write_adapter(tmp_path / "lora", mock_hub.CHECKPOINT), shutil.copytree(tuned, tmp_path / "newer")
    (newer / "config.json").write_text("{}")
    with mock_hub.serving(tuned, tmp_path / "hub of the founder", monkeypatch) as hub:
        founder = await swarm.found(f"{adapter}{suffix}", NAME)
        expected = await founder.run(span_logits, founder.model)
        hub.upload(newer)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub of the node"))
        node = await swarm.join()
        assert np.array_equal(await node.run(span_logits, node.model), expected)
        assert await node.offer() == root_of(node.model)
        hash_list = await node.run(cache_path, bytes.fromhex(root_of(node.model)))
    adapter_bytes = sum(path.stat().st_size for path in adapter.iterdir())
    assert adapter_bytes < founder.tap.sent - hash_list.stat().st_size < adapter_bytes + 100


@long
async def test_the_sweep_deletes_an_old_folder_only_when_nothing_uses_it(swarm, tuned):
    await swarm.found(tuned, NAME)
    node = await swarm.join()
    [folder] = received_folders(node.model)

    def sweep():
        os.utime(folder.directory / "served", (0, 0))
        (stored_models.root() / sweeping.STAMP_FILE).unlink(missing_ok=True)
        sweeping.sweep_if_due()
        return folder.directory.exists()

    assert await node.run(sweep)
    folder._claim.close()
    assert not await node.run(sweep)


def test_the_sweep_keeps_the_latest_folders_that_fill_its_budget(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path))
    monkeypatch.setattr(sweeping, "MAX_FOLDER_BYTES", 150)
    folders = [stored_models.folders_root() / (digit * 64) for digit in "012"]
    for age, folder in enumerate(folders):
        folder.mkdir(parents=True)
        (folder / "served").write_bytes(b"x" * 100)
        os.utime(folder / "served", (0, folder.stat().st_mtime - age))
    sweeping.sweep_if_due()
    assert [folder.exists() for folder in folders] == [True, True, False]


@pytest.mark.parametrize("role", [CHECKPOINT, ADAPTER])
@pytest.mark.parametrize("name", ["", "../config.json", "/etc/config.json", "modeling.py", "model.bin", "a/b.safetensors"])
def test_a_hash_list_can_name_no_file_but_a_models_own(role, name):
    file = ListedFile(role, 2, (Extent(0, 2, bytes(32)),), {}, name="tokenizer.json")
    assert decode_list(encode_list([file])) == (file,)
    with pytest.raises(InvalidWeights, match="is no file of a model"):
        decode_list(encode_list([replace(file, name=name)]))


@pytest.mark.parametrize(
    ("served", "name", "is_found"),
    [("/a/tuned", "tuned", True), ("./tuned:Q8_0", "tuned:Q8_0", True), ("/a/v1.5", "v1", False), ("a/tuned", "tuned", False)],
)
def test_a_client_may_name_a_served_folder_without_its_path(served, name, is_found):
    assert (served_as(name, [SwarmModel("0" * 64, (served,), "float32", "")]) is not None) == is_found
