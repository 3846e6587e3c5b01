"""`--drafter auto` and the default drafter, against a hub on loopback."""

import json
import logging
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer, models

from dsd_client.swarm.drafters.auto import drafter_candidates
from dsd_client.swarm.drafters.stored import stored_drafter
from dsd_core.errors import OutOfCapacity, UnsupportedModel, UsageError
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_core.local_state.home_files import HomeFiles, LauncherState
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import Holding, Role
from dsd_engine.loader import drafter_download, siblings
from dsd_engine.loader.drafter_cache import cached_drafter
from dsd_engine.loader.drafter_download import download_drafter
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import Sibling, find_drafter
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.names import HubName
from tests.conftest import END, build_tokenizer
from tests.engine.weights.gguf.hub import CHECKPOINT, REPOSITORY, serving
from tests.engine.weights.gguf.small_model import write_model
from tests.node.placement.test_newcomers import Nodes, config, stopped
from tests.swarm_client import swarm_client

QWEN2 = {"<|im_start|>": 151644}
GENERAL = "Qwen3-0.6B-GGUF:Q8_0"


@pytest.fixture
def hub(drafter, tmp_path, monkeypatch):
    with serving(shutil.copytree(drafter.directory, tmp_path / "repository"), tmp_path / "home", monkeypatch) as hub:
        yield hub


@pytest.fixture
def sibling(monkeypatch):
    monkeypatch.setattr(siblings, "SIBLINGS", [Sibling((END, 0), 1, 8, CHECKPOINT, f"{CHECKPOINT}:Q8_0")])


@pytest.fixture
def ask(target, caplog):
    """Check an answer's text, and return what drafted it and what was logged about drafters."""
    caplog.set_level(logging.INFO, "dsd_client")

    async def ask(join, drafter):
        caplog.clear()
        async with swarm_client(join, str(target), drafter) as client:
            result = await client.generate([5, 6], max_new_tokens=6, speculation="blocking", lookahead=2)
        target.greedy([5, 6], 6).assert_same(result.token_ids)
        loggers = ("dsd_client.swarm.drafters.auto", "dsd_engine.drafters.local")
        return result.stats.drafter, [record.getMessage() for record in caplog.records if record.name in loggers]

    return ask


@pytest.mark.faults("sessions")
async def test_the_default_drafter_prints_a_hint_until_auto_has_cached_the_sibling(one_stage, hub, sibling, ask):
    name, [hint] = await ask(one_stage.addresses, None)
    assert (name, hub.lookups, hub.requests) == ("recall", [], [])
    assert f"--drafter auto downloads {CHECKPOINT}" in hint
    assert await ask(one_stage.addresses, "auto") == (f"{CHECKPOINT} and ngram", [])
    requests = hub.lookups + hub.requests
    assert await ask(one_stage.addresses, None) == (f"{CHECKPOINT} and ngram", [])
    assert await ask(one_stage.addresses, "recall") == ("recall", [])
    assert hub.lookups + hub.requests == requests


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("drafter_option", [None, "auto"])
async def test_the_sibling_that_a_node_has_stored_is_used_without_a_download(
    one_stage, hub, sibling, ask, monkeypatch, drafter_option
):
    monkeypatch.setattr(siblings, "llama_cpp_has_gpu", lambda: True)
    model = find_model(f"{CHECKPOINT}:Q8_0")
    runtime, layers = model.runtime("cpu"), model.shape.num_layers
    runtime.download(range(layers - 1), lambda *_: None).close()
    assert stored_drafter(HubName.parse(model.name)) is None
    runtime.download(range(layers), lambda *_: None).close()
    model.tokenizer().close()
    requests = hub.lookups + hub.requests
    assert await ask(one_stage.addresses, drafter_option) == (f"{CHECKPOINT}:Q8_0 and ngram", [])
    assert hub.lookups + hub.requests == requests


