"""How llama.cpp's library is found, and whether it is a supported release."""

import ctypes.util
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.cpu_kernels import disable_amx
from dsd_engine.llama_cpp.native.devices import ACCELERATOR, CPU, GPU, INTEGRATED, Device, choose
from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.llama_cpp.worker.devices import _plain_name, devices_of
from dsd_engine.llama_cpp.worker.gpu_memory import GpuMemory


def test_the_environment_variable_selects_the_library_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    named = tmp_path / "libllama.so"
    monkeypatch.setenv(library.VARIABLE, str(named))
    with pytest.raises(UsageError, match="which is not a file"):
        library.find()
    named.touch()
    assert library.find() == named


def test_a_missing_library_error_gives_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setattr(library.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(UsageError, match=rf"run .*{re.escape(sys.executable)} .*xllamacpp==2026\.10\.11549$"):
        library.find()


def test_windows_uses_the_wheel_that_ships_dlls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    dll = tmp_path / "llama_cpp_py_sync" / "llama.dll"
    dll.parent.mkdir()
    dll.touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("CONDA_PREFIX", raising=False)
    monkeypatch.setattr(library, "sys", SimpleNamespace(platform="win32"))
    assert library.packaged_libraries() == [dll]


def test_windows_finds_msvc_names_and_leaves_gpu_backends_to_ggml(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    itanium, msvc = next(iter(library.MSVC_NAMES.items()))
    exports = {"llama.dll": {msvc: 1}, "ggml-base.dll": {"ggml_nbytes": 2}}  # loading any other file fails
    for name in (*exports, "ggml-cuda.dll"):
        (tmp_path / name).touch()
    monkeypatch.setattr(library, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(library.C, "CDLL", lambda path: SimpleNamespace(**exports[Path(path).name]))
    calls = library._Calls(tmp_path / "llama.dll")
    assert (calls._find(itanium), calls._find("ggml_nbytes")) == (1, 2)


def test_a_library_that_is_not_llama_cpp_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    name = ctypes.util.find_library("m") or ctypes.util.find_library("c")
    monkeypatch.delenv(library.VARIABLE, raising=False)
    with pytest.raises(UsageError, match=r"is not a supported release; run dsd setup --no-wheel"):
        library.open_library(Path(str(name)))
    monkeypatch.setenv(library.VARIABLE, str(name))
    with pytest.raises(UsageError, match=r"is not a supported release; unset DSD_LLAMA_LIBRARY, run dsd setup --no-wheel"):
        library.open_library(Path(str(name)))


class Claims:
    """Calls of a library that says which release it is, or only from which commit it was built."""

    def __init__(self, llama: str | None, ggml: str, commit: str = "unknown") -> None:
        says = {"llama_version": llama, "ggml_version": ggml, "ggml_commit": commit}
        self._says = {name: said.encode() for name, said in says.items() if said is not None}

    def declare(self, signatures: Mapping[str, Any]) -> None:
        for name in signatures:
            if name not in self._says:
                raise AttributeError(name)
            setattr(self, name, lambda said=self._says[name]: said)


def test_releases_are_recognised_by_version_and_unknown_ones_are_refused() -> None:
    assert library._release_of(Claims("0.6.0-dev", "0.26.0"), Path()).ggml == "0.26.0"  # type: ignore[arg-type]
    for llama, ggml in (("0.5.0-dev", "0.25.3"), ("1.0.0-dev", "1.0.0")):  # llama-cpp-python 0.3.36 and 0.3.38
        assert library._release_of(Claims(llama, ggml), Path()).llama == llama  # type: ignore[arg-type]
    assert library._release_of(Claims("1.0.0", "1.0.0"), Path()).llama == "1.0.0-dev"  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=r"llama\.cpp 7\.0\.0 with ggml 7\.1\.0, which is not a supported release"):
        library._release_of(Claims("7.0.0", "7.1.0"), Path())  # type: ignore[arg-type]


@pytest.mark.parametrize("commit", ["3c585b3", "3c585b3ab", "3c585b3" + "0" * 33])
def test_releases_without_a_version_are_known_by_their_commit(commit: str) -> None:
    found = library._release_of(Claims(None, "0.12.0", commit), Path())  # type: ignore[arg-type]
    assert "n_outputs_max" not in dir(found.context_params)


@pytest.mark.parametrize(
    ("ggml", "commit"), [("0.12.0", "unknown"), ("0.12.0", "3c585b3-dirty"), ("0.12.0", "3c585"), ("0.12.1", "3c585b3")]
)
def test_a_near_match_of_a_known_commit_is_refused(ggml: str, commit: str) -> None:
    with pytest.raises(UsageError, match=f"llama.cpp {commit} with ggml {ggml}, which is not a supported release"):
        library._release_of(Claims(None, ggml, commit), Path())  # type: ignore[arg-type]


def test_a_shifted_struct_layout_is_detected() -> None:
    known = {release.llama: release.context_params for release in RELEASES}
    early, late = known["0.5.0-dev"], known["0.6.0-dev"]
    said = late()
    for name, value in library.CONTEXT_DEFAULTS.items():
        setattr(said, name, value)
    library._check("llama_context_params", said, library.CONTEXT_DEFAULTS, Path("lib"))
    shifted = early.from_buffer_copy(said)
    with pytest.raises(UsageError, match="another layout of llama_context_params"):
        library._check("llama_context_params", shifted, library.CONTEXT_DEFAULTS, Path("lib"))


def device(name: str, kind: int) -> Device:
    return Device(name, "", kind, 1 << 30, 1 << 30, 0)


def test_ggml_device_names_map_to_conventional_names() -> None:
    assert [_plain_name(name) for name in ("CPU", "CUDA0", "CUDA1", "MTL0", "Vulkan10")] == [
        "cpu", "cuda", "cuda:1", "metal", "vulkan:10",
    ]  # fmt: skip


def test_auto_prefers_a_discrete_gpu_then_an_integrated_one_then_the_cpu() -> None:
    devices = [device("cpu", CPU), device("vulkan", INTEGRATED), device("cuda", GPU), device("cuda:1", GPU)]
    assert choose(devices, "auto").name == "cuda"
    assert choose(devices[:2], "auto").name == "vulkan"
    assert choose(devices[:1], "auto").name == "cpu"
    assert choose(devices, "CUDA:0").name == "cuda"
    assert choose(devices, "cuda:1").name == "cuda:1"


def test_an_accelerator_is_not_listed_as_a_device() -> None:
    """Some builds list BLAS before the real devices."""
    listed = [(b"BLAS", ACCELERATOR, 0), (b"Vulkan0", GPU, 7), (b"CPU", CPU, 9)]

    def tell_memory(device: int, free: Any, total: Any) -> None:
        free._obj.value = total._obj.value = listed[device][2]

    class Calls(SimpleNamespace):
        __hash__ = object.__hash__

    calls = Calls(
        ggml_backend_dev_get_props=lambda device, properties: None,
        ggml_backend_dev_count=lambda: len(listed),
        ggml_backend_dev_get=lambda index: index,
        ggml_backend_dev_name=lambda device: listed[device][0],
        ggml_backend_dev_description=lambda device: b"",
        ggml_backend_dev_type=lambda device: listed[device][1],
        ggml_backend_dev_memory=tell_memory,
        declare=lambda signatures: None,
    )
    opened = library.Library(Path(), RELEASES[0], calls)
    found = devices_of(opened)
    assert [(device.name, device.uses_blas) for device in found] == [("vulkan", False), ("cpu", True)]
    for device, free in zip(found, ([7], []), strict=True):
        assert GpuMemory(opened, device.name, has_gpus=bool(free)).free_bytes() == free


def test_a_missing_device_is_refused_by_name() -> None:
    with pytest.raises(UsageError, match="has no device 'cuda'; use auto or one of: cpu, metal"):
        choose([device("cpu", CPU), device("metal", GPU)], "cuda")
    with pytest.raises(UsageError, match="has no device 'cuda'; run dsd setup for a GPU, or use auto"):
        choose([device("cpu", CPU)], "cuda")


def test_neither_torch_nor_transformers_is_imported() -> None:
    modules = "native.devices", "native.library", "ipc.messages", "ipc.process", "worker"
    imports = "; ".join(f"import dsd_engine.llama_cpp.{module}" for module in modules)
    program = f"{imports}; import sys; print({{'torch', 'transformers'}} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == "set()\n"


@pytest.mark.parametrize("offered", [[b"AMX", b"CPU_REPACK"], [b"CPU_REPACK"]])
def test_only_the_buffer_type_of_amx_is_removed(offered: list[bytes]) -> None:
    names = dict(enumerate(offered, 1))
    array = (ctypes.c_void_p * (len(names) + 1))(*names)
    list_types = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)(lambda device: ctypes.addressof(array))
    calls = SimpleNamespace(
        llama_print_system_info=lambda: b"CPU : AVX512_VNNI = 1 | AMX_INT8 = 1 | REPACK = 1 | ",
        declare=lambda signatures: None,
        ggml_backend_reg_by_name=lambda name: 1,
        ggml_backend_reg_get_proc_address=lambda backend, name: ctypes.cast(list_types, ctypes.c_void_p).value,
        ggml_backend_buft_name=names.get,
    )
    disable_amx(calls)
    assert [names.get(buffer_type) for buffer_type in array[:2]] == [b"CPU_REPACK", None]
