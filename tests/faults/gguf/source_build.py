"""Provides llama.cpp 1.0, which has no wheel, from the source package that DSD's refusal names."""

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from dsd_core.backends.llama_cpp.ipc.process import WorkerProcess
from dsd_core.backends.llama_cpp.native import library
from tests.faults.clients.installation import cached

CMAKE_SETTINGS = """
# The package overrides this on the command line.
set(LLAMA_BUILD_COMMON OFF)
# Unoptimised, only the SIMD part of a loop fuses multiply and add. A row's rounding then depends on its place in the batch.
cmake_language(DEFER CALL target_compile_options ggml-cpu PRIVATE -O2)
"""


def library_1_0(cache: pytest.Cache) -> Path:
    """Return the library in use if it is 1.0. Otherwise compile one, once for pytest's cache."""
    with closing(WorkerProcess.start(library.find())) as worker:
        if worker.quirks.has_1_0_architectures:
            return library.find()
    return cached(_compile, [library.SOURCE_PACKAGE], cache) / library.SOURCE_LIBRARY


def _compile(packages: Sequence[str], directory: Path) -> None:
    """Install only libllama and ggml. All C++ but the kernels is unoptimised, which compiles several times as fast."""
    settings = directory / "only_libllama.cmake"
    settings.write_text(CMAKE_SETTINGS)
    defines = {"CMAKE_PROJECT_llama.cpp_INCLUDE": settings, "LLAVA_BUILD": "OFF", "CMAKE_CXX_FLAGS_RELEASE": "-DNDEBUG"}
    environment = os.environ | {"SKBUILD_CMAKE_ARGS": ";".join(f"-D{name}={value}" for name, value in defines.items())}
    # A cached wheel would later be taken for a complete build.
    options = ["--quiet", "--no-deps", "--no-cache-dir", "--no-binary=llama-cpp-python", "--target", directory]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *packages], env=environment, check=True)
