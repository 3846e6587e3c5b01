"""Free GPU memory counts other processes on Windows and Macs, although llama.cpp's figure there does not."""

from contextlib import closing

import numpy as np
import psutil
import pytest

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import AskFree
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.projector.gpu_place import GpuPlace
from dsd_engine.model.interface import Taps, TreeRows, compute_alone
from testbed.emulation.virtual_gpu.card import GIB, MIB, CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, mac
from tests.virtual_gpu import span_on

WINDOWS = MachineSpec((CardSpec(8, spills=True),))
SYSTEMS = pytest.mark.parametrize("spec", [WINDOWS, mac(12)], ids=["windows", "mac"])


def free_bytes():
    return [gpu.free_bytes for gpu in MachineMemory.probe("all").devices if gpu.name != "cpu"]


@SYSTEMS
def test_a_node_beside_a_game_does_not_overfill_the_gpu_nor_does_the_projector(rig, spec):
    machine, model = rig.machine(spec), rig.model("Qwen3-8B", layers=8)
    card = machine.card
    with card.filled(leaving=5 * GIB), span_on(machine, model, range(8), sessions=8) as span:
        span.preallocate(span.kv_bytes(span.layout.tokens))
        with closing(span.reserve(64)), closing(WorkerProcess.start()) as encoder:
            assert 0 < card.free_bytes < 2 * GIB
            place = GpuPlace().find(encoder, weight_bytes=2 * GIB)
            assert place is None or not place.holds_weights


@SYSTEMS
def test_without_the_systems_tool_llama_cpps_figure_stands(rig, spec):
    machine = rig.machine(spec)
    driver_bytes = spec.cards[0].driver_bytes
    with machine.entered(), machine.card.filled(leaving=5 * GIB):
        assert free_bytes() == [5 * GIB - driver_bytes]
        (machine.folder / "site" / "pynvml.py").unlink()
        (machine.folder / "site" / "pynvml.py").write_text("raise ImportError")
        (machine.folder / "site" / "ioreg").write_text("#!/bin/sh\necho '<plist><array><dict>'")
        assert free_bytes() == [8 * GIB - driver_bytes]


def test_a_card_on_windows_counts_as_full_at_the_figures_at_which_one_has_paged(rig):
    machine = rig.machine(MachineSpec((CardSpec(8, spills=True, driver_bytes=0),)))
    for free_mib, counted_mib in (500, 0), (580, 0), (700, 700):
        with machine.entered(), machine.card.filled(leaving=free_mib * MIB):
            assert free_bytes() == [counted_mib * MIB]


def test_a_small_card_on_windows_holds_its_whole_context_without_paging(rig):
    machine = rig.machine(MachineSpec((CardSpec(3, spills=True),)))
    model = rig.model("Qwen3-8B", layers=8)
    with span_on(machine, model, range(4), context=4096) as span, closing(span.reserve(span.layout.tokens)):
        assert machine.card.free_bytes > 600 * MIB
    with machine.entered():
        assert free_bytes()[0] - MachineMemory.probe("auto").hardware().fast_bytes == 768 * MIB


def test_metal_keeps_an_idle_workers_buffers_resident_for_weeks(rig):
    machine = rig.machine(mac(12))
    with machine.entered(), closing(WorkerProcess.start()) as worker:
        seconds = int(psutil.Process(worker.pid).environ()["GGML_METAL_RESIDENCY_KEEP_ALIVE_S"])
    assert 14 * 86_400 < seconds < 2**31 // 200, "llama.cpp counts 200 steps a second in an int"


def test_a_worker_that_uses_metal_never_forks(rig):
    machine = rig.machine(mac(12))
    machine.patch_workers("import os, subprocess\nsubprocess._fork_exec = os.fork = lambda *_: os.abort()")
    with machine.entered(), machine.card.filled(leaving=5 * GIB):
        assert free_bytes()[0] <= 5 * GIB


def test_each_card_is_found_by_its_address_and_one_that_nvml_lacks_keeps_its_figure(rig):
    taken = {"CUDA": 1, "Vulkan": 3, "ROCm": 2}
    cards = [CardSpec(8, backend, spills=True, driver_bytes=0, foreign_bytes=gib * GIB) for backend, gib in taken.items()]
    with rig.machine(MachineSpec(tuple(cards))).entered():
        assert free_bytes() == [7 * GIB, 5 * GIB, 8 * GIB]


def test_a_macs_pass_that_asks_for_spare_memory_starts_no_program(rig):
    machine = rig.machine(mac(12))
    with span_on(machine, rig.model("Qwen3-8B", layers=4), range(3), context=1024) as span, closing(span.reserve(8)) as cache:
        started = machine.folder / "started"
        (machine.folder / "site" / "ioreg").write_text(f"#!/bin/sh\ntouch {started}")
        places = np.arange(8)
        assert compute_alone(span, TreeRows(cache, places + 1, places, places, (), places, None, (), Taps((1,)))).taps
        assert not started.exists()
        span.context.send(AskFree())
        assert started.exists()
