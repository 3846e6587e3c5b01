"""A busy or silent hub, with GGUF files, converted checkpoints and safetensors."""

import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants

from dsd_client.cli.commands import demo
from dsd_core.errors import ModelNotFound, ModelUnavailable
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.find import find_model
from dsd_engine.weights.disk.stored_models import remove_model
from dsd_engine.weights.hub import errors, listing, remote_file
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.fingerprint import fingerprint
from dsd_engine.weights.hub.names import SHORT_NAMES
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.hub import CHECKPOINT, COMMIT, Handler, serving
from tests.engine.weights.gguf.small_model import write_model
from tests.engine.weights.gguf.test_hub import span_file

GGUF, CONVERTED = f"{CHECKPOINT}:Q4_0", f"{CHECKPOINT}:Q8_0"


@pytest.fixture
def hub(target, tmp_path, monkeypatch):
    directory = shutil.copytree(target.directory, tmp_path / "repository")
    write_model(directory / "small-Q4_0.gguf", kind=2)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10**9)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 300)
    monkeypatch.setattr("dsd_engine.weights.gguf.format.INITIAL_READ_BYTES", 4096)
    with serving(directory, tmp_path / "home", monkeypatch) as hub:
        yield hub


@pytest.fixture
def pauses(monkeypatch):
    slept = []
    monkeypatch.setattr(errors, "time", SimpleNamespace(sleep=slept.append))
    return slept


def start(name):
    model = find_model(name)
    if isinstance(model, GgufModel):
        GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter, name=name).download(range(2)).close()
    else:
        model.runtime("cpu").load(range(2)).close()
    return model.shape


@pytest.mark.sampled("core")
@pytest.mark.parametrize("name", [GGUF, CONVERTED, CHECKPOINT])
def test_a_stored_model_starts_without_a_request(hub, name):
    shape = start(name)
    asked = len(hub.lookups), len(hub.requests)
    assert start(name) == shape
    assert (len(hub.lookups), len(hub.requests)) == asked


def test_only_a_model_that_is_not_stored_follows_its_branch(hub):
    start(GGUF)
    newest = hub.upload(hub.directory)
    assert find_model(GGUF).revision == COMMIT
    remove_model(GGUF)
    assert find_model(GGUF).revision == newest


def test_a_cached_listing_is_used_whatever_the_hub_does(hub, pauses, monkeypatch):
    shape = find_model(GGUF).shape
    for hub.status in (429, 503, 401, 200):  # 200 without JSON is a captive portal
        assert find_model(GGUF).shape == shape
    monkeypatch.setattr(listing, "FALLBACK_SECONDS", 0.05)
    hub.is_silent = True
    assert find_model(GGUF).shape == shape
    assert pauses == []


@pytest.mark.parametrize("file", ["special_tokens_map.json", "additional_chat_templates/tool_use.jinja"])
def test_a_model_starts_offline_without_a_file_that_earlier_releases_did_not_store(hub, monkeypatch, caplog, file):
    (hub.directory / file).parent.mkdir(exist_ok=True)
    (hub.directory / file).write_text("{}")
    model = find_model(CONVERTED)
    (download_directory(CHECKPOINT) / "snapshots" / COMMIT / file).unlink()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert find_model(CONVERTED).shape == model.shape
    assert f"{file} is left out" in caplog.text


def test_a_slow_hub_is_waited_for_when_nothing_is_cached(hub, monkeypatch):
    describe = Handler.description
    monkeypatch.setattr(Handler, "description", lambda self: time.sleep(0.1) or describe(self))
    monkeypatch.setattr(listing, "FALLBACK_SECONDS", 0.01)
    monkeypatch.setattr(listing, "MIN_LOOKUP_SECONDS", 0.01)
    assert listing.Listing.find(CHECKPOINT, "main").commit == COMMIT
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.01)
    hub.is_silent = True
    with pytest.raises(ModelUnavailable, match="cannot be reached"):
        find_model("someone/else-GGUF")


@pytest.mark.parametrize("refusal", [(429, {"RateLimit": '"resolvers";r=0;t=40'}), (503, {"Retry-After": "40"})])
def test_lookups_and_downloads_wait_as_long_as_the_hub_asks(hub, pauses, refusal):
    find_model(f"{CHECKPOINT}@{COMMIT}:Q4_0")
    hub.refusals = [refusal]
    model = find_model(GGUF)
    hub.refusals = [refusal]
    span_file(model, range(2))
    assert list(map(int, pauses)) == [40, 40]
    hub.refusals = [(429, {"Retry-After": "86400"})]
    with pytest.raises(ModelUnavailable, match="429"):
        span_file(model, range(2, 4))


def test_range_requests_are_limited_in_size(hub, monkeypatch):
    monkeypatch.setattr(remote_file, "MAX_RANGE_BYTES", 5000)
    local = find_model(f"{hub.directory}:Q4_0")
    assert span_file(find_model(GGUF), range(2, 4)).read_bytes() == span_file(local, range(2, 4)).read_bytes()
    ends = [map(int, asked.removeprefix("bytes=").split("-")) for asked in hub.ranges]
    assert max(last + 1 - first for first, last in ends) == 5000


def test_weights_whose_samples_are_out_of_reach_have_an_empty_fingerprint(caplog):
    def read_sample(tensor):
        raise ModelNotFound("the hub is away")

    assert fingerprint(["model.norm.weight"], read_sample) == ""
    assert "cannot be fingerprinted" in caplog.text


def test_the_demo_looks_its_model_up_once(hub, monkeypatch, caplog):
    caplog.set_level("INFO", "dsd_engine")
    monkeypatch.setitem(SHORT_NAMES, demo.CHAT_MODEL, CONVERTED)
    monkeypatch.setattr(GgufModel, "runtime", lambda self: None)
    name = demo.fetch_chat_model()
    hub.requests.clear()
    start(name)
    assert (len(hub.lookups), hub.requests, caplog.text.count("looking for")) == (1, [], 1)
    assert not list(Path(constants.HF_HUB_CACHE).rglob("*.gguf"))
