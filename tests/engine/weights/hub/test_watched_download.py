"""The progress and the cancelling of a checkpoint's download, with the real huggingface_hub and a mock server."""

import threading
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_core.errors import OutOfCapacity
from dsd_engine.loader.find import find_model
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_engine.weights.hub import watched_download
from tests.engine.pytorch.conftest import LAYERS
from tests.engine.weights.hub.test_remote import hub
from tests.hub_server import MODEL

__all__ = ["hub"]

pytestmark = pytest.mark.faults("core")

SECONDS = 60


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 1 << 10)
    monkeypatch.setattr(watched_download, "POLL_SECONDS", 0.01)


def weights_in_cache():
    """Wait until no download runs, and return the whole and the partial weight files."""
    for thread in threading.enumerate():
        if thread.name == "hub download":
            thread.join(SECONDS)
            assert not thread.is_alive()
    cache = Path(constants.HF_HUB_CACHE)
    return [*cache.rglob("snapshots/*/*.safetensors"), *cache.rglob("*.incomplete")]


@pytest.mark.parametrize("action", ["download", "load"])
def test_progress_is_reported_within_each_file_and_over_all_of_them(hub, action):
    runtime, reports, has_advanced = find_model(MODEL).runtime("cpu"), [], threading.Event()

    def progress(loaded, total):
        reports.append((loaded, total))
        if loaded:
            has_advanced.set()

    hub.amid_weights = lambda _: has_advanced.wait(SECONDS)
    getattr(runtime, action)(range(LAYERS), progress).close()
    sizes = [path.stat().st_size for path in sorted(hub.directory.glob("*.safetensors"))]
    downloaded = [loaded for loaded, total in reports if total == sum(sizes)]
    assert (downloaded[0], downloaded[-1], downloaded) == (0, sum(sizes), sorted(downloaded))
    assert 0 < next(filter(None, downloaded)) <= sizes[0] // 2


def test_layers_that_do_not_fit_are_refused_before_their_download(hub, monkeypatch):
    monkeypatch.setattr("dsd_engine.pytorch.decoder.available_bytes", lambda _: 1)
    with pytest.raises(OutOfCapacity):
        find_model(MODEL).runtime("cpu").load(range(LAYERS), lambda loaded, total: None)
    assert weights_in_cache() == []


@pytest.mark.parametrize("action", ["download", "load"])
def test_a_cancelled_download_over_http_stops_within_its_file_and_can_be_repeated(hub, action):
    runtime, has_returned = find_model(MODEL).runtime("cpu"), threading.Event()

    def progress(loaded, total):
        if loaded:
            raise LoadAbandoned

    hub.downloads.clear()
    hub.amid_weights = lambda _: has_returned.wait(SECONDS)
    with pytest.raises(LoadAbandoned):
        getattr(runtime, action)(range(LAYERS), progress)
    has_returned.set()
    assert (weights_in_cache(), len(hub.downloads)) == ([], 1)
    runtime.download(range(LAYERS))
    assert runtime.is_stored(range(LAYERS))


def test_a_cancelled_download_by_xet_hangs_up_and_does_not_fall_back_to_http(hub, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    runtime, has_hung_up = find_model(MODEL).runtime("cpu"), threading.Event()

    def progress(loaded, total):
        if hub.asked_by_xet:
            raise LoadAbandoned

    hub.downloads.clear()
    hub.offers_xet, hub.amid_xet = True, lambda connection: connection.recv(1) or has_hung_up.set()
    with pytest.raises(LoadAbandoned):
        runtime.download(range(LAYERS), progress)
    assert has_hung_up.wait(SECONDS)
    assert (weights_in_cache(), hub.downloads, constants.HF_HUB_DISABLE_XET) == ([], [], False)
