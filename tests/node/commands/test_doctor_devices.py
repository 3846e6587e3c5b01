"""`dsd-node doctor` notices a GPU that llama.cpp cannot use, and a device on which a cut is wrong."""

from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.backends.llama_cpp import library
from dsd_core.gguf.families import FAMILIES
from dsd_node.commands import cut_check, doctor, gpus
from dsd_node.membership.serving_plan import plan_serving
from tests.core.backends.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


@pytest.mark.parametrize(
    ("cards", "advice"),
    [
        ({"0x8086": "0x030000", "0x10de": "0x030200"}, "NVIDIA GPU; check its driver, then run: {}/cu128"),
        ({"0x1002": "0x030000"}, "AMD GPU; check its driver, then run: {}/vulkan"),
        ({"0x8086": "0x020000"}, None),
    ],
)
def test_an_unused_gpu_gets_its_install_command(
    cards: dict[str, str], advice: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for vendor, kind in cards.items():
        (tmp_path / vendor).mkdir()
        (tmp_path / vendor / "vendor").write_text(f"{vendor}\n")
        (tmp_path / vendor / "class").write_text(f"{kind}\n")
    monkeypatch.setattr(gpus, "PCI_DEVICES", tmp_path)
    monkeypatch.setattr(gpus.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(gpus.shutil, "which", lambda name: None)
    monkeypatch.setattr(doctor, "gpus_of", lambda path: [])
    monkeypatch.delenv(library.VARIABLE, raising=False)
    command = f"{library.INSTALL} --force-reinstall --no-deps --index-url {gpus.WHEELS}"
    expected = [("warning", f"llama.cpp cannot use this machine's {advice.format(command)}")] if advice else []
    assert [(finding.level, finding.says) for finding in doctor._gpu("auto")] == expected
    assert doctor._gpu("cpu") == []


def test_a_cut_is_compared_with_the_whole_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with tiny_hybrid("nemotron_h", tmp_path) as model:
        plan = plan_serving(str(model), "cpu", "auto", None, [])
        assert doctor._cut(plan).says.endswith("cut at 4 on cpu, equal the uncut ones bit for bit")
        # This tensor exists too, but comes before the residual is added.
        monkeypatch.setitem(FAMILIES, "nemotron_h", replace(FAMILIES["nemotron_h"], exit="l_out-{last}"))
        finding = doctor._cut(plan_serving(str(model), "cpu", "auto", None, []))
        assert (finding.level, "differ from the uncut ones" in finding.says) == ("wrong", True)
        monkeypatch.setattr(cut_check, "MAX_WHOLE_BYTES", 0)
        assert sum(map(len, cut_check.choose_cut(plan.runtime, plan.memory))) < 8, "a large model is not loaded whole"
