"""Compiles a release's CUDA backend for the emulated card, and runs DSD's self-test of a GPU on it."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from dsd_engine.llama_cpp.native import library
from dsd_node.llama_setup import self_test
from testbed.emulation.cuda import build
from tests.releases import ROOT


def why_not_tried(ggml: Path) -> str:
    """Return what is missing to emulate the card, or "" if nothing is. `ggml` is that folder of the source."""
    if not (ggml / "src" / "ggml-cuda").is_dir():
        return "this source lacks it"
    if not build.has_cpu_flag("avx2"):
        return "the emulated card needs Linux on x86-64 with AVX2"
    return "" if shutil.which(build.COMPILER) else f"the emulated card needs {build.COMPILER}"


def cuda_failures(ggml: Path, llama_cpp: Path, workshop: Path, folder: Path, environment: Mapping[str, str]) -> list[str]:
    """The paths are those of `build.build`, and the self-test gets the further variables in `environment`."""
    try:
        backend = build.build(ggml, llama_cpp, workshop, folder)
    except subprocess.CalledProcessError:
        return ["it does not compile for the emulated card; add what the errors above name to testbed/emulation/cuda/"]
    variables = {**os.environ, **environment, library.VARIABLE: str(backend)}
    done = subprocess.run([sys.executable, "-m", self_test.__name__], cwd=ROOT, env=variables, stdout=subprocess.PIPE)
    if done.returncode:
        return [f"the self-test ended with exit code {done.returncode}"]
    outcome = self_test.Outcome(**json.loads(done.stdout.splitlines()[-1]))
    return [outcome.says] if outcome.is_faulty or not outcome.passed else []
