"""`dsd models`, and the names that it lists."""

import json
import random
import re
import shutil
from bisect import bisect_left
from dataclasses import replace

import pytest
from click.testing import CliRunner
from huggingface_hub import constants

from dsd_core.errors import ModelNotFound, UsageError
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.record import MachineInfo, PlacementInfo, SharingInfo
from dsd_core.network.identity import Identity
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.switch.switching import can_hold
from dsd_engine.loader import model_list, siblings
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import choose_among_known, short_title
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub import local_models
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_engine.weights.hub.names import HubName, announced_name, expand_short_name
from dsd_engine.weights.hub.ollama import LAYER_TYPE
from dsd_launcher.__main__ import cli
from dsd_launcher.gateway import HomeControls
from dsd_launcher.home import Home, Wish
from dsd_launcher.model_names import model_name
from dsd_launcher.saved_setup import updated
from dsd_node.forecast.machines import machines_in, parse_machines
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.sizing import Sizing
from dsd_node.switching import requests
from dsd_node.switching.choices import list_choices
from dsd_node.switching.fit import total_budgets
from tests.core.membership.conftest import HOLDING, record_of
from tests.engine.llama_cpp.heads.tiny_heads import eagle3_for, header_only_target
from tests.engine.weights.gguf.small_model import write_model

DIGEST, COMMIT = "ab" * 32, "c" * 40
MANIFEST = json.dumps({"layers": [{"mediaType": f"{LAYER_TYPE}model", "digest": f"sha256:{DIGEST}"}]})
LOCAL_NAMES = ["org/tiny-GGUF:Q4_0", "lmstudio:split", "lmstudio:tiny-Q8_0", "ollama:tiny:latest", "ollama:someone/tiny:8b"]


