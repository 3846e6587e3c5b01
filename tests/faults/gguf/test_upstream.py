"""`make llama` passes llama.cpp 1.0, and names each fault of a changed copy. A loopback server stands in for GitHub."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dsd_core.errors import UsageError
from dsd_engine import llama_cpp
from dsd_engine.llama_cpp.native import linked_stream
from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.llama_cpp.native.release_lock import LOCK, PATH, read_lock
from dsd_engine.llama_cpp.worker.expert_cache import COUNTS
from dsd_engine.llama_cpp.worker.silent_failures import FAILED_COMMAND_BUFFER
from tests.engine.llama_cpp.test_layout_check import wrapping
from tests.faults.gguf.source_build import library_1_0, llama_source
from tests.node.llama_setup.release_server import release_server, tar_of
from tests.node.llama_setup.test_release import NAMES
from tests.releases import ROOT
from tests.upstream import probes
from tests.upstream.probes import layout_failures
from tests.upstream.source import Source

NEXT_TAG = "b99999"
NEXT_VERSION = 'const char *llama_version(void) { return "1.99.0-dev"; }'
BACKEND_HEADER = "ggml/src/ggml-backend-impl.h"
COMPUTE, PLAN_COMPUTE = "(*graph_compute)     (", "(*graph_plan_compute)("


@pytest.fixture
def source(tmp_path):
    """A copy of llama.cpp 1.0's source, without the kernels."""
    kernels = shutil.ignore_patterns("ggml-cuda", "ggml-opencl", "ggml-sycl", "ggml-vulkan", "ggml-hexagon", "ggml-cpu")
    return shutil.copytree(llama_source(), tmp_path / "source", ignore=kernels)


@pytest.fixture
def lock(tmp_path):
    return shutil.copyfile(PATH, tmp_path / "lock.json")


@pytest.fixture
def server(tmp_path, source):
    """The server publishes the copy and the real library under the next tag."""
    files = library_1_0().parent.glob("lib*.so*")
    libraries = {path.name: path.readlink().name if path.is_symlink() else path.read_bytes() for path in files}
    with release_server(tmp_path) as server:
        server.archives = {name.replace("b1", NEXT_TAG): name.encode() for name in [*NAMES, "llama-b1-ui.tar.gz"]}
        server.archives[f"llama-{NEXT_TAG}-bin-ubuntu-x64.tar.gz"] = tar_of(libraries, compression=0)
        texts = {str(path.relative_to(source)): path.read_bytes() for path in source.rglob("*") if path.is_file()}
        server.source = tar_of(texts, compression=0)
        yield server


def change(source, path, old, new):
    text = (source / path).read_text()
    assert old in text
    (source / path).write_text(text.replace(old, new))


def check(lock, *arguments, environment=None):
    """Return the exit code and the lines of the output."""
    command = [sys.executable, "-m", "tests.upstream", "--lock", lock, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | (environment or {}), capture_output=True, text=True)
    print(done.stdout, done.stderr)
    return done.returncode, (done.stdout + done.stderr).splitlines()


def failures_in(lines):
    return [line.removeprefix("FAILED ") for line in lines if line.startswith("FAILED ")]


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="not applicable: the stand-in has only that CPU archive")
def test_a_tag_that_passes_is_locked_with_its_archives(server, lock):
    code, lines = check(lock, "--tag", NEXT_TAG, environment=server.environment)
    assert (code, "New architectures: none" in lines) == (0, True)
    written, listed = read_lock(lock), json.loads(server.listing(NEXT_TAG))["assets"]
    assert (written.tag, written.architectures) == (NEXT_TAG, LOCK.architectures)
    expected = {each["name"]: {"size": each["size"], "sha256": each["digest"].removeprefix("sha256:")} for each in listed}
    del expected[f"llama-{NEXT_TAG}-ui.tar.gz"]
    assert written.archives == expected


def test_a_tag_without_one_of_the_builds_is_not_locked(server, lock):
    del server.archives[gone := f"llama-{NEXT_TAG}-bin-win-vulkan-x64.zip"]
    options = "--tag", NEXT_TAG, "--library", library_1_0(), "--families", "llama"
    code, lines = check(lock, *options, environment=server.environment)
    assert (code, failures_in(lines)) == (1, [f"archives: llama.cpp {NEXT_TAG} has no {gone}"])
    assert lock.read_bytes() == PATH.read_bytes()


def test_bad_input_is_refused_in_one_line(server, lock, tmp_path):
    server.missing, server.source = {"b0"}, server.source[:9000]
    for arguments, cause in (
        ((), "no release is named"),
        (("--source", tmp_path), "has no include/llama.h"),
        (("--tag", "b0"), "llama.cpp has no release b0"),
        (("--tag", NEXT_TAG), f"the source of {NEXT_TAG} is damaged"),
    ):
        code, [line] = check(lock, *arguments, environment=server.environment)
        assert (code, cause in line) == (2, True)


def test_a_moved_field_is_reported_before_any_build(source, lock):
    change(source, "include/llama.h", "uint32_t n_ctx; ", "uint32_t inserted; uint32_t n_ctx; ")
    code, lines = check(lock, "--source", source)
    assert (code, lines[-1].endswith("No library was loaded, because DSD would corrupt its memory.")) == (1, True)
    assert "layout: the offset of llama_context_params.n_ctx is 4, and DSD assumes 0" in failures_in(lines)
    assert lock.read_bytes() == PATH.read_bytes()


