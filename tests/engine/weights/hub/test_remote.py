"""Safetensors models on the hub, fetched by the real huggingface_hub from a mock server."""

import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from huggingface_hub import close_session, constants, hf_api, hf_hub_download

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, ModelUnavailable, StorageFull
from dsd_engine.pytorch.model import ModelSource, resolve
from dsd_engine.pytorch.span import Span
from dsd_engine.pytorch.tokenizer import load_tokenizer
from tests import hub_server
from tests.engine.pytorch.conftest import LAYERS, MakeTiny, Tiny, TreeSession, assert_same_scores
from tests.hub_server import MODEL, Hub


@pytest.fixture
def hub(make_tiny: MakeTiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """A hub with one model in several files, and an empty cache."""
    tiny = make_tiny("llama", save={"max_shard_size": "20KB"})
    with hub_server.serving(tiny.directory) as hub:
        point_to(hub.address, monkeypatch)
        monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "home" / "hub"))
        yield hub
        close_session()


def point_to(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the hub's address as HF_ENDPOINT would for a new process."""
    monkeypatch.setattr(constants, "ENDPOINT", address)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
    monkeypatch.setattr(hf_api.api, "endpoint", address)


def refusal(error: type[DsdError], model: str = MODEL) -> str:
    with pytest.raises(error) as caught:
        resolve(model)
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message
    return message


def test_resolving_downloads_no_weights(hub: Hub) -> None:
    source = resolve(MODEL)
    assert source.name == MODEL
    assert sorted(hub.downloads) == ["config.json", "model.safetensors.index.json"]
    assert source.manifest_hash == resolve(str(hub.directory)).manifest_hash


def test_only_the_files_of_the_span_are_downloaded(hub: Hub) -> None:
    source = resolve(MODEL)
    hub.downloads.clear()
    span = Span.load(source, range(1, 2))
    assert sorted(hub.downloads) == sorted({file for name, file in source.files.items() if ".layers.1." in name})
    assert span.weight_bytes == Span.load(resolve(str(hub.directory)), range(1, 2)).weight_bytes


def test_a_single_file_model_resolves_from_its_config_and_gives_correct_logits(
    hub: Hub, llama: Tiny, tokens: list[int]
) -> None:
    shutil.rmtree(hub.directory)
    shutil.copytree(llama.directory, hub.directory)
    source = resolve(f"{MODEL}@main")
    assert hub.downloads == ["config.json"]
    _, scores = TreeSession([Span.load(source, range(LAYERS))]).feed_run(tokens, None)
    assert_same_scores(scores, llama.logits(tokens))


def test_a_node_starts_again_without_a_network(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    online = resolve(MODEL)
    Span.load(online, range(1, 2))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    hub.downloads.clear()
    offline = resolve(MODEL)
    assert offline.manifest_hash == online.manifest_hash
    Span.load(offline, range(1, 2))
    assert hub.downloads == []
    with pytest.raises(ModelNotFound, match="is not in the local cache"):
        Span.load(offline, range(2, 4))


def test_an_uncached_model_is_refused_offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "is not in the local cache" in refusal(ModelNotFound)


@pytest.mark.faults("core")
def test_an_unreachable_hub_allows_only_cached_spans(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    online = resolve(MODEL)
    Span.load(online, range(1, 2))
    monkeypatch.setattr(time, "sleep", lambda seconds: None)  # which the hub's library does between attempts
    point_to("http://127.0.0.1:9", monkeypatch)  # the discard port, where nothing listens
    Span.load(resolve(MODEL), range(1, 2))
    with pytest.raises(ModelNotFound, match="is not in the local cache and the hub cannot be reached"):
        Span.load(online, range(2, 4))
    assert "is not in the local cache" in refusal(ModelNotFound, "someone/else")


@pytest.mark.parametrize(
    ("error", "message"),
    [
        ((401, "RepoNotFound"), "the hub has no model"),
        ((404, "RevisionNotFound"), "the hub has no model"),
        ((403, "GatedRepo"), "is gated; accept its terms"),
        ((404, "EntryNotFound"), "lacks a file of a model"),
    ],
)
def test_hub_errors_are_reported_with_their_cause(hub: Hub, error: tuple[int, str], message: str) -> None:
    hub.error = error
    assert message in refusal(ModelNotFound)


def test_a_failed_file_listing_is_reported(hub: Hub) -> None:
    hub.listing_error = (418, "Teapot")
    assert "the hub did not answer for someone/tiny" in refusal(ModelNotFound)


def test_a_model_cached_by_another_program_resolves_offline(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    online = resolve(MODEL)
    Span.load(online, range(LAYERS))
    hf_hub_download(MODEL, "config.json")
    shutil.rmtree(tmp_path / "home" / "dsd")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert resolve(MODEL).manifest_hash == online.manifest_hash


# -- a hub that is out of order ----------------------------------------------------------------------------------------


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub's library sleeps between its attempts."""
    monkeypatch.setattr(time, "sleep", lambda seconds: None)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("status", [429, 500, 503])
def test_a_cached_model_loads_while_the_hub_is_overloaded(hub: Hub, tmp_path: Path, no_pauses: None, status: int) -> None:
    """DSD's own records are deleted, as if another program had fetched the model."""
    online = resolve(MODEL)
    Span.load(online, range(LAYERS))
    hf_hub_download(MODEL, "config.json")
    shutil.rmtree(tmp_path / "home" / "dsd")
    hub.error = (status, "")
    again = resolve(MODEL)
    assert again.manifest_hash == online.manifest_hash
    Span.load(again, range(LAYERS))


def test_an_overloaded_hub_makes_a_model_unavailable_rather_than_missing(hub: Hub, no_pauses: None) -> None:
    online = resolve(MODEL)
    hub.error = (503, "")
    refusal(ModelUnavailable, "someone/else")
    with pytest.raises(ModelUnavailable):
        Span.load(online, range(2, 4))
    hub.error, hub.listing_error = None, (503, "")
    shutil.rmtree(Path(constants.HF_HOME))
    assert "the hub did not answer for someone/tiny" in refusal(ModelUnavailable)


def test_a_failed_xet_download_falls_back_to_http(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    hub.offers_xet = True
    source = resolve(MODEL)
    assert hub.asked_by_xet
    assert source.num_layers == LAYERS
    assert len([line for line in caplog.messages if "failed to download by Xet" in line]) == 1


@pytest.mark.parametrize("model", ["not a model", "a--b", "-x"])
def test_an_invalid_repository_name_is_refused(hub: Hub, model: str) -> None:
    assert "the hub has no model" in refusal(ModelNotFound, model)


def test_a_repository_without_safetensors_is_refused(hub: Hub) -> None:
    (hub.directory / "model.safetensors.index.json").rename(hub.directory / "pytorch_model.bin")
    for shard in hub.directory.glob("*.safetensors"):
        shard.unlink()
    assert "has no safetensors weights" in refusal(InvalidWeights)


def test_an_invalid_safetensors_file_is_refused(hub: Hub) -> None:
    for path in hub.directory.glob("*.safetensors"):
        path.write_bytes(b"\xff" * 200_000)
    assert "is not a valid safetensors file" in refusal(InvalidWeights)


def test_only_tokenizer_files_are_downloaded_for_a_tokenizer(hub: Hub) -> None:
    (hub.directory / "tokenizer.json").write_text("{")
    source = resolve(MODEL)
    hub.downloads.clear()
    with pytest.raises(ModelNotFound, match="has no usable tokenizer"):
        load_tokenizer(source)
    assert sorted(hub.downloads) == ["generation_config.json", "tokenizer.json"]


@pytest.mark.sampled("core")
@pytest.mark.parametrize("damaged", ["{", "[]", '{"w": 1}'])
def test_damaged_cached_headers_are_fetched_again(hub: Hub, tmp_path: Path, damaged: str) -> None:
    source = resolve(MODEL)
    records = list((tmp_path / "home" / "dsd").rglob("model-*"))
    assert len(records) > len(set(source.files.values()))
    for record in records:
        record.write_text(damaged)
    assert resolve(MODEL).shape == source.shape


# -- downloads that are torn -------------------------------------------------------------------------------------------

TEARS = 5


class Tears:
    """Tear what is sent so many times."""

    def __init__(self, tear: Callable[[socket.socket], None], times: int) -> None:
        self.left = times
        self._tear = tear

    def __call__(self, connection: socket.socket) -> None:
        if self.left:
            self.left -= 1
            self._tear(connection)


def test_an_interrupted_download_is_resumed_until_complete(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda seconds: None)  # which the hub's library does between attempts
    source = resolve(MODEL)
    hub.amid_weights = tears = Tears(hub_server.cut, TEARS)
    Span.load(source, range(1, 2))
    assert not tears.left
    assert len(hub.resumed) == TEARS
    assert_fetched_whole(source, hub)


@pytest.mark.parametrize("tear", [hub_server.cut, hub_server.reset])
def test_a_failed_download_leaves_no_weight_file_and_can_be_retried(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, tear: Callable[[socket.socket], None]
) -> None:
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    source = resolve(MODEL)
    hub.amid_weights = tears = Tears(tear, 1_000)
    with pytest.raises(ModelNotFound, match=f"the hub did not answer for {MODEL}.*; try again"):
        Span.load(source, range(1, 2))
    assert tears.left < 1_000
    assert not [path for path in fetched(source) if path.suffix == ".safetensors"]
    hub.amid_weights = None
    Span.load(resolve(MODEL), range(1, 2))
    assert_fetched_whole(source, hub)


def fetched(source: ModelSource) -> list[Path]:
    return list(source.repository.directory.iterdir())


def assert_fetched_whole(source: ModelSource, hub: Hub) -> None:
    weights = [path for path in fetched(source) if path.suffix == ".safetensors"]
    assert weights
    assert all(path.read_bytes() == (hub.directory / path.name).read_bytes() for path in weights)
    assert not list(source.repository.directory.parent.parent.rglob("*.incomplete"))


@pytest.mark.sampled("core")
@pytest.mark.parametrize("number", sorted(StorageFull.NUMBERS))
def test_a_full_disk_is_not_reported_as_a_hub_failure(hub: Hub, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def no_room(*_: object, **__: object) -> str:
        raise OSError(number, os.strerror(number))

    source = resolve(MODEL)
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", no_room)
        with pytest.raises(StorageFull, match=f"no space for model-.*safetensors of {MODEL} in .*; free disk") as refused:
            Span.load(source, range(1, 2))
        assert "\n" not in str(refused.value)
    assert not list(Path(constants.HF_HUB_CACHE).rglob("*.incomplete"))
    Span.load(source, range(1, 2))


def test_opening_a_stored_model_imports_no_download_client() -> None:
    """A node and its gateway would each wait for those imports at every start."""
    slow = {"huggingface_hub.hf_api", "huggingface_hub.file_download"}
    program = f"import sys, dsd_engine.weights.gguf.hub; print({slow} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"