@pytest.mark.faults("sessions")
def test_looking_for_a_stored_drafter_never_contacts_the_hub_after_a_new_commit(hub):
    model = find_model(f"{CHECKPOINT}:Q8_0")
    model.runtime("cpu").download(range(model.shape.num_layers), lambda *_: None).close()
    hub.upload(hub.directory)
    Listing.find(CHECKPOINT, "main")
    requests = hub.lookups + hub.requests
    stored_drafter(HubName.parse(model.name))
    assert hub.lookups + hub.requests == requests


@pytest.mark.faults("sessions")
async def test_the_drafter_of_a_running_launcher_is_used_only_for_its_target(one_stage, target, drafter, ask, monkeypatch):
    monkeypatch.setattr(HomeFiles, "is_running", lambda _: True)
    for manifest_hash, expected in ((target.source.shape.manifest_hash, "Kelp and ngram"), ("0" * 64, "recall")):
        state = LauncherState(drafter=FetchedDrafter(str(drafter), "Kelp", "", "cpu", manifest_hash).encode())
        monkeypatch.setattr(HomeFiles, "read_state", lambda _, state=state: state)
        assert await ask(one_stage.addresses, None) == (expected, [])


@pytest.mark.faults("sessions")
async def test_a_safetensors_target_gets_the_gguf_sibling_if_llama_cpp_has_a_gpu(one_stage, hub, sibling, ask, monkeypatch):
    monkeypatch.setattr(siblings, "llama_cpp_has_gpu", lambda: True)
    assert await ask(one_stage.addresses, "auto") == (f"{CHECKPOINT}:Q8_0 and ngram", [])


def test_the_checkpoint_of_the_sibling_is_the_second_choice_and_the_plan_follows_the_first(target, monkeypatch):
    monkeypatch.setattr(siblings, "SIBLINGS", [Sibling((END, 0), 1, 8, CHECKPOINT, f"{REPOSITORY}:Q8_0", 1.0)])
    model, found = find_model(str(target)), []
    for has_gpu in (False, True):
        monkeypatch.setattr(siblings, "llama_cpp_has_gpu", lambda has_gpu=has_gpu: has_gpu)
        names = list(map(str, drafter_candidates(model, model.tokenizer(), "")))
        found.append((names, siblings.drafter_size(model, "auto").weights))
    assert found == [([CHECKPOINT], 4e9), ([f"{REPOSITORY}:Q8_0", CHECKPOINT], 1e9)]


def test_a_sibling_whose_checkpoint_is_too_large_to_download_comes_as_gguf(target):
    model = find_model(str(target))
    gemma = SimpleNamespace(name="gemma", shape=replace(model.shape, num_layers=60, hidden_size=5376))
    assert siblings.find_drafters(gemma, {"<|turn>": 105}) == ["unsloth/gemma-4-E2B-it-GGUF:Q4_K_M"]


@pytest.mark.parametrize(("gpus", "expected"), [(["cuda"], True), ([], False), (None, False)])
def test_llama_cpp_has_the_gpu_only_if_its_library_loads_and_lists_one(monkeypatch, gpus, expected):
    def gpus_of(path):
        if gpus is None:
            raise UsageError("it does not load", "install it")
        return gpus

    monkeypatch.setattr(siblings, "preferred_library", lambda candidates: candidates[0])
    monkeypatch.setattr(siblings, "gpus_of", gpus_of)
    assert siblings.llama_cpp_has_gpu.__wrapped__() is expected


async def test_a_target_too_small_for_a_drafter_is_mentioned_only_if_auto_was_asked_for(one_stage, hub, ask):
    assert await ask(one_stage.addresses, None) == ("recall", [])
    name, [line] = await ask(one_stage.addresses, "auto")
    assert name == "recall"
    assert line.startswith("no smaller draft model is known")


@pytest.mark.faults("sessions")
async def test_auto_gives_a_family_without_a_sibling_the_general_drafter(one_stage, hub, ask, monkeypatch):
    monkeypatch.setattr(siblings, "GENERAL_DRAFTER", Sibling(("", 0), 1, 8, CHECKPOINT, f"{CHECKPOINT}:Q8_0"))
    tokenizer = json.loads((hub.directory / "tokenizer.json").read_text())
    ids = tokenizer["model"]["vocab"]
    ids |= {token: len(ids) - number for token, number in ids.items() if number}  # No ordinary token keeps its id.
    (hub.directory / "tokenizer.json").write_text(json.dumps(tokenizer))
    assert (await ask(one_stage.addresses, None))[0] == "recall"
    assert hub.lookups == hub.requests == []
    name, notices = await ask(one_stage.addresses, "auto")
    assert (name.startswith(CHECKPOINT), notices) == (True, [])


