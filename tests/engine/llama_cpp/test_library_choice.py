"""The choice among installed llama.cpp libraries, and the errors of those that cannot be used."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.ipc import process
from dsd_engine.llama_cpp.ipc.process import WorkerProcess, preferred_library
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.devices import GPU, Device


def compiled(path: Path, source: str, *linked: object) -> Path:
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("this needs Linux and a C compiler")
    command = ["cc", "-shared", "-fPIC", "-o", path, "-xc", "-", "-xnone", "-Wl,--no-as-needed", *linked]
    subprocess.run(command, input=source.encode(), check=True)
    return path


@pytest.fixture
def installed() -> Path:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    return library.find()


@pytest.fixture
def cuda_build(tmp_path: Path) -> Path:
    """A library that needs a GPU driver which the machine lacks."""
    driver = compiled(tmp_path / "driver.so", "", "-Wl,-soname,libcuda.so.0")
    return compiled(tmp_path / "libllama.so", "", driver)


def test_both_wheels_and_conda_are_candidates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, installed: Path) -> None:
    wheel, conda = (tmp_path / folder / "lib" / f"libllama{library.SUFFIX}" for folder in ("llama_cpp", "conda"))
    for path in (wheel, conda):
        path.parent.mkdir(parents=True)
        path.touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setenv("CONDA_PREFIX", str(tmp_path / "conda"))
    assert library.candidates()[1:] == (wheel, conda)


@pytest.mark.parametrize(("names", "chosen"), [("cpu broken gpu", "gpu"), ("broken cpu", "cpu"), ("broken broken2", "broken")])
def test_a_library_with_a_gpu_is_preferred(names: str, chosen: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def gpus_of(path: Path) -> list[Device]:
        if path.name.startswith("broken"):
            raise UsageError("not a supported release")
        return [Device("cuda", "", GPU, 0, 0, 0)] if path.name == "gpu" else []

    monkeypatch.setattr(process, "gpus_of", gpus_of)
    assert preferred_library(tuple(map(Path, names.split()))) == Path(chosen)


@pytest.mark.faults("gguf")
def test_a_gpu_build_without_a_driver_is_reported_and_another_library_is_chosen(cuda_build: Path, installed: Path) -> None:
    with pytest.raises(UsageError, match=r"^\S+ is a GPU build, and finds no driver \(libcuda.*\); .*--force-reinstall"):
        WorkerProcess.start(cuda_build)
    assert preferred_library((cuda_build, installed)) == installed


@pytest.mark.parametrize(
    ("missing", "advice"),
    [
        ("libcudart.so.0", r"needs the CUDA runtime, .* \(libcudart.so.0: cannot open .*\); run dsd setup$"),
        ("libgomp.so.0", r"needs the system package libgomp1.* \(libgomp.so.0: cannot open "),
    ],
)
def test_a_missing_runtime_library_is_not_blamed_on_the_driver(missing: str, advice: str, tmp_path: Path) -> None:
    build = compiled(tmp_path / "libllama.so", "", compiled(tmp_path / "other.so", "", f"-Wl,-soname,{missing}"))
    with pytest.raises(UsageError, match=advice):
        library.open_library(build)


def test_a_known_release_with_another_layout_is_refused(tmp_path: Path, installed: Path) -> None:
    source = """typedef struct { int inserted, n_ctx, rest[30]; } params;
    params llama_context_default_params(void) { return (params) {0, 512}; }"""
    patched = compiled(tmp_path / "libllama.so", source, installed, f"-Wl,-rpath,{installed.parent}")
    with pytest.raises(UsageError, match=r"^\S+ has another layout of llama_context_params .*; .*run dsd setup --no-wheel"):
        WorkerProcess.start(patched)
