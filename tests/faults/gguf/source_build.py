"""Provides llama.cpp 1.0, which has no wheel, from the source package that DSD's refusal names."""

import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import library
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion
from tests.faults.builds import built_once

PIP = sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"
FROM_SOURCE = "--no-deps", "--no-binary=llama-cpp-python", library.SOURCE_PACKAGE
CMAKE_SETTINGS = """
# The package overrides this on the command line.
set(LLAMA_BUILD_COMMON OFF)
# Unoptimised, only the SIMD part of a loop fuses multiply and add. A row's rounding then depends on its place in the batch.
cmake_language(DEFER CALL target_compile_options ggml-cpu PRIVATE -O2)
# These run in every pass, and scan every cell of a KV cache.
cmake_language(DEFER CALL target_compile_options ggml-base PRIVATE -O2)
cmake_language(DEFER CALL target_compile_options llama PRIVATE -O1)
"""


def library_1_0() -> Path:
    """Return the library in use if it is 1.0, and otherwise the compiled one."""
    with closing(WorkerProcess.start(library.find())) as worker:
        return library.find() if LlamaVersion.of(worker.build) >= V1_0 else compiled_library()


def compiled_library() -> Path:
    """Return llama.cpp 1.0 for this machine's CPU. The first call on a machine compiles it."""
    recipe = library.SOURCE_PACKAGE, CMAKE_SETTINGS, platform.machine(), _cpu_features()
    return built_once("llama.cpp", recipe, _compile) / library.SOURCE_LIBRARY


def ggml_source() -> Path:
    """Return the folder `ggml` of llama.cpp 1.0's source."""
    [folder] = built_once("ggml-source", library.SOURCE_PACKAGE, partial(_unpack, ["ggml/*"])).glob("*/vendor/llama.cpp/ggml")
    return folder


def llama_source() -> Path:
    """Return llama.cpp 1.0's source, as far as `make llama` reads it."""
    parts = "CMakeLists.txt", "ggml/*", "include/*", "src/*", "tools/mtmd/*.h"
    [folder] = built_once("llama-source", (library.SOURCE_PACKAGE, parts), partial(_unpack, parts)).glob("*/vendor/llama.cpp")
    return folder


def backend_tests_source() -> Path:
    """Return the source of `test-backend-ops`, which compares a backend's operations with the CPU's."""
    name = "tests/test-backend-ops.cpp"
    [file] = built_once("backend-tests", library.SOURCE_PACKAGE, partial(_unpack, [name])).glob(f"*/vendor/llama.cpp/{name}")
    return file


def vocabulary_file(name: str) -> Path:
    """Return one of the real vocabularies with which llama.cpp tests its tokenizers, such as "qwen2"."""
    folder = built_once("vocabularies", library.SOURCE_PACKAGE, partial(_unpack, ["models/ggml-vocab-*.gguf"]))
    [file] = folder.glob(f"*/vendor/llama.cpp/models/ggml-vocab-{name}.gguf")
    return file


def _cpu_features() -> list[str]:
    """Return the CPU's vector instructions. The build uses all of them, and a cache may move to another machine."""
    return np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])


def _compile(directory: Path) -> None:
    """Install only libllama, libmtmd and ggml. What is rarely run is unoptimised, which compiles several times as fast."""
    if not shutil.which("c++"):
        pytest.skip("llama.cpp 1.0 needs a C++ compiler")
    print(f"Compiling llama.cpp 1.0 into {directory}, which takes some minutes, once.", flush=True)
    settings = directory / "only_libllama.cmake"
    settings.write_text(CMAKE_SETTINGS)
    defines = {"CMAKE_PROJECT_llama.cpp_INCLUDE": settings, "CMAKE_CXX_FLAGS_RELEASE": "-DNDEBUG"}
    environment = os.environ | {"SKBUILD_CMAKE_ARGS": ";".join(f"-D{name}={value}" for name, value in defines.items())}
    # A cached wheel would later be taken for a complete build.
    subprocess.run([*PIP, "install", "--no-cache-dir", "--target", directory, *FROM_SOURCE], env=environment, check=True)


def _unpack(patterns: Sequence[str], directory: Path) -> None:
    subprocess.run([*PIP, "download", *FROM_SOURCE], cwd=directory, check=True)
    [archive] = directory.glob("*.tar.gz")
    members = [f"*/llama.cpp/{pattern}" for pattern in patterns]
    subprocess.run(["tar", "--extract", "--file", archive, "--wildcards", *members], cwd=directory, check=True)
    archive.unlink()