def test_without_torch_only_a_drafter_that_converts_is_downloaded(hub, monkeypatch):
    monkeypatch.setattr(drafter_download, "has_torch", lambda: False)
    with pytest.raises(UnsupportedModel, match="needs PyTorch"):
        download_drafter(HubName(CHECKPOINT))
    assert cached_drafter(HubName(CHECKPOINT)) is None
    assert download_drafter(HubName(CHECKPOINT, quantisation="Q8_0")).endswith(":Q8_0")


def no_memory(*arguments, **options):
    raise OutOfCapacity("no memory is left", "close something")


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("fault", ["missing", "too large", "damaged", "vocabulary", "weights memory", "KV memory"])
async def test_an_unusable_drafter_is_skipped_with_a_one_line_notice(one_stage, hub, sibling, ask, fault, monkeypatch):
    match fault:
        case "missing":
            hub.status = 404
        case "too large":
            monkeypatch.setattr(drafter_download, "MAX_DRAFTER_BYTES", 1000)
        case "damaged":
            (hub.directory / "model.safetensors").write_bytes(b"<html>" * 10)
        case "vocabulary":
            words = models.WordLevel({f"word{number}": number for number in range(300)}, "word0")
            Tokenizer(words).save(str(hub.directory / "tokenizer.json"))
        case "weights memory":
            monkeypatch.setattr("dsd_engine.model.loading_bar.load_with_bar", no_memory)
        case "KV memory":
            monkeypatch.setattr("dsd_engine.drafters.local.ModelDrafter", no_memory)
    name, [line] = await ask(one_stage.addresses, "auto")
    assert CHECKPOINT not in name
    assert "\n" not in line
    assert fault != "too large" or hub.requests == []


def add_tokens(directory, count):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens([f"<|extra{number}|>" for number in range(count)])
    tokenizer.save_pretrained(directory)


async def test_a_drafter_with_a_few_extra_control_tokens_is_accepted(one_stage, hub, sibling, ask):
    add_tokens(hub.directory, 2)
    assert await ask(one_stage.addresses, "auto") == (f"{CHECKPOINT} and ngram", [])


@pytest.mark.faults("sessions")
async def test_a_drafter_recommendation_outlives_the_founder(target, hub, ask, capsys, tmp_path, monkeypatch):
    (tmp_path / CHECKPOINT).mkdir(parents=True)  # A directory of that name must not be taken for the model.
    monkeypatch.chdir(tmp_path)
    nodes = Nodes(lambda: capsys.readouterr().out)
    async with stopped(nodes):
        [founder] = await nodes.start(config([], model=str(target), layers="0:4", recommend_drafter=CHECKPOINT))
        [joiner] = await nodes.start(config([founder["join"]], layers="0:4"))
        await nodes.end(0)
        async with swarm_client([joiner["address"]], drafter="none") as client:
            holding = client._swarm.roster.directory.records[joiner["peer_id"]].holding
        assert (holding.drafter, holding.drafter_is_inherited) == (CHECKPOINT, True)
        assert await ask([joiner["address"]], "auto") == (f"{CHECKPOINT} and ngram", [])


def test_an_explicit_recommendation_overrides_inherited_ones():
    plain = Holding("m", "aa", "float32", range(4), 4, 8, 8, 8)
    inherited, own = replace(plain, drafter="a/old", drafter_is_inherited=True), replace(plain, drafter="z/new")

    def winner(*holdings):
        return recommended_drafter([SimpleNamespace(role=Role.TARGET, holding=each) for each in holdings], plain)

    assert winner(plain, replace(own, manifest_hash="bb")) == ""
    assert winner(plain, plain, inherited) == "a/old"
    assert winner(inherited, inherited, own) == "z/new"
    assert winner(replace(own, drafter="b/rare"), own, own) == "z/new"