def test_each_kind_of_change_to_the_headers_is_named(source):
    for old, new in ((COMPUTE, "(*swapped)("), (PLAN_COMPUTE, COMPUTE), ("(*offload_op)", "(*wants_op)")):
        change(source, BACKEND_HEADER, old, new)
    change(source, "ggml/src/ggml-backend.cpp", "    int inputs_capacity;\n    // graph", "    long more[2];\n    // graph")
    change(source, "ggml/include/ggml.h", "#define GGML_MAX_SRC            10", "#define GGML_MAX_SRC 12")
    change(source, "include/llama.h", "llama_synchronize(struct", "llama_synchronize(int timeout, struct")
    change(source, "include/llama.h", " llama_encode(", " llama_run_encoder(")
    change(source, "include/llama.h", " moe_cache_cpu_share;", " moe_cache_host_share;")
    change(source, "ggml/include/ggml-backend.h", "const char * device_id;", "size_t inserted; const char * device_id;")
    assert set(layout_failures(Source(source))) == {
        "llama_context_params.moe_cache_cpu_share is gone",
        "the offset of ggml_backend_dev_props.device_id is 48, and DSD assumes 40",
        "the slot of ggml_backend.iface.graph_compute is 12, and DSD assumes 13",
        "ggml_backend_device.iface.offload_op is gone",
        "the offset of ggml_backend_sched_split.n_inputs from graph is -24, and DSD assumes -8",
        "the value of GGML_MAX_SRC is 12, and DSD assumes 10",
        "the size of ggml_tensor.src is 96, and DSD assumes 80",
        "the offset of ggml_tensor.view_src is 248, and DSD assumes 232",
        "the offset of ggml_tensor.view_offs is 256, and DSD assumes 240",
        "the offset of ggml_tensor.data is 264, and DSD assumes 248",
        "the argument count of llama_synchronize is 2, and DSD assumes 1",
        "llama_encode is gone",
    }


def test_every_struct_that_dsd_declares_is_probed(monkeypatch):
    probed = {linked_stream._CookieFunctions}  # It is the C library's.
    monkeypatch.setattr(probes, "_fields", lambda struct, layout, members: probed.add(layout) or ())
    probes.all_probes(RELEASES[-1])
    files = Path(llama_cpp.__file__).parent.rglob("*.py")
    declared = {(file.stem, name) for file in files for name in re.findall(r"class (\w+)\(.*Structure\)", file.read_text())}
    assert ("private_abi", "Graph") in declared
    assert declared - {(layout.__module__.rpartition(".")[2], layout.__name__) for layout in probed} == set()


@pytest.mark.skipif(not shutil.which("cmake"), reason="needs cmake")
def test_a_failed_compilation_is_reported_by_its_error_and_not_by_earlier_warnings(source, tmp_path):
    warning = "long " * 100
    script = f'cmake_minimum_required(VERSION 3.14)\nmessage(WARNING "{warning}")\nmessage(FATAL_ERROR "no toolkit")'
    (source / "CMakeLists.txt").write_text(script)
    with pytest.raises(UsageError, match=r"does not compile \(CMake Error .* no toolkit"):
        Source(source).build(tmp_path)


def test_a_renamed_tensor_architecture_and_log_line_are_named(source):
    for file in (source / "src").rglob("*.cpp"):
        file.write_text(file.read_text().replace('"result_output"', '"logits"').replace('"qwen3moe"', '"qwen3_moe"'))
    change(source, "ggml/src/ggml-metal/ggml-metal-context.m", 'ERROR("%s: error: command', 'WARN("%s: error: command')
    change(source, "src/llama-moe-cache.cpp", "uploaded = %.2f MiB", "uploaded = %.2f GiB")
    assert list(Source(source).missing_names()) == [
        "these architectures are missing: qwen3moe",
        "no graph tensor is named result_output",
        f"no GGML_LOG_ERROR in ggml/src/ggml-metal matches {FAILED_COMMAND_BUFFER.pattern.decode()}",
        f"no LLAMA_LOG_INFO in src matches {COUNTS.pattern.decode()}",
    ]


def test_an_unlisted_release_is_tested_but_not_locked(source, lock, tmp_path):
    change(source, "CMakeLists.txt", "set(LLAMA_VERSION_MINOR 0)", "set(LLAMA_VERSION_MINOR 99)")
    change(source, "src/llama-arch.cpp", "{ LLM_ARCH_CLIP, ", '{ LLM_ARCH_NEW, "newcomer" },\n{ LLM_ARCH_CLIP, ')
    code, lines = check(lock, "--source", source, "--library", library_1_0(), "--families", "llama")
    assert (code, lines[-1].endswith("is llama.cpp 1.0.0-dev with ggml 1.0.0; name a build of this source")) == (2, True)

    built = wrapping(library_1_0(), NEXT_VERSION, tmp_path)
    code, lines = check(lock, "--source", source, "--library", built, "--families", "qwen35")
    assert (code, "New architectures: newcomer" in lines, "lacks '1.99.0-dev' with ggml" in lines[-1]) == (0, True, True)
    assert lock.read_bytes() == PATH.read_bytes()


def test_a_library_that_rolls_back_wrongly_and_rebuilds_its_graphs_fails(source, lock, tmp_path):
    removes_too_much = """int llama_memory_seq_rm(void *memory, int sequence, int start, int stop) {
        int (*real)(void *, int, int, int) = dlsym(RTLD_NEXT, "llama_memory_seq_rm");
        return real(memory, sequence, start > 1 ? 0 : start, stop) & 1;
    }"""
    options = "--library", wrapping(library_1_0(), removes_too_much, tmp_path), "--families", "llama", "qwen35"
    code, lines = check(lock, "--source", source, *options, environment={"LLAMA_GRAPH_REUSE_DISABLE": "1"})
    failures = failures_in(lines)
    assert (code, failures[0]) == (1, "llama: only 0 of 6 equal passes reuse their graph")
    assert failures[1].startswith("llama: rejected drafts change the logits by")
    assert any(failure.startswith("qwen35: ") and "reuse" not in failure for failure in failures)
