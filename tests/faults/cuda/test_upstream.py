"""`make llama` tries a release's CUDA backend on the emulated card."""

import shutil

from filelock import FileLock

from dsd_engine.llama_cpp.native.release_lock import PATH
from tests.faults.cuda.cuda_build import WORKSHOP
from tests.faults.gguf.source_build import compiled_library, ggml_source, llama_source
from tests.faults.gguf.test_upstream import change, check, failures_in
from tests.upstream.cuda import cuda_failures


def test_the_release_in_use_compiles_and_passes_the_self_test(backend, tmp_path):
    """The build takes the objects that `backend` has compiled."""
    with FileLock(WORKSHOP.with_suffix(".lock")):
        assert cuda_failures(ggml_source(), compiled_library(), WORKSHOP, tmp_path, {"HF_HOME": str(tmp_path)}) == []


def test_a_call_that_the_emulator_lacks_is_named(backend, tmp_path):
    source, lock = shutil.copytree(llama_source(), tmp_path / "source"), shutil.copyfile(PATH, tmp_path / "lock.json")
    change(source, "ggml/src/ggml-cuda/common.cuh", "#pragma once", "#pragma once\nstatic int called = cudaNewCall();")
    code, lines = check(lock, "--source", source, "--library", compiled_library(), "--families", "llama")
    [failure] = failures_in(lines)
    assert (code, failure.startswith("CUDA: it does not compile for the emulated card")) == (1, True)
    assert any("undeclared identifier 'cudaNewCall'" in line for line in lines)
