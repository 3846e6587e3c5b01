"""`dsd-node setup` end to end, with real libraries from a local HTTPS server. Mesa's software Vulkan driver is the GPU.

The archives have the names and layout of llama.cpp's releases. NVIDIA's driver is a stub.
"""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

import psutil
import pytest

from dsd_engine.llama_cpp.ipc.messages import read
from testbed.processes import spawn
from tests.engine.llama_cpp.test_library_choice import compiled
from tests.faults.software_gpu import driver_environment, vulkan_libraries
from tests.node.llama_setup.release_server import CUDA, CUDART, VULKAN, release_server, tar_of

MODEL = "dsd-embedded:Q8_0"
RECENT_GLIBC = "import platform; platform.libc_ver = lambda *_, **__: ('glibc', '2.39')"
"""The imitated CUDA archives are compiled here, so they load with any glibc."""
NVIDIA_DRIVER = """
int cuInit(int flags) { return STATUS; }
int cuGetErrorString(int status, char **text) { *text = "no CUDA-capable device is detected"; return 0; }
int cuDriverGetVersion(int *version) { *version = 12080; return 0; }
int cuDeviceGetCount(int *count) { *count = 1; return 0; }
int cuDeviceGet(int *device, int index) { *device = index; return 0; }
int cuDeviceGetAttribute(int *value, int attribute, int device) { *value = attribute == 75 ? 8 : 9; return 0; }
"""
DRAFTER = """
import psutil
from dsd_engine.drafters.local import load_drafter
from dsd_engine.loader.find import find_model
from dsd_engine.model.compute_thread import ComputeThread
model = find_model("dsd-embedded:Q8_0")
drafter = load_drafter("dsd-embedded:Q8_0", model.tokenizer(), model.shape.vocab_size, ComputeThread("drafter"))
print([child.cmdline()[-1] for child in psutil.Process().children()])
"""


@pytest.fixture(scope="module")
def libraries(request):
    return vulkan_libraries(request.config.cache)


@pytest.fixture(scope="module")
def vulkan_archive(libraries):
    return tar_of(libraries, compression=0)


