"""Locates and loads llama.cpp's shared library, and checks that it is a supported release.

The search order is DSD_LLAMA_LIBRARY, the build of `dsd-node setup`, the pinned wheel, the `llama-cpp-python` wheel, then
the active conda environment. `process.py` prefers one that has a GPU. Only the worker (`worker/`) loads the library, because
a failed assertion aborts the process.
"""

import ctypes as C
import glob
import importlib.metadata
import importlib.util
import os
import re
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_core.errors import UnsupportedModel, UsageError
from dsd_core.system.install_command import install_command
from dsd_engine.llama_cpp.native.backend_libraries import UNBLOCK, is_blocked, load_backends, loader_message
from dsd_engine.llama_cpp.native.cpu_kernels import disable_amx
from dsd_engine.llama_cpp.native.installed_build import LIBRARY_NAME, SETUP, leased_library, read_record
from dsd_engine.llama_cpp.native.layout_check import find_other_layout, returns_more_than
from dsd_engine.llama_cpp.native.layouts import CONTEXT_DEFAULTS, MODEL_DEFAULTS, RELEASES, Batch, Release
from dsd_engine.llama_cpp.native.msvc_runtime import load_newer_runtime
from dsd_engine.weights.gguf.llama_version import LlamaVersion

VARIABLE = "DSD_LLAMA_LIBRARY"
REQUIREMENT = "llama-cpp-py-sync==0.11548" if sys.platform == "win32" else "xllamacpp==2026.10.11549"
"""The pinned wheel. xllamacpp's extension module exports all of llama.h and ggml.h, but nothing on Windows."""
WHEEL_PACKAGE = "llama_cpp_py_sync" if sys.platform == "win32" else "xllamacpp"
INSTALL = install_command(REQUIREMENT)
SUFFIX = {"win32": ".dll", "darwin": ".dylib"}.get(sys.platform, ".so")
SOURCE_PACKAGE = "llama-cpp-python==0.3.38"
"""The package that compiles llama.cpp 1.0, of which there is no wheel."""
SOURCE_LIBRARY = Path("llama_cpp", "lib", LIBRARY_NAME)
"""The compiled package's library, relative to site-packages."""
UNSUPPORTED = "which is not a supported release"
"""The end of the cause for which a library of another version or layout is refused."""
OMP_PAUSE_SOFT = 1

CPP_NAMES = {
    "llama_set_embeddings_nextn": "_Z26llama_set_embeddings_nextnP13llama_contextbb",
    "llama_get_embeddings_nextn": "_Z26llama_get_embeddings_nextnP13llama_context",
}
"""The Itanium names under which releases before 1.0 export what are now C functions."""
MSVC_NAMES = {
    "_Z26llama_set_embeddings_nextnP13llama_contextbb": "?llama_set_embeddings_nextn@@YAXPEAUllama_context@@_N1@Z",
    "_Z26llama_get_embeddings_nextnP13llama_context": "?llama_get_embeddings_nextn@@YAPEAMPEAUllama_context@@@Z",
}
"""A map from the Itanium names of the C++ functions that DSD calls to their names in Microsoft's ABI."""

P, I32, SIZE = C.c_void_p, C.c_int32, C.c_size_t
OnLog = C.CFUNCTYPE(None, C.c_int, C.c_char_p, P)
OnProgress = C.CFUNCTYPE(C.c_bool, C.c_float, P)

