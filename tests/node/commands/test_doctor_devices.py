"""`dsd-node doctor` notices a GPU that llama.cpp cannot use, and a device on which a cut is wrong."""

import re
import sys
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_engine.gpu_check.serving_check import DeviceFault, HeadFault
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.fallback import fallback_note
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_node import cut_check
from dsd_node.commands import machine_checks
from dsd_node.llama_setup import build_status, self_test
from dsd_node.placement.serving_plan import plan_serving
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


@pytest.mark.sampled("commands")
@pytest.mark.parametrize("vendors", [["NVIDIA", "Intel"], ["AMD"], ["Intel"], ["Apple"], []])
def test_an_unused_gpu_gets_the_setup_command(vendors: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_status, "gpu_vendors", lambda: vendors)
    monkeypatch.setattr(build_status, "load_error", lambda path: "")
    monkeypatch.setattr(machine_checks, "gpus_of", lambda path: [])
    monkeypatch.delenv(library.VARIABLE, raising=False)
    says = "the {} GPU is unused: the installed llama.cpp finds none; run dsd setup"
    expected = [("warning", says.format(vendor)) for vendor in vendors[:1]]
    assert [(finding.level, finding.says) for finding in machine_checks.check_gpu("auto")] == expected
    assert machine_checks.check_gpu("cpu") == []


def test_the_kernels_in_use_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(library.VARIABLE, raising=False)
    says = machine_checks.check_libraries().says
    assert re.search(r"; CPU kernels with (AVX, AVX2|NEON).*, of llama.cpp \S+ \(xllamacpp", says)


@pytest.mark.parametrize(
    ("architecture", "cost"),
    [
        ("llama", "concurrent long conversations slow each other down"),
        ("qwen35", "a hybrid computes its accepted tokens again after each rejected draft, and concurrent long"),
        ("glm5-next", "a hybrid computes its accepted tokens again after each rejected draft;"),
        ("deepseek2", "this model loses nothing but the newer kernels"),
        ("deepseek41", "this model does not load"),
    ],
)
def test_the_cost_of_the_fallback_depends_on_the_architecture(architecture, cost):
    assert f"is the fallback for llama.cpp 1.0, so {cost}" in fallback_note("llama.cpp 0.6.0-dev (xllamacpp)", architecture)
    assert not fallback_note("llama.cpp 1.0.0-dev (b12651, metal)", architecture)
    assert not fallback_note("PyTorch 2.9", architecture)


@pytest.mark.skipif(sys.platform != "linux", reason="the loader's messages differ")
def test_a_library_that_does_not_load_is_shown_with_the_loaders_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_status, "gpu_vendors", list)
    monkeypatch.setenv(library.VARIABLE, __file__)
    [finding] = machine_checks.check_gpu("auto")
    assert (finding.subject, finding.level, "invalid ELF header" in finding.says) == ("llama.cpp", "warning", True)


@pytest.mark.parametrize(
    ("failure", "level", "ending"),
    [
        (None, "ok", "by at most 3.0%"),
        (DeviceFault("sampling failed"), "wrong", "sampling failed; update the driver and run * setup, or use --device cpu"),
        (HeadFault("it is wrong"), "wrong", "setup, or pass --draft-head off"),
        (PeerLost("llama.cpp ended"), "wrong", "llama.cpp ended; run * setup for another build"),
        (OutOfCapacity("it is full"), "warning", "did not finish: it is full"),
    ],
)
def test_a_gpu_is_faulty_if_it_disagrees_or_crashes_but_not_if_it_is_full(failure, level, ending, monkeypatch):
    for module in (machine_checks, self_test):
        monkeypatch.setattr(module, "gpus_of", lambda path: [SimpleNamespace(name="cuda", description="a card")])
    monkeypatch.setattr(self_test, "check_serving", Mock(return_value=("cuda", 0.03), side_effect=failure))
    [finding] = machine_checks.check_gpu("auto")
    assert finding.level == level
    assert fnmatch(finding.says, f"*{ending}")


@pytest.mark.parametrize(("fault", "is_kept"), [(HeadFault, True), (DeviceFault, False)])
def test_setup_keeps_a_build_whose_only_fault_is_the_draft_head_and_names_the_flag(fault, is_kept, monkeypatch):
    monkeypatch.setattr(self_test, "gpus_of", lambda path: [SimpleNamespace(name="cuda", description="a card")])
    monkeypatch.setattr(self_test, "check_serving", Mock(side_effect=fault("it is wrong")))
    outcome = self_test.judge_build()
    assert outcome.passed == outcome.says.endswith("pass --draft-head off") == is_kept


@pytest.mark.parametrize(
    ("is_mixture", "spoilt_texts", "passes"), [(True, {0, 1}, True), (True, {0, 1, 2}, False), (False, {0}, False)]
)
def test_only_a_mixtures_cut_may_have_an_outlier_and_not_in_every_text(is_mixture, spoilt_texts, passes, monkeypatch):
    def run_spans(runtime, spans, text):
        return np.diag([1.0, 1.0, -1.0 if len(spans) == 2 and text in spoilt_texts else 1.0])

    monkeypatch.setattr(cut_check, "run_spans", run_spans)
    assert (cut_check.cut_error(None, (range(2), range(2, 4)), is_mixture=is_mixture) <= cut_check.TOLERANCE) == passes


@pytest.mark.faults("commands")
@pytest.mark.usefixtures("wheel")  # The wrong exit below is a tensor of its graph.
def test_a_cut_is_compared_with_the_whole_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with tiny_hybrid("nemotron_h", tmp_path) as model:
        plan = plan_serving(str(model), "cpu", "auto", None, [])
        assert machine_checks._cut(plan).says.endswith("cut at 4 on cpu, equal the uncut ones bit for bit")
        # This tensor exists too, but comes before the residual is added.
        monkeypatch.setitem(FAMILIES, "nemotron_h", replace(FAMILIES["nemotron_h"], exit="l_out-{last}"))
        finding = machine_checks._cut(plan_serving(str(model), "cpu", "auto", None, []))
        assert (finding.level, "differ from the uncut ones" in finding.says) == ("wrong", True)
        monkeypatch.setattr(cut_check, "MAX_WHOLE_BYTES", 0)
        assert sum(map(len, cut_check.choose_cut(plan.runtime, plan.memory))) < 8, "a large model is not loaded whole"


@pytest.mark.parametrize(
    ("system", "release", "backend", "notes"),
    [
        ("Windows", "11", "cuda", 1),
        ("Linux", "6.6.87.2-microsoft-standard-WSL2", "cuda", 1),
        ("Linux", "6.8.0-59-generic", "cuda", 0),
        ("Windows", "11", "vulkan", 0),
    ],
)
def test_cuda_on_windows_and_wsl_gets_the_setting_against_spilling(system, release, backend, notes, monkeypatch):
    monkeypatch.setattr(machine_checks, "platform", SimpleNamespace(system=lambda: system, release=lambda: release))
    monkeypatch.setattr(machine_checks, "gpus_of", lambda path: [SimpleNamespace(backend=backend)])
    monkeypatch.setattr(machine_checks, "compare_with_cpu", lambda device: self_test.Outcome(True, "it works"))
    found = machine_checks.check_gpu("auto")[1:]
    assert [(finding.level, "Prefer No Sysmem Fallback" in finding.says) for finding in found] == [("note", True)] * notes