@pytest.mark.parametrize("name", ["/models/small", "./small", "../a", "~/small", "small.gguf", "recall:a/b", "a/" + "b" * 200])
def test_only_hub_models_can_be_recommended(name, target, tokenizer):
    assert drafter_candidates(target.source, tokenizer, name) == []
    with pytest.raises(UsageError, match="recommend a hub model"):
        config([], recommend_drafter=name)


def test_only_complete_files_of_the_right_quantisation_count_as_cached(hub):
    write_model(hub.directory / "m-Q4_0.gguf", parts=2)
    write_model(hub.directory / "m-Q5_0.gguf")
    split, converted = HubName(REPOSITORY, quantisation="Q4_0"), HubName(CHECKPOINT, quantisation="F16")
    for name in (split, converted):
        assert cached_drafter(name) is None
        assert download_drafter(name) == cached_drafter(name)
        assert find_model(cached_drafter(name)).weights.are_local
    assert cached_drafter(replace(split, quantisation="Q5_0")) is None
    find_model(cached_drafter(split)).weights.local_path.with_name("m-Q4_0-00002-of-00002.gguf").unlink()
    assert cached_drafter(split) is None


@pytest.mark.parametrize(
    ("title", "vocabulary", "layers", "width", "expected"),
    [
        ("SmolLM2 1.7B", {"<repo_name>": 3}, 24, 2048, "SmolLM2-135M-Instruct:Q8_0"),
        ("SmolLM2 360M", {"<repo_name>": 3}, 32, 960, ""),
        ("Llama 3.1 8B", {"<|eot_id|>": 128009}, 32, 4096, "Llama-3.2-1B-Instruct-GGUF:Q4_K_M"),
        ("Qwen2.5 7B", QWEN2, 28, 3584, "Qwen2.5-0.5B-Instruct-GGUF:Q8_0"),
        ("Qwen2.5 Coder 7B", QWEN2, 28, 3584, "Qwen2.5-Coder-0.5B-Instruct-GGUF:Q8_0"),
        ("Qwen3 Coder 30B", QWEN2 | {"<think>": 151667}, 48, 2048, "Qwen3-0.6B-GGUF:Q8_0"),
        ("Qwen3 1.7B", QWEN2 | {"<think>": 151667}, 28, 2048, ""),
        ("R1 Distill Qwen 7B", {"<think>": 151648}, 28, 3584, "DeepSeek-R1-Distill-Qwen-1.5B-GGUF:Q4_K_M"),
        ("Gemma 3 4B", {"<start_of_turn>": 105}, 34, 2560, "gemma-3-270m-it-GGUF:Q8_0"),
        ("Qwen3.8 27B", {"<think>": 248068}, 64, 5120, "Qwen3.5-0.8B-GGUF:Q8_0"),
        ("Qwen3.5 2B", {"<think>": 248068}, 24, 2048, ""),
        ("Gemma 4 31B", {"<|turn>": 105}, 60, 5376, "gemma-4-E2B-it-GGUF:Q4_K_M"),
        ("Gemma 4 26B A4B", {"<|turn>": 105}, 30, 2816, GENERAL),
        ("Llama 3.2 3B", {"<|eot_id|>": 128009}, 28, 3072, GENERAL),
        ("Mistral 7B", {"[INST]": 3}, 32, 4096, GENERAL),
        ("gpt-oss 20B", {}, 24, 2880, GENERAL),
        ("OLMo 2 1B", {}, 16, 2048, ""),
        ("OLMoE 1B 7B", {}, 16, 2048, ""),
        ("Granite 3.1 3B A800M", {}, 32, 1536, ""),
    ],
)
def test_a_local_file_is_recognised_by_its_metadata(title, vocabulary, layers, width, expected, tmp_path):
    model = find_model(str(write_model(tmp_path / "sha256-0123", {"general.name": title})))
    model = replace(model, shape=replace(model.shape, num_layers=layers, hidden_size=width))
    assert find_drafter(model, vocabulary).partition("/")[2] == expected