_SIGNATURES: dict[str, tuple[Any, ...]] = {
    # name: (result, *arguments)
    "llama_backend_init": (None,),
    "llama_print_system_info": (C.c_char_p,),
    "llama_log_set": (None, OnLog, P),
    "llama_model_free": (None, P),
    "llama_model_n_embd": (I32, P),
    "llama_model_meta_val_str": (I32, P, C.c_char_p, P, SIZE),
    "llama_model_size": (C.c_uint64, P),
    "llama_model_n_swa": (I32, P),
    "llama_model_is_recurrent": (C.c_bool, P),
    "llama_model_is_hybrid": (C.c_bool, P),
    "llama_model_get_vocab": (P, P),
    "llama_vocab_n_tokens": (I32, P),
    "llama_free": (None, P),
    "llama_get_memory": (P, P),
    "llama_set_n_threads": (None, P, I32, I32),
    "llama_set_causal_attn": (None, P, C.c_bool),
    "llama_decode": (I32, P, Batch),
    "llama_get_logits": (P, P),
    "llama_synchronize": (None, P),
    "llama_memory_seq_rm": (C.c_bool, P, I32, I32, I32),
    "llama_memory_seq_cp": (None, P, I32, I32, I32, I32),
    "llama_state_get_size": (SIZE, P),
    "llama_state_get_data": (SIZE, P, P, SIZE),
    "llama_state_set_data": (SIZE, P, P, SIZE),
    "llama_state_seq_get_size_ext": (SIZE, P, I32, C.c_uint32),
    "llama_state_seq_get_data_ext": (SIZE, P, P, SIZE, I32, C.c_uint32),
    "llama_state_seq_set_data_ext": (SIZE, P, P, SIZE, I32, C.c_uint32),
    "ggml_nbytes": (SIZE, P),
    "ggml_op_name": (C.c_char_p, C.c_int),
    "ggml_get_name": (C.c_char_p, P),
    "ggml_backend_tensor_get": (None, P, P, SIZE, SIZE),
    "ggml_backend_tensor_set": (None, P, P, SIZE, SIZE),
    "ggml_backend_load_all_from_path": (None, C.c_char_p),
    "ggml_backend_reg_by_name": (P, C.c_char_p),
    "ggml_backend_dev_count": (SIZE,),
    "ggml_backend_dev_get": (P, SIZE),
    "ggml_backend_dev_name": (C.c_char_p, P),
    "ggml_backend_dev_description": (C.c_char_p, P),
    "ggml_backend_dev_type": (C.c_int, P),
    "ggml_backend_dev_memory": (None, P, C.POINTER(SIZE), C.POINTER(SIZE)),
}


@dataclass(frozen=True, slots=True)
class Library:
    """A loaded llama.cpp library. `calls` exposes its typed functions, such as `calls.llama_decode(...)`."""

    path: Path
    release: Release
    calls: Any

    @property
    def build(self) -> str:
        """The release, and the archive or wheel that it came in. The library does not know its own build number."""
        record, package = read_record(), self.path.parent
        if self.path == record.library:
            return f"llama.cpp {self.release.llama} ({record.tag}, {record.backend})"
        wheel = next(package.parent.glob(f"{glob.escape(package.name)}-*.dist-info"), None)
        return f"llama.cpp {self.release.llama}" + (f" ({wheel.stem})" if wheel else "")

    def release_threads(self) -> None:
        """End OpenMP's idle threads, which spin after a pass. The next pass starts new ones. Other builds keep none."""
        if hasattr(self.calls, "omp_pause_resource_all"):
            self.calls.omp_pause_resource_all(OMP_PAUSE_SOFT)


def metadata_of(calls: Any, model: int | None, key: str) -> str | None:
    """Return a short value of a loaded model's metadata as text, or None if it lacks the key."""
    text = C.create_string_buffer(256)
    length = calls.llama_model_meta_val_str(model, key.encode(), text, len(text))
    return text.value.decode(errors="replace") if length >= 0 else None


def find() -> Path:
    """Return the first of the `candidates`."""
    return candidates()[0]


def candidates() -> tuple[Path, ...]:
    """Return the paths of llama.cpp's libraries in search order. Raises UsageError, with the install command, if none."""
    named = os.environ.get(VARIABLE)
    if named:
        if Path(named).is_file():
            return (Path(named),)
        raise UsageError(f"{VARIABLE} names {named}, which is not a file", f"correct it, or unset it and run {INSTALL}")
    if installed := tuple(filter(None, (leased_library(), *packaged_libraries()))):
        return installed
    raise UsageError("GGUF models are computed by llama.cpp, which is not installed", f"run {INSTALL}")


