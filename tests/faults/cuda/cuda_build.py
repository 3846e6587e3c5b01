"""Provides llama.cpp 1.0 with its CUDA backend compiled for the CPU. The first call on a machine takes some minutes."""

import shutil
import subprocess
from pathlib import Path

import pytest
from filelock import FileLock

from testbed.emulation.cuda import build
from tests.faults.builds import BUILDS, built_once
from tests.faults.gguf.source_build import backend_tests_source, compiled_library, ggml_source
from tests.tiers import NOT_APPLICABLE

WORKSHOP = BUILDS / "ggml-cuda-objects"


def cuda_library() -> Path:
    """Return the library for DSD_LLAMA_LIBRARY."""
    if not build.has_cpu_flag("avx2"):
        pytest.skip(NOT_APPLICABLE + "the emulated CUDA card needs Linux on x86-64 with AVX2")
    if not shutil.which(build.COMPILER):
        pytest.skip(f"the emulated CUDA card needs {build.COMPILER}")
    ggml, llama_cpp = ggml_source(), compiled_library()

    def link(directory):
        with FileLock(WORKSHOP.with_suffix(".lock")):
            build.build(ggml, llama_cpp, WORKSHOP, directory)

    return built_once("ggml-cuda", (ggml, llama_cpp, [path.read_text() for path in build.own_files()]), link) / build.LIBRARY


def backend_tests() -> Path:
    """Return llama.cpp's program `test-backend-ops`. It finds the card if LD_PRELOAD names `cuda_library()`."""
    source, ggml, libraries = backend_tests_source(), ggml_source(), compiled_library().parent

    def compile_program(directory):
        linked = *libraries.glob("libggml*.so"), f"-Wl,-rpath,{libraries}"
        command = build.COMPILER, "-w", f"-I{ggml / 'include'}", source, *linked, "-o", directory / source.stem
        subprocess.run(command, check=True)

    return built_once("test-backend-ops", (source, libraries), compile_program) / source.stem
