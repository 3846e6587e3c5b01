"""A library that claims a supported release but has another layout is refused when it is loaded, with a remedy that works."""

import platform
import struct
from contextlib import closing
from pathlib import Path

import pytest

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.ipc.process import WorkerProcess, preferred_library
from dsd_engine.llama_cpp.native import library, msvc_runtime
from dsd_engine.llama_cpp.worker.error_log import load_failure
from tests.engine.llama_cpp.test_library_choice import compiled, installed  # noqa: F401  # a fixture


def calling(function: str, slot: int, holder: str = "first") -> str:
    """Return the C source of a public function that calls another slot of its struct."""
    return f"void *{function}(void **first) {{ return ((void *(**)(void)) {holder})[{slot}](); }}"


def shifting(function: str) -> str:
    """Return the C source of a function whose result has one more field at its start."""
    real = f'((char *(*)(long, long, long, long)) dlsym(RTLD_NEXT, "{function}"))'
    return f"char *{function}(long a, long b, long c, long d) {{ return {real}(a, b, c, d) - 8; }}"


OTHER_LAYOUTS = {
    "graph_compute": ("ggml_backend", calling("ggml_backend_graph_compute_async", 12)),
    "get_tensor_async": ("ggml_backend", calling("ggml_backend_tensor_get_async", 3)),
    "device": ("ggml_backend", "void *ggml_backend_get_device(void **first) { return first[18]; }"),
    "init_backend": ("ggml_backend_device", calling("ggml_backend_dev_init", 6)),
    "supports_op": ("ggml_backend_device", calling("ggml_backend_dev_supports_op", 10)),
    "offload_op": ("ggml_backend_device", calling("ggml_backend_dev_offload_op", 10)),
    "reg": ("ggml_backend_device", "void *ggml_backend_dev_backend_reg(void **first) { return first[16]; }"),
    "get_name": ("ggml_backend_buffer_type", calling("ggml_backend_buft_name", 1)),
    "alloc_buffer": ("ggml_backend_buffer_type", calling("ggml_backend_buft_alloc_buffer", 2)),
    "get_base": ("ggml_backend_buffer", calling("ggml_backend_buffer_get_base", 2)),
    "set_tensor": ("ggml_backend_buffer", calling("ggml_backend_tensor_set", 5, "first[1]")),
    "get_tensor": ("ggml_backend_buffer", calling("ggml_backend_tensor_get", 4, "first[1]")),
    "tensor": ("ggml_tensor", shifting("ggml_view_1d")),
    "graph": ("ggml_cgraph", shifting("ggml_new_graph_custom") + "void ggml_build_forward_expand(void) {}"),
}
"""A struct, and the functions through which a library shows that one of its members has moved."""
DLSYM = "#define _GNU_SOURCE\n#include <dlfcn.h>\n"


def wrapping(real: Path, source: str, folder: Path) -> Path:
    return compiled(folder / "libllama.so", DLSYM + source, real, f"-Wl,-rpath,{real.parent}")


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("member", OTHER_LAYOUTS)
def test_a_moved_member_is_refused_when_the_library_is_loaded(member, installed, tmp_path):  # noqa: F811
    name, source = OTHER_LAYOUTS[member]
    with pytest.raises(UsageError, match=f"has another layout of {name}, which is not a supported release"):
        WorkerProcess.start(wrapping(installed, source, tmp_path))


@pytest.mark.faults("gguf")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable: only x86-64 shows a result's size")
def test_a_field_appended_to_the_parameters_is_refused(installed, tmp_path):  # noqa: F811
    source = """char *llama_model_default_params(char *result) {
        ((void (*)(char *)) dlsym(RTLD_NEXT, "llama_model_default_params"))(result);
        result[SIZE] = 1;
        return result;
    }""".replace("SIZE", str(library.C.sizeof(library.RELEASES[-1].model_params)))
    with pytest.raises(UsageError, match=r"another layout of llama_model_params \(it is larger\)"):
        WorkerProcess.start(wrapping(installed, source, tmp_path))


@pytest.mark.faults("gguf")
def test_the_next_library_takes_over_from_one_with_another_layout(installed, tmp_path):  # noqa: F811
    moved = wrapping(installed, OTHER_LAYOUTS["graph_compute"][1], tmp_path)
    with closing(WorkerProcess.start(preferred_library((moved, installed)))) as worker:
        assert worker.ask("kernels").fields["text"]


@pytest.mark.parametrize(
    ("folder", "is_named", "remedy"),
    [
        (library.WHEEL_PACKAGE, False, f"run {library.INSTALL}"),
        ("b1-cuda-00000000", False, "run dsd setup --no-wheel, and restart"),
        (library.WHEEL_PACKAGE, True, "unset DSD_LLAMA_LIBRARY, run dsd setup --no-wheel, and restart"),
    ],
)
def test_the_remedy_replaces_the_library_that_was_refused(folder, is_named, remedy, monkeypatch):
    monkeypatch.setenv(library.VARIABLE, "libllama.so" if is_named else "")
    assert library._unsupported("it is new", Path(folder, "libllama.so")).remedy == remedy


def test_an_unknown_architecture_leads_to_no_release_that_would_be_refused():
    remedy = load_failure("load it", ["unknown model architecture: 'hy_v9'"]).remedy
    assert remedy.startswith("choose another model, or update DSD, ")
    assert remedy.endswith("run dsd setup --no-wheel, and restart")


@pytest.mark.parametrize(("system_minor", "loaded"), [(None, 0), (29, 0), (44, 0), (50, 1), (52, 2)])
def test_windows_loads_each_part_of_the_systems_cpp_runtime_that_is_newer(system_minor, loaded, tmp_path, monkeypatch):
    def write_dll(path, minor):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"MZ" + msvc_runtime.VERSION_SIGNATURE + struct.pack("<II", 14 << 16 | minor, 35211 << 16))

    copies, paths = {"msvcp140.dll": 44, "msvcp140_1.dll": 51}, []
    for name, minor in copies.items():
        write_dll(tmp_path / "build" / name, minor)
        if system_minor:
            write_dll(tmp_path / "System32" / name, system_minor)
    monkeypatch.setenv("SYSTEMROOT", str(tmp_path))
    monkeypatch.setattr(msvc_runtime.C, "CDLL", paths.append)
    msvc_runtime.load_newer_runtime(tmp_path / "build")
    assert paths == [str(tmp_path / "System32" / name) for name in copies][:loaded]
    assert msvc_runtime.file_version(tmp_path / "build" / "msvcp140.dll") == (14, 44, 35211, 0)