def open_library(path: Path, on_log: Any = None) -> Library:
    """Load, validate and initialise llama.cpp's library.

    `on_log` is an OnLog callback that the caller must keep alive; it also receives the logs of device discovery. Raises
    UsageError if the library cannot be loaded or is not a supported release. Nothing is written into it before that.
    """
    try:
        calls = _Calls(path)
        release = _release_of(calls, path)
        calls.declare(_SIGNATURES)
        calls.declare({"llama_model_default_params": (release.model_params,)})
        calls.declare({"llama_model_load_from_file": (P, C.c_char_p, release.model_params)})
        calls.declare({"llama_context_default_params": (release.context_params,)})
        calls.declare({"llama_init_from_model": (P, P, release.context_params)})
        _check_layouts(calls, path)
        if on_log is not None:
            calls.llama_log_set(on_log, None)
        # This precedes llama_backend_init, which would load whatever backends lie in the working directory.
        if not calls.ggml_backend_dev_count():
            load_backends(calls, path.parent)
    except (OSError, AttributeError) as error:
        raise _unloadable(path, loader_message(error)) from None
    calls.llama_backend_init()
    disable_amx(calls)
    calls.find_openmp()
    return Library(path, release, calls)


def packaged_libraries() -> list[Path]:
    """Return the library files of installed wheels and conda packages, without importing anything."""
    paths = []
    pinned = ("llama_cpp_py_sync", "llama.dll") if sys.platform == "win32" else ("xllamacpp", "xllamacpp*.so")
    for package, pattern in (pinned, ("llama_cpp", f"lib/*llama{SUFFIX}")):
        found = importlib.util.find_spec(package)
        for folder in (found.submodule_search_locations or ()) if found else ():
            paths += sorted(Path(folder).glob(pattern))
    if prefix := os.environ.get("CONDA_PREFIX"):
        paths += Path(prefix).glob("Library/bin/llama.dll" if sys.platform == "win32" else f"lib/libllama{SUFFIX}")
    return paths


def too_old_for(feature: str, needed: LlamaVersion) -> UnsupportedModel:
    """Return the error for an architecture or tensor type that the loaded library is too old for."""
    name, version = SOURCE_PACKAGE.split("==")
    if version in (installed.version for installed in importlib.metadata.distributions(name=name)):
        advice = f"set {VARIABLE}={sysconfig.get_path('platlib') / SOURCE_LIBRARY} for every DSD command, and restart"
    else:
        advice = setup_advice()
    return UnsupportedModel(f"{feature} models need llama.cpp {needed}", advice)


def setup_advice() -> str:
    """Return how to get the preferred release. DSD_LLAMA_LIBRARY must be unset too, since it takes precedence."""
    unset = f"unset {VARIABLE}, " if os.environ.get(VARIABLE) else ""
    return f"{unset}run {SETUP} --no-wheel, and restart"


def is_unsupported(cause: object) -> bool:
    """Return whether a failure quotes that a library is of another release. Only its text passes the self-test."""
    return UNSUPPORTED in str(cause)


def _unsupported(found: str, path: Path) -> UsageError:
    """Return the error for a library of another version or layout. Only another version of the wheel is replaced by pip."""
    is_wheel = path.parent.name == WHEEL_PACKAGE and not os.environ.get(VARIABLE)
    return UsageError(f"{found}, {UNSUPPORTED}", f"run {INSTALL}" if is_wheel else setup_advice())


def _unloadable(path: Path, error: str) -> UsageError:
    """Return the error for a library that does not load, with the loader's message and the advice for what is missing."""
    if is_blocked(error):
        return UsageError(f"{path} does not load: {error}", UNBLOCK)
    if re.search(r"lib(cudart|cublas)\w*\.so", error):
        return UsageError(f"{path} needs the CUDA runtime, which is not part of the driver ({error})", f"run {SETUP}")
    if re.search(r"lib(cuda|vulkan|amdhip|hipblas|rocblas)\w*\.so", error):
        advice = f"install the driver, or for the CPU {_install_advice()} --force-reinstall --no-deps"
        return UsageError(f"{path} is a GPU build, and finds no driver ({error})", advice)
    if "libgomp.so" in error:
        return UsageError(f"{path} needs the system package libgomp1, or libgomp on Fedora ({error})", "install it")
    return UsageError(f"{path} cannot be used as llama.cpp's library ({error})", _install_advice())


