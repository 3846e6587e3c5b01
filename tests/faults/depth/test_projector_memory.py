"""The projector of a model's true size shares a card with a span and a draft model, and never costs the KV cache memory."""

from contextlib import ExitStack, closing
from unittest.mock import Mock

import numpy as np
import pytest

from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.drafter.loading import has_given_way, start_worker
from dsd_core.backends.llama_cpp.projector.source import find_projector
from dsd_core.model.compute_thread import ComputeThread
from testbed.emulation.virtual_gpu.card import GIB, MIB
from testbed.emulation.virtual_gpu.hollow_catalogue import files_of
from testbed.emulation.virtual_gpu.machine import pc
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
            cells, free = span._cells, card.free_bytes
            projector.load()
            assert card.free_bytes == free, "the card is full, so the CPU has the projector"
            projector.unload()
            return cells

    def encode_on_card():
        free = card.free_bytes
        encode(projector)
        assert free - card.free_bytes > GIB

    assert cells_of_first_request(encode_on_card) == cells_of_first_request(lambda: None)
    assert not card.counts().failed_allocations
    assert caplog.text.count("so the CPU encodes images") == 1
    assert "failed on the GPU" not in caplog.text


def test_a_growing_session_and_a_new_span_take_the_projectors_memory(rig, machine, projector):
    encode(projector)
    with span_on(machine, rig.model(MODEL, layers=4), range(4)) as span:
        assert (projector._worker.ended, span.layout.spills) == (True, False)
        session, free = span.reserve(300), machine.card.free_bytes
        projector.encode(1)
        assert free - machine.card.free_bytes > GIB, "it has returned to the card"
        span.grow(session, span.layout.tokens)
    assert not machine.card.counts().failed_allocations


def test_the_draft_model_lends_its_memory_until_the_projector_is_unloaded(machine, drafter, projector):
    with machine.card.filled(leaving=GIB):
        machine.card.reset_counts()
        encode(projector)
        assert (drafter.process.ended, has_given_way("cuda", None)) == (True, True)
        assert max(each.nbytes for each in machine.card.counts().allocations) > 800 * MIB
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


def test_the_draft_model_stays_if_both_fit(machine, drafter, projector):
    free = machine.card.free_bytes
    encode(projector)
    assert free - machine.card.free_bytes > GIB
    assert (drafter.process.ended, has_given_way("cuda", None)) == (False, False)


def test_a_draft_model_that_frees_too_little_is_unloaded_only_once(machine, drafter, projector, monkeypatch):
    monkeypatch.setattr("dsd_core.backends.llama_cpp.projector.gpu_place.HEADROOM_BYTES", 6 * GIB)
    projector.load()
    assert (drafter.process.ended, has_given_way("cuda", None)) == (True, False)
    drafter._restart()
    projector.unload()
    projector.load()
    assert not drafter.process.ended


def test_the_warnings_of_qwens_projector_advise_no_flag_of_llama_cpp(projector, caplog):
    caplog.set_level("DEBUG", "dsd_core.backends.llama_cpp.ipc.worker_warnings")
    projector.load()
    projector.unload()
    assert "--image-min-tokens" in caplog.text
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []
