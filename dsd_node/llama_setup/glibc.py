"""Refuses the archives that this system's glibc cannot load, and says how else to get such a build."""

import sysconfig
from pathlib import Path

from dsd_core.system.install_command import install_command
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.installed_build import LIBRARY_NAME, SETUP
from dsd_node.llama_setup import hardware
from dsd_node.llama_setup.errors import GlibcTooOld, NoArchiveLoads
from dsd_node.llama_setup.release import Target

ARCHIVE_GLIBC = (2, 38)
"""The oldest glibc for the archives that llama.cpp builds on Ubuntu 24.04: those for CUDA, and all for Arm."""
CUDA_WHEEL_GLIBC = (2, 35)
"""The oldest glibc for the wheel's CUDA build, which is built on Ubuntu 22.04."""
CUDA_WHEEL_INDEX = "https://xorbitsai.github.io/xllamacpp/whl/cu128"
"""The index that xllamacpp's README names for CUDA 12.8, which supports more GPUs and drivers than CUDA 13."""
COMPILE = 'compile llama.cpp, as "Compiling llama.cpp" in docs/GPUS.md describes'
CMAKE_OPTIONS = {"cuda": "-DGGML_CUDA=on", "vulkan": "-DGGML_VULKAN=on", "rocm": "-DGGML_HIP=on"}


def require_for_arm(target: Target, backend: str) -> None:
    """Raise NoArchiveLoads on an Arm system that is too old. The CUDA wheel is no remedy: generic builds fail on a Jetson."""
    glibc = hardware.glibc_version()
    if target.processor == "arm64" and glibc and glibc < ARCHIVE_GLIBC:
        raise NoArchiveLoads(_describe("Arm", glibc), _compile_with_command(backend))


def require_for_cuda() -> None:
    """Raise GlibcTooOld, with another way to get a CUDA build, if the archives would not load."""
    glibc = hardware.glibc_version()
    if glibc is None or glibc >= ARCHIVE_GLIBC:
        return
    if glibc < CUDA_WHEEL_GLIBC:
        raise GlibcTooOld(_describe("CUDA", glibc), _compile_with_command("cuda"))
    command = install_command("--force-reinstall", "--no-deps", "--index-url", CUDA_WHEEL_INDEX, library.REQUIREMENT)
    remedy = f"replace the bundled build by its CUDA variant with `{command}` and run `{SETUP} --backend auto`"
    raise GlibcTooOld(_describe("CUDA", glibc), remedy, COMPILE)


def _describe(archives: str, glibc: hardware.Version) -> str:
    needed, present = (".".join(map(str, version)) for version in (ARCHIVE_GLIBC, glibc))
    return f"llama.cpp's {archives} archives need glibc {needed}, and this system has {present}"


def _compile_with_command(backend: str) -> str:
    command = install_command(library.SOURCE_PACKAGE)
    if backend in CMAKE_OPTIONS:
        command = f"CMAKE_ARGS={CMAKE_OPTIONS[backend]} {command}"
    compiled = Path(sysconfig.get_path("platlib"), "llama_cpp", "lib", LIBRARY_NAME)
    return f"{COMPILE}: run `{command}`, and set {library.VARIABLE} to {compiled}"