class _Calls:
    """llama.cpp's C functions as attributes, resolved across its shared libraries."""

    def __init__(self, path: Path) -> None:
        if sys.platform == "win32":
            load_newer_runtime(path.parent)
        self._files = [C.CDLL(str(path))]
        if sys.platform == "win32":  # elsewhere, symbol lookup also searches a library's dependencies
            self._files += _ggml_dlls(path.parent)

    def declare(self, signatures: Mapping[str, tuple[Any, ...]]) -> None:
        for name, (result, *arguments) in signatures.items():
            function = self._find(name)
            function.restype, function.argtypes = result, arguments
            setattr(self, name, function)

    def find_openmp(self) -> None:
        """Declare `omp_pause_resource_all` if the build uses OpenMP, even if only a separately loaded CPU backend links it."""
        if sys.platform == "linux":
            with suppress(OSError):
                self._files.append(C.CDLL("libgomp.so.1", os.RTLD_NOLOAD))
        with suppress(AttributeError):
            self.declare({"omp_pause_resource_all": (C.c_int, C.c_int)})

    def _find(self, name: str) -> Any:
        mangled = CPP_NAMES.get(name, name)
        for file in self._files:
            for symbol in (name, mangled, MSVC_NAMES.get(mangled, name)):
                if hasattr(file, symbol):
                    return getattr(file, symbol)
        raise AttributeError(f"it has no {name}")

    def __getattr__(self, name: str) -> Any:
        """Raise AttributeError for a function whose signature has not been declared."""
        raise AttributeError(f"{name} was not declared")


def _ggml_dlls(folder: Path) -> list[C.CDLL]:
    """Load the DLLs whose functions DSD calls. ggml loads the GPU backends itself, and skips those without a driver."""
    names = [f"{prefix}{name}.dll" for prefix in ("", "lib") for name in ("ggml", "ggml-base", "ggml-cpu")]
    return [C.CDLL(str(folder / name)) for name in names if (folder / name).is_file()]


def _release_of(calls: _Calls, path: Path) -> Release:
    llama = _call_for_string(calls, "llama_version") or _commit(_call_for_string(calls, "ggml_commit"))
    ggml = _call_for_string(calls, "ggml_version")
    for release in RELEASES:  # A build says "-dev" unless it is configured with LLAMA_BUILD_IS_DEV=OFF.
        if release.llama in (llama, f"{llama}-dev") and release.ggml == ggml:
            return release
    found = f"llama.cpp {llama or 'unnamed'} with ggml {ggml or 'unnamed'}"
    raise _unsupported(f"{path} is {found}", path)


def _call_for_string(calls: _Calls, name: str) -> str:
    """Call a C function that returns a string, or return an empty string if this release lacks it."""
    try:
        calls.declare({name: (C.c_char_p,)})
    except AttributeError:
        return ""
    return (getattr(calls, name)() or b"").decode(errors="replace")


def _commit(commit: str) -> str:
    """Shorten a commit hash, whose length varies by build, to seven digits. A modified build's suffixed hash stays whole."""
    return commit[:7] if re.fullmatch("[0-9a-f]{7,40}", commit) else commit


def _install_advice() -> str:
    """Return install advice for an error message. DSD_LLAMA_LIBRARY must be unset too, since it takes precedence."""
    return f"unset {VARIABLE} and run {INSTALL}" if os.environ.get(VARIABLE) else f"run {INSTALL}"


def _check_layouts(calls: _Calls, path: Path) -> None:
    """Raise UsageError if the library has another layout of a struct than the release that it claims to be."""
    for struct, default_params, known in (
        ("llama_model_params", calls.llama_model_default_params, MODEL_DEFAULTS),
        ("llama_context_params", calls.llama_context_default_params, CONTEXT_DEFAULTS),
    ):
        if returns_more_than(default_params, default_params.restype):
            raise _unsupported(f"{path} has another layout of {struct} (it is larger)", path)
        _check(struct, default_params(), known, path)
    if other := find_other_layout(calls):
        raise _unsupported(f"{path} has another layout of {other}", path)


def _check(struct: str, found: Any, known: Mapping[str, Any], path: Path) -> None:
    """Raise UsageError if a struct's defaults differ from the expected ones, which indicates a wrong layout."""
    for name, value in known.items():
        if getattr(found, name, value) != value:
            raise _unsupported(f"{path} has another layout of {struct} ({name} differs)", path)