def created(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


@pytest.fixture
def user(tmp_path, monkeypatch):
    """A home directory with a model of each program, beside files that are none. LM Studio's are on another drive."""
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.delenv("OLLAMA_MODELS", raising=False)
    monkeypatch.setattr("dsd_engine.weights.hub.ollama.SERVICE_FOLDERS", ())
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hf" / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    repository = tmp_path / "hf" / "hub" / "models--org--tiny-GGUF"
    model = write_model(created(repository / "snapshots" / COMMIT / "tiny-Q4_0.gguf"))
    created(repository / "refs" / "main").write_text(COMMIT)
    drive = tmp_path / "drive d" / "org" / "tiny-GGUF"
    created(tmp_path / ".lmstudio" / "settings.json").write_text(json.dumps({"downloadsFolder": str(drive.parents[1])}))
    for name in ("tiny-Q8_0.gguf", "mmproj-F16.gguf", "unfinished-00001-of-00002.gguf"):
        shutil.copy(model, created(drive / name))
    write_model(drive / "split.gguf", parts=2)
    ollama = tmp_path / ".ollama" / "models"
    shutil.copy(model, created(ollama / "blobs" / f"sha256-{DIGEST}"))
    for name, text in (("library/tiny/latest", MANIFEST), ("someone/tiny/8b", MANIFEST), ("library/cloud/latest", "{}")):
        created(ollama / "manifests" / "host" / name).write_text(text)
    return tmp_path


def listed(user, *options):
    return CliRunner().invoke(cli, ["models", f"--data-dir={user / 'home'}", *options], catch_exceptions=False).stdout


@pytest.mark.faults("gguf")
def test_every_local_model_is_listed_with_its_size_under_a_name_that_opens_it(user):
    before = sorted(user.glob("[.d]*/**/*"))
    models = [model for model in json.loads(listed(user, "--json"))["models"] if model["source"] != "catalogue"]
    assert [model["name"] for model in models] == LOCAL_NAMES
    for model in models:
        source = find_model(model_name(model["name"]))
        assert (source.name, source.weights.are_local, model["is_supported"]) == (model["name"], True, True)
    assert models[0]["size_bytes"] == (user / ".ollama" / "models" / "blobs" / f"sha256-{DIGEST}").stat().st_size
    assert sorted(user.glob("[.d]*/**/*")) == before
    text = listed(user)
    assert all(f"  {name} " in text for name in (*LOCAL_NAMES, *CATALOGUE))


@pytest.mark.faults("gguf")
def test_every_catalogue_model_of_4b_or_more_has_a_draft_model(user):
    models = {model["name"]: model for model in json.loads(listed(user, "--json"))["models"] if model["name"] in CATALOGUE}
    assert [name for name in CATALOGUE if not models[name]["drafter"]] == ["smollm2", "qwen2.5-coder-1.5b"]
    assert {models[name]["drafter"] for name in CATALOGUE} <= {"", *(short_title(each.gguf) for each in siblings.SIBLINGS)}
    text = listed(user)
    assert re.search(r"gpt-oss-120b .* Qwen3-0.6B, eagle3 head +ggml-org/", text)
    assert re.search(r"smollm2 .* recall +HuggingFaceTB/", text)


QWEN3, QWEN35, GEMMA4, LLAMA3 = {"<think>": 151667}, {"<think>": 248068}, {"<|turn>": 105}, {"<|eot_id|>": 128009}
HEADERS = {
    "smollm2": ({"<repo_name>": 3}, 30, 576), "qwen3-8b": (QWEN3, 36, 4096), "qwen3-coder-30b": (QWEN3, 48, 2048),
    "qwen3.5-4b": (QWEN35, 32, 2560), "qwen3.5-9b": (QWEN35, 32, 4096), "qwen3.6-35b": (QWEN35, 40, 2048),
    "qwen3.8-27b": (QWEN35, 64, 5120), "qwen3.5-122b": (QWEN35, 48, 3072), "qwen3.5-397b": (QWEN35, 60, 4096),
    "qwen3.8-flash-next": (QWEN35, 48, 2560), "gemma4-12b": (GEMMA4, 48, 3840), "gemma4-26b": (GEMMA4, 30, 2816),
    "gemma4-31b": (GEMMA4, 60, 5376), "gpt-oss-20b": ({}, 24, 2880), "gpt-oss-120b": ({}, 36, 2880),
    "llama3.1-8b": (LLAMA3, 32, 4096), "llama3.3-70b": (LLAMA3, 80, 8192), "nemotron3-super": ({}, 88, 4096),
    "minimax-m2.7": ({}, 62, 3072), "minimax-m3": ({}, 60, 6144), "deepseek-v4-flash": ({}, 43, 4096),
    "glm5.3-flash": ({}, 45, 4096), "qwen2.5-coder-1.5b": ({"<|im_start|>": 151644}, 28, 1536),
}  # fmt: skip
"""Each catalogue model's marker token, layers and hidden size."""


def test_the_catalogue_names_the_drafter_that_a_node_chooses_from_the_header():
    for name, entry in CATALOGUE.items():
        vocabulary, layers, width = HEADERS[name]
        chosen = choose_among_known(entry.hub_name, layers, width, vocabulary)
        assert (short_title(chosen.gguf) if chosen else "") == entry.drafter, name


def test_a_local_model_is_listed_with_the_drafter_and_head_of_its_files(user, monkeypatch):
    monkeypatch.setattr(siblings, "GENERAL_DRAFTER", siblings.Sibling(("", 0), 1, 96, "a/general", "a/general-GGUF:Q8_0"))
    target, folder = header_only_target(), user / "drive d" / "org"
    target.write(folder / "own-GGUF" / "own-Q4_0.gguf")
    target.without_mtp().write(folder / "beside-GGUF" / "beside-Q4_0.gguf")
    eagle3_for(target).write(folder / "beside-GGUF" / "eagle3-beside-Q8_0.gguf")
    shutil.copytree(toy_model.TARGET, user / "hf" / "hub" / "models--org--checkpoint" / "snapshots" / COMMIT)
    drafts = {each.name: (each.drafter, each.draft_head) for each in list_choices([], None, [])}
    names = "lmstudio:own-Q4_0", "lmstudio:beside-Q4_0", "org/checkpoint", "ollama:tiny:latest"
    assert [drafts[name] for name in names] == [("general", "mtp"), ("general", "eagle3"), ("general", ""), ("", "")]


@pytest.mark.parametrize(
    ("model", "fetched", "drafts"),
    [
        ("org/unknown", "", (None, "")),
        ("org/unknown", "org/small-GGUF:Q8_0", ("small", "")),
        ("ggml-org/gpt-oss-20b-GGUF:MXFP4", "auto", ("Qwen3-0.6B", "eagle3")),
    ],
)
def test_the_swarms_model_is_listed_with_the_drafter_that_its_machines_have(user, model, fetched, drafts):
    record = record_of(Identity.ephemeral(), holding=replace(HOLDING, model=model), sharing=SharingInfo(drafter=fetched))
    served = list_choices([record], None, [])[0]
    assert (served.drafter, served.draft_head) == drafts


@pytest.mark.faults("gguf")
def test_fit_counts_only_machines_that_follow_switches_and_includes_the_kv_cache(user):
    follower = record_of(Identity.ephemeral(), machine=MachineInfo(memory_bytes=4 << 30), switch=SwitchInfo())
    follower = replace(follower, placement=PlacementInfo(model_bytes=123))
    pinned = record_of(Identity.ephemeral(), machine=MachineInfo(memory_bytes=100 << 30))
    records = [follower, replace(follower, peer=Identity.ephemeral().peer_id), pinned]
    choices = {choice.name: choice for choice in list_choices(records, None, machines_in(records))}
    assert (choices[HOLDING.model].is_current, choices[HOLDING.model].size_bytes) == (True, 123)
    assert [choices[name].fits for name in ("ollama:tiny:latest", "qwen3-8b", "gpt-oss-20b")] == [True, True, False]
    longer = [replace(each, resources=replace(each.resources, context_length=32_768)) for each in machines_in(records)]
    assert not next(each for each in list_choices(records, None, longer) if each.name == "qwen3-8b").fits
    assert {choice.fits for choice in list_choices([], None, [])} == {None}


def swarm_with(*budgets, gpu=""):
    machines = (MachineInfo(gpu=gpu, memory_bytes=budget) for budget in budgets)
    return [record_of(Identity.ephemeral(), machine=machine, switch=SwitchInfo()) for machine in machines]


def fit_of(name, records):
    return next(each.fits for each in list_choices(records, None, machines_in(records)) if each.name == name)


def switch_accepts(name, budgets):
    """Plan the model as each node does for a switch, and decide as the founder does."""
    plans = [plan_serving(name, "cpu", "auto", budget, ()) for budget in budgets]
    members = [SpanHolder(str(index), range(0), Speed(1.0), plan.offer().reach) for index, plan in enumerate(plans)]
    return can_hold([member for member in members if any(member.reach)], plans[0].size)


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("machines", [1, 2, 4])
def test_a_local_model_is_too_large_exactly_where_a_switch_is_refused(user, machines):
    name, budgets = "ollama:tiny:latest", range(1 << 14, 1 << 32, 1 << 14)
    least = budgets[bisect_left(budgets, True, key=lambda budget: fit_of(name, swarm_with(*[budget] * machines)) is not False)]
    assert [switch_accepts(name, [budget] * machines) for budget in (least - budgets.step, least)] == [False, True]
    assert fit_of(name, swarm_with(*[budgets[-1]] * machines)) is True


@pytest.mark.faults("gguf")
def test_a_model_whose_header_is_unknown_fits_only_with_room_on_every_machine(user):
    assert [fit_of("qwen3-8b", swarm_with(*[(6 << 30) // count] * count)) for count in (1, 8)] == [True, None]


@pytest.mark.faults("gguf")
def test_a_model_that_a_gpus_machine_could_spill_is_not_called_too_large(user):
    records = swarm_with(8 << 30, gpu="RTX 4060")
    assert [fit_of(name, records) for name in ("qwen3-8b", "qwen3-coder-30b", "qwen3.5-397b")] == [True, None, False]


def rough_fits(machines):
    choices = list_choices([], None, parse_machines(machines, Sizing()), seconds=0)
    return {choice.name: (choice.fits, choice.spills) for choice in choices}


def test_the_rough_fit_counts_the_ram_that_the_machines_have(user):
    fits = rough_fits("12+12")
    assert [fits[name] for name in ("qwen3-8b", "qwen3.6-35b", "qwen3.5-122b")] == [(True, False), (True, True), (False, False)]
    assert rough_fits("12/64+12/64")["qwen3.5-122b"] == (True, True)


def test_a_lookup_table_that_stays_on_the_disk_needs_no_memory(user):
    assert sum(total_budgets(parse_machines("12/47+12/47", Sizing()))) < 1e9 * CATALOGUE["qwen3.8-flash-next"].file_gigabytes
    assert rough_fits("12/47+12/47")["qwen3.8-flash-next"] == (True, True)


@pytest.mark.faults("gguf")
def test_a_local_model_is_listed_with_the_plan_that_dsd_plan_gives(user, monkeypatch):
    monkeypatch.setenv("DSD_MEMORY", "1GB")
    monkeypatch.setenv("DSD_DEVICE", "cpu")
    name = "org/tiny-GGUF:Q4_0"
    planned = CliRunner().invoke(cli, ["plan", name, "--json", f"--data-dir={user / 'home'}"], catch_exceptions=False).stdout
    models = {model["name"]: model for model in json.loads(listed(user, "--json"))["models"]}
    assert (models[name]["swarm"], models["qwen3-8b"]["swarm"]) == (json.loads(planned)["swarm"], None)
    summary = r"0:\d+ on this machine; nothing spills; no head; context [\d,]+; no download; estimate: about"
    assert re.search(rf"{name} .*\n +{summary}", listed(user))


@pytest.mark.faults("gguf")
def test_before_the_first_up_the_fit_is_that_of_this_machine(user, monkeypatch):
    monkeypatch.setenv("DSD_MEMORY", "8GB")
    monkeypatch.setenv("DSD_DEVICE", "cpu")
    fits = {model["name"]: model["fits"] for model in json.loads(listed(user, "--json"))["models"]}
    assert (fits["qwen3-8b"], fits["llama3.3-70b"]) == (True, False)


def test_a_cached_checkpoint_is_listed_once_under_a_name_that_needs_no_pytorch(user, monkeypatch):
    monkeypatch.setattr(model_list, "has_torch", lambda: False)
    for repository in ("HuggingFaceTB--SmolLM2-135M-Instruct", "org--other"):
        snapshot = user / "hf" / "hub" / f"models--{repository}" / "snapshots" / COMMIT
        shutil.copytree(toy_model.TARGET, snapshot, ignore=shutil.ignore_patterns("tokenizer.json"))
    choices = [(each.name, each.source, each.is_supported) for each in list_choices([], None, [])]
    assert [each for each in choices if "smol" in each[0].lower()] == [("smollm2", "hub cache", True)]
    assert ("org/other:Q8_0", "hub cache", True) in choices


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("qwen3.5-9", "qwen3.5-9b"), ("ollama:tini:latest", "ollama:tiny:latest"), ("lmstudio:spilt", "lmstudio:split")],
)
def test_a_mistyped_name_gets_a_suggestion(user, typed, meant):
    with pytest.raises(ModelNotFound, match=f"did you mean {meant}"):
        find_model(typed)


def test_short_names_expand_unless_a_local_directory_has_the_name(tmp_path, monkeypatch):
    assert all(HubName.parse(expand_short_name(name)).quantisation for name in CATALOGUE)
    assert expand_short_name("qwen3-8b:Q8_0@main") == "Qwen/Qwen3-8B-GGUF:Q8_0@main"
    assert [announced_name(name) for name in ("smollm2", "qwen3-8b")] == ["smollm2", "Qwen/Qwen3-8B-GGUF:Q4_K_M"]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "qwen3-8b").mkdir()
    assert [expand_short_name(name) for name in ("qwen3-8b", "qwen3-8b:Q8_0")] == ["qwen3-8b", "qwen3-8b:Q8_0"]


def test_a_moved_lm_studio_and_ollama_are_found(user, monkeypatch):
    (user / ".lmstudio").rename(user / "moved")
    (user / ".ollama" / "models").rename(user / "elsewhere")
    monkeypatch.setenv("OLLAMA_MODELS", str(user / "elsewhere"))
    for pointer in (f"{user / 'moved'}\r\n", json.dumps(str(user / "moved"))):
        (user / ".lmstudio-home-pointer").write_text(pointer)
        assert local_models.local_file("lmstudio:TINY-Q8_0") is not None
    assert local_models.local_file("ollama:tiny").parent == user / "elsewhere" / "blobs"


def test_damaged_settings_and_manifests_only_hide_their_models(user):
    chance = random.Random(0)
    for path in (user / ".lmstudio" / "settings.json", user / ".ollama/models/manifests/host/library/tiny/latest"):
        valid = path.read_bytes()
        odd = [b"[]", b"null", b'{"layers": [1], "downloadsFolder": 5}', b'{"downloadsFolder": "\\u0000"}', b"[" * 10**5]
        cuts = (chance.randrange(len(valid)) for _ in range(20))
        for content in (*odd, *(valid[:cut] + chance.randbytes(1) + valid[cut + 1 :] for cut in cuts)):
            path.write_bytes(content)
            assert LOCAL_NAMES[-1] in local_models.lm_studio_models() | local_models.ollama_models()


def test_a_model_switch_can_be_requested_only_on_a_running_founder(tmp_path, monkeypatch):
    founder, other = Home(tmp_path / "founder"), Home(tmp_path / "other")
    setup = updated(None, "smollm2", (), {}, new=False, new_code=founder.create_swarm)
    founder.save_setup(setup)
    other.save_setup(updated(None, None, setup.join, {}, new=False))
    with pytest.raises(UsageError, match="start it with `dsd up`"):
        HomeControls(founder).use("qwen3-8b")
    monkeypatch.setattr(Home, "is_running", lambda _: True)
    with pytest.raises(UsageError, match="only the machine that created this swarm"):
        HomeControls(other).use("qwen3-8b")
    with pytest.raises(UsageError, match="looks like a join code"):
        HomeControls(founder).use(setup.join[0])
    assert HomeControls(founder).switch() is None
    assert HomeControls(founder).use("qwen3-8b")["state"] == HomeControls(founder).switch()["state"] == "checking"
    monkeypatch.setattr(requests, "EXPIRY_SECONDS", 0.0)
    assert HomeControls(founder).switch()["state"] == "failed"
    monkeypatch.setattr(requests, "EXPIRY_SECONDS", 60.0)
    HomeControls(founder).cancel_switch()
    assert HomeControls(founder).switch()["state"] == "cancelled"
    founder.set_wish(Wish.PAUSE, True)
    with pytest.raises(UsageError, match="dsd resume"):
        HomeControls(founder).use("qwen3-8b")
