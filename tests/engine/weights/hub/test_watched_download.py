"""The progress, the cancelling and the resuming of a checkpoint's download, with the real huggingface_hub and a mock server."""

import os
import threading
from pathlib import Path

import pytest
from huggingface_hub import constants, hf_hub_download

from dsd_core.errors import InvalidWeights, ModelNotFound, OutOfCapacity
from dsd_engine.loader.find import find_model
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_engine.weights.disk import sweeping
from dsd_engine.weights.hub import read_ahead, watched_download
from dsd_engine.weights.hub.checksums import blob_checksum
from tests import hub_server
from tests.engine.pytorch.conftest import LAYERS
from tests.engine.weights.hub.test_remote import hub
from tests.hub_server import COMMIT, MODEL

__all__ = ["hub"]

pytestmark = pytest.mark.faults("core")

SECONDS = 60
PIECE_BYTES = 1 << 10


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(read_ahead, "PIECE_BYTES", PIECE_BYTES)


def weights_in_cache():
    """Return the whole and the partial weight files."""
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
def test_a_cancelled_download_stops_within_its_file_and_resumes_there(hub, action):
    runtime, reports = find_model(MODEL).runtime("cpu"), []

    def progress(loaded, total):
        if loaded:
            raise LoadAbandoned

    with pytest.raises(LoadAbandoned):
        getattr(runtime, action)(range(LAYERS), progress)
    [part] = weights_in_cache()
    assert part.stat().st_size == PIECE_BYTES
    runtime.download(range(LAYERS), lambda loaded, total: reports.append(loaded))
    assert (reports[0], len(hub.resumed)) == (PIECE_BYTES, 1)
    stored = {path.name: path.read_bytes() for path in weights_in_cache()}
    assert stored == {path.name: path.read_bytes() for path in hub.directory.glob("*.safetensors")}


def first_shard(hub):
    return min(hub.directory.glob("*.safetensors"))


def stopped_part(hub):
    """Stop a download after its first piece, and return its part."""

    def stop(received):
        if received:
            raise LoadAbandoned

    with pytest.raises(LoadAbandoned):
        watched_download.watched_download(MODEL, first_shard(hub).name, COMMIT, stop)
    [part] = weights_in_cache()
    return part


def test_a_finished_download_removes_earlier_parts_and_is_found_by_huggingface_hub(hub):
    shard = first_shard(hub)
    stopped_part(hub).with_name(f"{hub_server.etag(shard)}.0a1b2c3d.incomplete").write_bytes(b"of an earlier release")
    path = watched_download.watched_download(MODEL, shard.name, COMMIT, lambda received: None)
    assert weights_in_cache() == [path]
    assert blob_checksum(path) == hub_server.etag(shard)
    assert hf_hub_download(MODEL, shard.name, revision=COMMIT, local_files_only=True) == str(path)


@pytest.mark.parametrize("reason", ["age", "finished elsewhere"])
def test_the_sweep_deletes_a_part_only_once_it_is_given_up(hub, reason):
    part, stamp = stopped_part(hub), Path(constants.HF_HOME, "dsd", sweeping.STAMP_FILE)
    stamp.parent.mkdir(parents=True, exist_ok=True)
    sweeping.sweep_if_due()
    assert part.exists()
    stamp.unlink()
    if reason == "age":
        os.utime(part, (0, 0))
    else:
        part.with_name(hub_server.etag(first_shard(hub))).touch()
    sweeping.sweep_if_due()
    assert not part.exists()


def download_first_shard(hub, on_bytes=lambda received: None):
    return watched_download.watched_download(MODEL, first_shard(hub).name, COMMIT, on_bytes).read_bytes()


