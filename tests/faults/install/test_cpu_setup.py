"""`dsd-node setup` on a machine without a GPU, with an archive of llama.cpp 1.0 that is built from its source package.

Which library is faster depends on the machine and its load, so only a build that sleeps is judged by its speed.
"""

import json
import sys

import pytest

from dsd_engine.llama_cpp.native.installed_build import RELEASE_TAGS
from dsd_node.llama_setup.hardware import gpu_vendors
from tests.engine.llama_cpp.test_layout_check import OTHER_LAYOUTS
from tests.engine.llama_cpp.test_library_choice import compiled
from tests.engine.weights.gguf.small_model import METADATA, write_model
from tests.faults.gguf.source_build import library_1_0
from tests.faults.install.test_setup import MODEL, Machine
from tests.node.llama_setup.release_server import CPU, release_server, tar_of
from tests.tiers import NOT_APPLICABLE

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or bool(gpu_vendors()), reason=f"{NOT_APPLICABLE}this needs Linux without a GPU"
)

WRAPPER = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
typedef struct { int rows; void *arrays[6]; } Batch;
int llama_decode(void *context, Batch batch) {
    BEFORE_PASS
    return ((int (*)(void *, Batch)) dlsym(RTLD_NEXT, "llama_decode"))(context, batch);
}
float *llama_get_logits(void *context) {
    float *logits = ((float *(*)(void *)) dlsym(RTLD_NEXT, "llama_get_logits"))(context);
    AFTER_PASS
    return logits;
}
"""
"""A library that is the real one, but for two statements."""
FAULTS = {
    "crashes": ("__builtin_trap();", "", "llama.cpp ended"),
    "computes wrongly": ("", "for (int i = 0; i < 128; i++) logits[i] = 0;", "its logits differ from the bundled build's by"),
    "is slow": ("usleep(batch.rows == 1 ? 1000000 : 0);", "", "it is over a tenth slower than the bundled build"),
}


@pytest.fixture(scope="module")
def built():
    return library_1_0()


@pytest.fixture(scope="module")
def libraries(built):
    files = built.parent.glob("lib*.so*")
    return {path.name: path.readlink().name if path.is_symlink() else path.read_bytes() for path in files}


@pytest.fixture
def machine(tmp_path):
    with release_server(tmp_path) as server:
        yield Machine(tmp_path, server, has_gpu=False)


def findings(machine, *subjects):
    done = machine.run("dsd_node", "doctor", "--json", "--listen", "127.0.0.1:0", "--no-port-mapping", "--model", MODEL)
    return [(each["level"], each["says"]) for each in json.loads(done.stdout)["findings"] if each["subject"] in subjects]


def test_the_doctors_name_the_fallback_of_a_stopped_and_of_a_running_node(machine):
    note = "is the fallback for llama.cpp 1.0, so concurrent long conversations slow each other down; `dsd setup`"
    [(level, says)] = findings(machine, "llama.cpp")
    assert (level, note in says) == ("note", True)
    assert "so the newest architectures do not load" in machine.run("dsd_launcher", "doctor").stdout
    directory = f"--data-dir={machine.folder / 'node'}"
    with machine.node(directory) as (generate, _, _):
        generate()
        for program in ("dsd_node", "dsd_launcher"):
            printed = machine.run(program, "doctor", directory).stdout
            assert ("serving layers" in printed, note in printed) == (True, True), printed


def test_a_node_uses_the_build_until_it_no_longer_loads(machine, libraries, tmp_path):
    metadata = {key.replace("llama.", "deepseek41."): value for key, value in METADATA.items()}
    newest = write_model(tmp_path / "new.gguf", {**metadata, "general.architecture": "deepseek41"})
    plan = "dsd_node", "plan", "--model", str(newest)
    assert "need llama.cpp 1.0; run dsd setup --no-wheel" in machine.run(*plan).stderr

    machine.server.archives = {CPU: tar_of(libraries, compression=0)}
    assert "times as fast as the bundled build. Nodes and clients use it" in machine.setup("--no-wheel")
    assert "need llama.cpp 1.0" not in machine.run(*plan).stderr
    [(level, says)] = findings(machine, "libraries", "llama.cpp")
    assert (level, "kernels with AVX" in says, f"1.0.0-dev ({RELEASE_TAGS[0]}, cpu)" in says) == ("ok", True, True)
    with machine.node() as (generate, library, warnings):
        assert (library.parent, warnings) == (machine.builds / machine.record()["directory"], [])
        generate()

    library.resolve().write_text("damaged")
    with machine.node() as (_, library, warnings):
        assert "xllamacpp" in library.name
        assert ["the bundled build is in use" in line and "file too short" in line for line in warnings] == [True]
    [(level, says)] = findings(machine, "libraries")
    assert (level, "xllamacpp" in says) == ("warning", True)


def test_a_build_with_another_layout_is_refused_and_the_wheel_stays(machine, built, libraries, tmp_path):
    moved = compiled(tmp_path / "moved", OTHER_LAYOUTS["graph_compute"][1], built, "-Wl,-rpath,$ORIGIN")
    machine.server.archives = {CPU: tar_of(libraries | {"libllama.so": moved.read_bytes()}, compression=0)}
    line = machine.setup().splitlines()[-1]
    assert line.endswith("another layout of ggml_backend, which is not a supported release. The bundled build stays in use.")
    assert [path.name for path in machine.builds.iterdir()] == ["setup.lock"]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_bad_build_leaves_the_wheel_in_use_with_one_line(fault, machine, built, libraries, tmp_path):
    before, after, cause = FAULTS[fault]
    source = WRAPPER.replace("BEFORE_PASS", before).replace("AFTER_PASS", after)
    wrapper = compiled(tmp_path / "wrapper", source, built, "-Wl,-rpath,$ORIGIN")
    machine.server.archives = {CPU: tar_of(libraries | {"libllama.so": wrapper.read_bytes()}, compression=0)}
    *_, testing, line = machine.setup().splitlines()
    assert testing.startswith("Testing it")
    assert line.startswith(f"The cpu build is not installed: {cause}")
    assert [path.name for path in machine.builds.iterdir()] == ["setup.lock"]
