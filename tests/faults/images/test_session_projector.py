"""Where a projector is found, and the device that it runs on."""

import asyncio
import shutil
import threading
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_client.processing.images.encoder import ImageEncoder
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, UsageError
from dsd_core.system.tasks import cancel_all
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native.devices import GPU
from dsd_engine.llama_cpp.projector.source import find_projector, image_support, local_projector
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from tests.engine.weights.gguf.hub import REPOSITORY, serving
from tests.faults.images.tiny_projectors import write_pair

PIXELS = np.random.default_rng(0).integers(0, 256, (64, 96, 3), np.uint8)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    return write_pair("qwen3vl", tmp_path_factory.mktemp("pair"))


@pytest.fixture(autouse=True)
def hub(pair, tmp_path, monkeypatch):
    with serving(pair[0].parent, tmp_path / "home", monkeypatch) as hub:
        yield hub


def embeddings(projector):
    with closing(projector):
        projector.load()
        projector.split(PIXELS)
        return projector.encode(1)


@pytest.fixture(scope="module")
def expected(pair, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch, serving(pair[0].parent, tmp_path_factory.mktemp("home"), patch):
        return embeddings(find_projector(find_model(str(pair[0]))))


def test_the_hub_projector_is_downloaded_at_the_first_image_and_only_once(hub, expected, tmp_path):
    model = find_model(REPOSITORY)
    projector = find_projector(model)
    assert (projector.width, image_support(model).understood, local_projector(model)) == (4 * 96, True, None)
    assert list(span_files.root().glob("projector-*")) == []
    assert np.array_equal(embeddings(projector), expected)
    hub.requests.clear()
    with closing(find_projector(model)) as again:
        again.load()
    assert hub.requests == []


async def test_the_download_stops_once_every_request_for_it_is_cancelled_and_a_later_one_resumes(monkeypatch, expected):
    provide, may_go_on = span_files.provide, threading.Event()
    monkeypatch.setattr(span_files, "provide", lambda *given: may_go_on.wait(60) and provide(*given))
    with closing(ImageEncoder.of(find_model(REPOSITORY), None, None)) as encoder:
        projector = encoder.projector()

        async def request():
            with encoder.awaited():
                await asyncio.Event().wait()

        requests = [asyncio.create_task(request()) for _ in range(2)]
        loading = asyncio.create_task(asyncio.to_thread(projector.load))
        await asyncio.sleep(0)
        await cancel_all(requests)
        may_go_on.set()
        with pytest.raises(DsdError, match="download of the image encoder was cancelled"):
            await loading
        with encoder.awaited():
            leaving = asyncio.create_task(request())
            await asyncio.sleep(0)
            await cancel_all([leaving])
            assert np.array_equal(embeddings(projector), expected)


def test_the_download_can_be_followed_while_it_runs(monkeypatch):
    provide, seen = span_files.provide, []

    def followed(directory, span, cut, weights, progress, what):
        def note(loaded, total):
            progress(loaded, total)
            seen.append(projector.download)

        return provide(directory, span, cut, weights, note, what)

    monkeypatch.setattr(span_files, "provide", followed)
    with closing(find_projector(find_model(REPOSITORY))) as projector:
        projector.load()
    *running, last = seen
    assert (running, last, projector.download) == (sorted(running), None, None)
    assert 0 < running[-1][0] < running[-1][1]


def test_an_unloaded_projector_has_no_process_and_goes_on_with_its_image(pair, expected):
    with closing(find_projector(find_model(str(pair[0])))) as projector:
        projector.load()
        projector.split(PIXELS)
        worker = projector._worker
        projector.unload()
        assert worker.ended
        assert np.array_equal(projector.encode(1), expected)


def test_mmproj_names_a_file_a_directory_or_a_file_on_the_hub(pair, tmp_path):
    model = find_model(str(shutil.copy(pair[0], tmp_path)))
    assert (find_projector(model), image_support(model).understood) == (None, None)
    assert local_projector(find_model(str(pair[0]))) == pair[1]
    for name in (pair[1], pair[1].parent, REPOSITORY, f"{REPOSITORY}:F32", f"{REPOSITORY}/{pair[1].name}"):
        assert find_projector(model, str(name)) is not None


def test_the_projector_is_found_through_links_and_among_variants_but_not_among_other_models(pair, tmp_path):
    model, projector = pair
    for folder in ("links", "variants", "other"):
        (tmp_path / folder).mkdir()
    (tmp_path / "links/previous.gguf").symlink_to(model)
    (tmp_path / "links/current.gguf").symlink_to("previous.gguf")
    assert local_projector(find_model(str(tmp_path / "links/current.gguf"))) == projector
    for name, source in {"Mix-Q8_0.gguf": model, "Mix.i1-Q4_K_M.gguf": model, "mmproj-F16.gguf": projector}.items():
        shutil.copy(source, tmp_path / "variants" / name)
    (tmp_path / "variants/unfinished.gguf").write_bytes(b"GGUF")
    variant = find_model(str(tmp_path / "variants/Mix-Q8_0.gguf"))
    assert local_projector(variant) == tmp_path / "variants/mmproj-F16.gguf"
    shutil.copy(write_pair("gemma3", tmp_path / "other")[0], tmp_path / "variants")
    assert local_projector(variant) is None


def test_an_image_within_one_tile_is_its_overview_alone(tmp_path):
    (tmp_path / "tiled").mkdir()
    model, file = write_pair("llama", tmp_path / "tiled")
    edge = Weights.of([LocalFile.open(file)]).header.value("clip.vision.image_size")
    with closing(find_projector(find_model(str(model)))) as projector:
        projector.load()
        *tiles, tags, overview, end = projector.split(np.full((edge + 1, edge + 1, 3), 9, np.uint8))
        expected = projector.encode(len(tiles) + 1)
        assert len(tiles) >= 4
        assert projector.split(np.full((edge, edge, 3), 9, np.uint8)) == [tags[-2:], overview, end]
        assert np.allclose(projector.encode(1), expected, atol=1e-3)


@pytest.mark.parametrize(("failing", "error"), [("projector", OutOfCapacity), ("encode tile", PeerLost)])
def test_the_cpu_takes_over_when_the_gpu_fails(pair, expected, monkeypatch, caplog, failing, error):
    ask, on_gpu = WorkerProcess.ask, set()

    def with_gpu(worker, kind, *arrays, **fields):
        if fields.get("gpu") is not None:
            on_gpu.add(worker)
            fields["gpu"] = None
        if worker in on_gpu and kind == failing:
            raise error("out of memory", "advice")
        reply = ask(worker, kind, *arrays, **fields)
        card = ("cuda", "", GPU, 1, 8 << 30, 8 << 30)
        return replace(reply, fields={"devices": [*reply.fields["devices"], card]}) if kind == "devices" else reply

    monkeypatch.setattr(WorkerProcess, "ask", with_gpu)
    assert np.array_equal(embeddings(find_projector(find_model(str(pair[0])))), expected)
    assert len(on_gpu) == 1
    assert "failed on the GPU (out of memory); using the CPU" in caplog.text


def test_an_encoder_that_keeps_dying_fails_one_call_and_a_closed_one_stays_closed(pair, expected, monkeypatch):
    projector, ask = find_projector(find_model(str(pair[0]))), WorkerProcess.ask

    def dying(worker, kind, *arrays, **fields):
        if kind == "encode tile":
            worker._process.kill()
        return ask(worker, kind, *arrays, **fields)

    with closing(projector):
        projector.load()
        projector.split(PIXELS)
        with monkeypatch.context() as patch:
            patch.setattr(WorkerProcess, "ask", dying)
            with pytest.raises(DsdError, match="the image encoder failed"):
                projector.encode(1)
        assert np.array_equal(projector.encode(1), expected)
    with pytest.raises(UsageError, match="closed"):
        projector.encode(1)