def test_a_large_file_comes_over_several_connections_at_once(hub, monkeypatch):
    together, send_file = threading.Barrier(read_ahead.CONNECTIONS, timeout=SECONDS), hub_server.Handler.send_file

    def send_once_all_have_asked(handler, path, with_body):
        if with_body:
            together.wait()
        send_file(handler, path, with_body)

    content = first_shard(hub).read_bytes()
    monkeypatch.setattr(read_ahead, "RANGE_BYTES", -(-len(content) // (2 * read_ahead.CONNECTIONS)))
    monkeypatch.setattr(hub_server.Handler, "send_file", send_once_all_have_asked)
    assert download_first_shard(hub) == content


def test_a_download_stops_while_the_hub_sends_nothing(hub):
    is_silent, has_stopped = threading.Event(), threading.Event()

    def fall_silent(connection):
        is_silent.set()
        has_stopped.wait(SECONDS)

    def stop_in_the_silence(received):
        if is_silent.is_set() and received == reports[-1]:
            raise LoadAbandoned
        reports.append(received)

    hub.amid_weights, reports = fall_silent, []
    with pytest.raises(LoadAbandoned):
        download_first_shard(hub, stop_in_the_silence)
    has_stopped.set()


def test_a_mirror_that_ignores_ranges_sends_the_file_whole(hub, monkeypatch):
    def send_whole(handler, path, with_body):
        handler.send(path.read_bytes(), hub_server.etag(path), with_body)

    stopped_part(hub)
    monkeypatch.setattr(hub_server.Handler, "send_file", send_whole)
    assert download_first_shard(hub) == first_shard(hub).read_bytes()


def test_a_damaged_part_is_downloaded_anew(hub):
    stopped_part(hub).write_bytes(bytes(PIECE_BYTES))
    assert download_first_shard(hub) == first_shard(hub).read_bytes()


def test_a_file_that_arrives_damaged_does_not_enter_the_cache(hub, monkeypatch):
    monkeypatch.setattr(hub_server, "etag", lambda path: "0" * 64)
    with pytest.raises(InvalidWeights, match="has arrived damaged"):
        download_first_shard(hub)
    assert list(Path(constants.HF_HUB_CACHE).glob("*/blobs/*")) == []


def test_a_gated_file_comes_from_the_hubs_storage_which_never_sees_the_token(hub, monkeypatch):
    answer, tokens_at_storage = hub_server.Handler.answer, []

    def answer_as_the_hub_does(handler, with_body):
        if handler.hub is storage:
            tokens_at_storage.append(handler.headers["Authorization"])
            return answer(handler, with_body)
        if handler.headers["Authorization"] != "Bearer hf_accepted":
            return handler.refuse(401, "GatedRepo")
        handler.send_response(302)
        handler.send_header("Location", storage.address + handler.path)
        handler.send_header("X-Repo-Commit", COMMIT)
        handler.send_header("X-Linked-ETag", f'"{hub_server.etag(first_shard(hub))}"')
        handler.send_header("X-Linked-Size", str(first_shard(hub).stat().st_size))
        handler.send_header("Content-Length", "0")
        return handler.end_headers()

    monkeypatch.setattr(hub_server.Handler, "answer", answer_as_the_hub_does)
    monkeypatch.setattr(read_ahead, "RANGE_BYTES", 2 * PIECE_BYTES)
    with hub_server.serving(hub.directory) as storage:
        with pytest.raises(ModelNotFound, match="is gated; accept its terms"):
            download_first_shard(hub)
        monkeypatch.setenv("HF_TOKEN", "hf_accepted")
        assert download_first_shard(hub) == first_shard(hub).read_bytes()
    assert set(tokens_at_storage) == {None}


def test_an_etag_that_is_a_path_is_refused(hub, monkeypatch):
    monkeypatch.setattr(hub_server, "etag", lambda path: "../../elsewhere")
    with pytest.raises(ModelNotFound, match="does not state the size and hash"):
        watched_download.watched_download(MODEL, first_shard(hub).name, COMMIT, lambda received: None)


def test_the_stated_size_of_a_span_is_that_of_its_whole_files(hub):
    runtime, totals = find_model(MODEL).runtime("cpu"), []
    stated = runtime.download_bytes(range(1, 2))
    runtime.download(range(1, 2), lambda loaded, total: totals.append(total))
    headers = sum(8 + int.from_bytes(path.read_bytes()[:8], "little") for path in weights_in_cache())
    assert stated + headers == totals[-1] == sum(path.stat().st_size for path in weights_in_cache())