class Machine:
    """A machine without torch on which nvidia-smi suggests an NVIDIA GPU, if `has_gpu`. Only Vulkan works at first."""

    def __init__(self, folder, server, has_gpu=True):
        self.folder, self.server = folder, server
        self.builds = folder / "däta dir" / "dsd" / "llama.cpp"
        if has_gpu:
            (folder / "nvidia-smi").touch(0o755)
            self.install_nvidia_driver(status=100)
        (folder / "sitecustomize.py").write_text(RECENT_GLIBC)
        inherited = {name: value for name, value in os.environ.items() if name not in ("DSD_LLAMA_LIBRARY", "CONDA_PREFIX")}
        self.environment = inherited | server.environment | (driver_environment() if has_gpu else {}) | {
            "XDG_DATA_HOME": str(folder / "däta dir"),
            "PATH": f"{folder}:{os.environ['PATH']}",
            "LD_LIBRARY_PATH": str(folder),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")])),
        }  # fmt: skip

    def install_nvidia_driver(self, status=0):
        compiled(self.folder / "libcuda.so.1", NVIDIA_DRIVER.replace("STATUS", str(status)))

    def break_vulkan_driver(self):
        (self.folder / "libvulkan.so.1").write_text("an upgrade was interrupted")

    def record(self):
        return json.loads((self.builds / "installed.json").read_text())

    def run(self, module, *arguments, prefix=()):
        command = [*prefix, sys.executable, "-m", "tests.without_torch", module, *arguments]
        return subprocess.run(command, env=self.environment, input="", capture_output=True, text=True, timeout=300)

    def setup(self, *options):
        done = self.run("dsd_node", "setup", "--yes", *options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def gpu_findings(self):
        done = self.run("dsd_node", "doctor", "--json", "--listen", "127.0.0.1:0", "--no-port-mapping", "--model", MODEL)
        assert done.returncode == 0, done.stdout + done.stderr
        return [(each["level"], each["says"]) for each in json.loads(done.stdout)["findings"] if each["subject"] == "GPU"]

    @contextmanager
    def node(self, *further):
        """Yield a function that generates from a node, the library in its worker, and its lines about the GPU."""
        options = ["--model", MODEL, "--listen", "127.0.0.1:0", "--no-lan", "--json", *further]
        command = [sys.executable, "-m", "tests.without_torch", "dsd_node", "start", *options]
        log = self.folder / "node.log"
        with log.open("w") as errors, spawn(command, env=self.environment, stdout=PIPE, stderr=errors) as node:
            ready = next((event for event in map(json.loads, node.stdout) if event["event"] == "ready"), None)
            assert ready, log.read_text()

            def generate():
                options = ["--join", ready["join"], "--drafter", "ngram", "--max-new-tokens", "4"]
                done = self.run("dsd_client", "generate", *options, "Question:")
                assert (done.returncode, bool(done.stdout.strip())) == (0, True), done.stderr

            library = psutil.Process(node.pid).children()[-1].cmdline()[-1]
            yield generate, Path(library), [line for line in log.read_text().splitlines() if "dsd setup" in line]


@pytest.fixture
def machine(vulkan_archive, tmp_path):
    with release_server(tmp_path) as server:
        server.archives = {VULKAN: vulkan_archive}
        yield Machine(tmp_path, server)


def cuda_archives(libraries, folder, *, with_cudart):
    """Return a CUDA build whose backend gets all of its functions from libcudart.so.12, which is the Vulkan backend."""
    cudart = compiled(folder / "stub", "", "-Wl,-soname,libcudart.so.12")
    backend = compiled(folder / "backend", "", cudart, "-Wl,-rpath,$ORIGIN").read_bytes()
    build = {name: content for name, content in libraries.items() if name != "libggml-vulkan.so"}
    runtime = {"libcudart.so.12": libraries["libggml-vulkan.so"]} if with_cudart else {}
    return {CUDA: tar_of(build | {"libggml-cuda.so": backend}, compression=0), CUDART: tar_of(runtime, "cudart/", 0)}


def test_a_node_moves_to_the_gpu_and_back_to_the_cpu_when_the_driver_breaks(machine):
    with machine.node() as (_, library, warnings):
        assert "xllamacpp" in library.name
        assert ["the NVIDIA GPU is unused" in line for line in warnings] == [True]

    output = machine.setup()
    assert "NVIDIA's driver does not load (no CUDA-capable device is detected)" in output
    assert (machine.server.downloads, "Installed: vulkan is llvmpipe" in output) == ([VULKAN], True)
    [(level, says)] = machine.gpu_findings()
    assert (level, "on vulkan differ" in says) == ("ok", True)
    with machine.node() as (generate, library, warnings):
        assert (library.parent, warnings) == (machine.builds / machine.record()["directory"], [])
        generate()
    drafter = subprocess.run([sys.executable, "-c", DRAFTER], env=machine.environment, capture_output=True, text=True)
    assert str(library) in drafter.stdout, drafter.stderr

    machine.break_vulkan_driver()
    with machine.node() as (generate, _, warnings):
        assert ["libvulkan.so.1: file too short" in line for line in warnings] == [True]
        generate()
    [(level, says)] = machine.gpu_findings()
    assert (level, "libvulkan.so.1: file too short" in says) == ("warning", True)


def test_an_upgrade_keeps_the_build_that_a_running_node_uses(machine, libraries):
    machine.setup()
    (machine.builds / "installed.json").write_text(json.dumps(machine.record() | {"tag": "b1"}))
    machine.install_nvidia_driver()
    machine.server.archives |= cuda_archives(libraries, machine.folder, with_cudart=True)
    with machine.node() as (generate, library, warnings):
        assert ["the GPU build is llama.cpp b1" in line for line in warnings] == [True]
        assert "keeps an earlier build" in machine.setup()
        assert (machine.record()["backend"], library.exists()) == ("cuda", True)
        generate()

    machine.environment["DSD_LLAMA_LIBRARY"] = str(library)
    with machine.node() as (_, named, _):
        assert named == library
    machine.setup("--backend", "cpu")
    assert not any(path.is_dir() for path in machine.builds.iterdir())


@pytest.mark.parametrize(
    ("fault", "code", "cause"),
    [
        ("no cudart", 1, "libcudart.so.12: cannot open shared object file"),
        ("no driver", 1, "the driver is missing, or lists no GPU"),
        ("no CPU backend", 1, "libggml-cpu-x64.so: file too short"),
        ("crash", 1, "llama.cpp ended"),
        ("full disk", 18, "File too large"),
    ],
)
def test_a_build_that_fails_is_one_line_and_is_not_installed(fault, code, cause, machine, libraries):
    backend, prefix = "vulkan", []
    match fault:
        case "no cudart":
            backend = "cuda"
            machine.install_nvidia_driver()
            machine.server.archives = cuda_archives(libraries, machine.folder, with_cudart=False)
        case "no driver":
            machine.environment["VK_ICD_FILENAMES"] = str(machine.folder / "missing.json")
        case "no CPU backend":
            others = {name: content for name, content in libraries.items() if "ggml-cpu" not in name}
            machine.server.archives[VULKAN] = tar_of(others | {"libggml-cpu-x64.so": b""}, compression=0)
        case "crash":
            source = "void abort(void); void *ggml_backend_init(void) { abort(); }"
            crashing = compiled(machine.folder / "crashing", source).read_bytes()
            machine.server.archives[VULKAN] = tar_of(libraries | {"libggml-vulkan.so": crashing}, compression=0)
        case "full disk":
            prefix = ["prlimit", "--fsize=1000000"]
            machine.server.handle_error = lambda *arguments: None  # the client hangs up
    done = machine.run("dsd_node", "setup", "--yes", "--backend", backend, prefix=prefix)
    [line] = done.stderr.splitlines()
    assert (done.returncode, cause in line) == (code, True), line
    assert [path.name for path in machine.builds.iterdir()] == ["setup.lock"]


def test_backends_in_the_working_directory_are_never_loaded(libraries, tmp_path):
    build = tmp_path / "build"
    build.mkdir()
    for name, content in libraries.items():
        (build / name).symlink_to(content) if isinstance(content, str) else (build / name).write_bytes(content)
    compiled(tmp_path / "libggml-cpu.so", "void abort(void); void *ggml_backend_init(void) { abort(); }")
    command = [sys.executable, "-m", "dsd_engine.llama_cpp.worker", str(build / "libllama.so")]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
    with spawn(command, stop=None, cwd=tmp_path, env=environment, stdin=PIPE, stdout=PIPE) as worker:
        assert read(worker.stdout).kind == "ready"
