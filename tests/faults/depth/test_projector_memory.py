"""The projector of a model's true size shares a card with a span and a draft model, and never costs the KV cache memory."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest.mock import Mock

import numpy as np
import pytest

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.drafter.loading import has_given_way, start_worker
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.loans.drafter import borrow
from dsd_engine.llama_cpp.loans.projector import projector_loan
from dsd_engine.llama_cpp.projector.source import find_projector
from dsd_engine.loader.find import find_model
from dsd_engine.model.compute_thread import ComputeThread
from testbed.emulation.virtual_gpu.card import GIB, MIB, CardSpec
from testbed.emulation.virtual_gpu.hollow_catalogue import files_of
from testbed.emulation.virtual_gpu.machine import MachineSpec, pc
from tests.faults.images.tiny_projectors import write_pair
from tests.virtual_gpu import span_on

MODEL, REPOSITORY, FILE = "Qwen3.6-35B-A3B", "unsloth/Qwen3.6-35B-A3B-GGUF", "mmproj-F16.gguf"
PIXELS = np.zeros((1024, 1024, 3), np.uint8)
ALL_MEMORY = 1 << 40


@pytest.fixture
def machine(rig):
    machine = rig.machine(pc(6))
    machine.card.set_time_scale(0)
    with machine.entered():
        yield machine


@pytest.fixture
def projector(rig, machine, tmp_path):
    files_of(REPOSITORY)[FILE].write(tmp_path / FILE)
    with closing(find_projector(find_model(str(rig.model(MODEL, layers=4))), str(tmp_path / FILE))) as projector:
        yield projector


@pytest.fixture
def drafter(rig, machine):
    runtime = find_model(str(rig.model("Qwen3-0.6B"))).runtime("cuda")
    with closing(ComputeThread("drafter")) as thread, closing(start_worker(runtime, thread, 256 * MIB)) as worker:
        yield worker


def encode(projector):
    projector.load()
    projector.split(PIXELS)
    return projector.encode(1)


def test_the_first_request_takes_the_projectors_memory_for_the_whole_kv_cache(rig, machine, projector, caplog):
    card, model = machine.card, rig.model(MODEL, layers=4)

    def cells_of_first_request(before):
        with span_on(machine, model, range(4)) as span, ExitStack() as sessions:
            span.preallocate(ALL_MEMORY)
            before()
            sessions.enter_context(closing(span.reserve(300)))
            cells, free = span.context.size.cells, card.free_bytes
            projector.load()
            assert free - card.free_bytes < 400 * MIB, "the card is full, so it gets no weights"
            projector.unload()
            return cells

    def encode_on_card():
        free = card.free_bytes
        encode(projector)
        assert free - card.free_bytes > GIB

    assert cells_of_first_request(encode_on_card) == cells_of_first_request(lambda: None)
    assert not card.counts().failed_allocations
    assert "CPU" not in caplog.text


def test_a_screenshot_is_encoded_in_the_headroom_that_a_full_kv_cache_leaves(rig, machine, projector):
    card = machine.card
    with span_on(machine, rig.model(MODEL, layers=4), range(4)) as span, closing(span.reserve(300)), card.filled(leaving=GIB):
        card.reset_counts()
        projector.load()
        _, tile, _ = projector.split(np.zeros((1080, 1920, 3), np.uint8))
        assert projector.slowness == ""
        assert len(projector.encode(1)) == tile.rows > 900
        counts = card.counts()
        assert counts.up.weights.nbytes > 0.95 * projector.path.stat().st_size, "the card has computed with all weights"
        assert card.free_bytes > 256 * MIB
        assert not counts.failed_allocations


def test_uploaded_weights_give_the_embeddings_of_resident_ones(rig, tmp_path):
    machine = rig.machine(MachineSpec((CardSpec(2, computes=True, driver_bytes=0),)))
    model, file = write_pair("qwen3vl", tmp_path)
    pixels = np.random.default_rng(0).integers(0, 256, (256, 256, 3), np.uint8)

    def embeddings(free_bytes):
        with machine.entered(), machine.card.filled(free_bytes), closing(find_projector(find_model(str(model)))) as projector:
            projector.load()
            projector.split(pixels)
            machine.card.reset_counts()
            return projector.encode(1), machine.card.counts().up.weights.nbytes

    (resident, none), (uploaded, nbytes) = embeddings(GIB), embeddings(512 * MIB + 1)
    assert (none, nbytes > file.stat().st_size / 2) == (0, True)
    np.testing.assert_allclose(uploaded, resident, atol=1e-4)


@pytest.mark.parametrize("is_windows", [False, True])
def test_without_any_place_the_projector_says_what_it_lacks_and_what_helps(rig, projector, caplog, is_windows):
    machine = rig.machine(MachineSpec((CardSpec(6, spills=is_windows, driver_bytes=0),)))
    with machine.entered(), machine.card.filled(leaving=(412 + 768 * is_windows) * MIB):
        for _ in range(2):
            projector.load()
            projector.unload()
    assert re.fullmatch("the GPU lacks 100 MiB .* so the CPU encodes .*--image-max-tokens.*--memory", projector.slowness)
    assert caplog.text.count(projector.slowness) == 1


def test_an_interruption_ends_the_cpus_encoding_and_is_no_failure(machine, projector):
    with machine.card.filled(leaving=GIB // 2), ThreadPoolExecutor(1) as thread:
        projector.load()
        projector.split(PIXELS)
        worker, encoding = projector._worker, thread.submit(projector.encode, 1)
        projector.interrupt()
        with pytest.raises(DsdError, match="interrupted"):
            encoding.result()
        assert (worker.ended, projector._worker) == (True, None)
    projector.unload()
    assert len(projector.encode(1)) == 1024


def test_a_growing_session_and_a_new_span_take_the_projectors_memory(rig, machine, projector):
    encode(projector)
    with span_on(machine, rig.model(MODEL, layers=4), range(4)) as span:
        assert (projector._worker.ended, span.layout.spills) == (True, False)
        session, free = span.reserve(300), machine.card.free_bytes
        projector.encode(1)
        assert free - machine.card.free_bytes > GIB, "it has returned to the card"
        span.grow(session, span.layout.tokens)
    assert not machine.card.counts().failed_allocations


def test_a_long_conversation_waits_for_memory_that_the_driver_returns_late(rig):
    machine = rig.machine(MachineSpec((CardSpec(5, spills=True),)))
    with (
        span_on(machine, rig.model("Qwen3-8B", layers=8), range(8)) as span,
        closing(WorkerProcess.start()) as borrower,
        ExitStack() as memory,
    ):
        memory.enter_context(machine.card.filled(leaving=GIB))
        driver = threading.Timer(1.0, memory.close)
        end = borrower.end

        def end_and_return_memory_late(*arguments):
            end(*arguments)
            driver.start()

        borrower.end = end_and_return_memory_late
        borrow(projector_loan(), borrower)
        tokens = span.layout.tokens * 7 // 8
        assert span.kv_bytes(tokens) > machine.card.free_bytes
        with closing(span.reserve(tokens)) as session:
            assert session.capacity == tokens
        driver.join()


def test_the_draft_model_lends_its_memory_until_the_projector_is_unloaded(machine, drafter, projector):
    with machine.card.filled(leaving=GIB * 3 // 4):
        machine.card.reset_counts()
        encode(projector)
        assert (drafter.process.ended, has_given_way("cuda", None)) == (True, True)
        assert projector.slowness == ""
        projector.unload()
        assert not has_given_way("cuda", None)
        drafter._restart()
        assert not drafter.process.ended
    assert not machine.card.counts().failed_allocations


def test_an_image_whose_pass_fails_silently_is_encoded_again_on_the_cpu(machine, projector, monkeypatch, caplog):
    projector.load()
    projector.split(PIXELS)
    machine.card.fail_graph(1)
    monkeypatch.setattr(projector, "_start", Mock(side_effect=InterruptedError))  # The CPU would take minutes.
    with pytest.raises(InterruptedError):
        projector.encode(1)
    projector._start.assert_called_once_with(may_use_gpu=False)
    assert "the GPU failed a pass" in caplog.text


def test_the_draft_model_stays_if_the_compute_buffer_fits(machine, drafter, projector):
    with machine.card.filled(leaving=GIB):
        encode(projector)
    assert (projector.slowness, drafter.process.ended) == ("", False)


def test_the_draft_model_stays_if_both_fit(machine, drafter, projector):
    free = machine.card.free_bytes
    encode(projector)
    assert free - machine.card.free_bytes > GIB
    assert (drafter.process.ended, has_given_way("cuda", None)) == (False, False)


def test_a_draft_model_that_frees_too_little_is_unloaded_only_once(machine, drafter, projector, monkeypatch):
    monkeypatch.setattr("dsd_engine.llama_cpp.projector.gpu_place.HEADROOM_BYTES", 6 * GIB)
    projector.load()
    assert (drafter.process.ended, has_given_way("cuda", None)) == (True, False)
    drafter._restart()
    projector.unload()
    projector.load()
    assert not drafter.process.ended


def test_the_warnings_of_qwens_projector_advise_no_flag_of_llama_cpp(projector, caplog):
    caplog.set_level("DEBUG", "dsd_engine.llama_cpp.ipc.worker_warnings")
    projector.load()
    projector.unload()
    assert "--image-min-tokens" in caplog.text
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []
