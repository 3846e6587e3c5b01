"""Peak memory under a build of llama.cpp with a BLAS backend, like the macOS wheel. The weights are random.

From 32 rows on, that backend would expand the LM head to float32 and multiply by it, even in a span that has no use for it.
"""

import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import psutil
import pytest

from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp import source
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL
from dsd_engine.model.host_memory import MAX_HEADROOM_BYTES
from dsd_engine.model.interface import Taps, TreeRows, compute_alone
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.format import TensorShape, encode, lay_out
from tests.engine.llama_cpp.heads.tiny_heads import Gguf
from tests.engine.weights.gguf import tiny_models

PACKAGE = "llama.cpp=9222=cpu_mkl*"
MIB = 1 << 20
WIDTH, VOCABULARY = 1024, 151_936
"""The LM head of Qwen3-0.6B: 158 MiB in Q8_0, and 594 MiB in float32."""
Q8_0, Q8_0_BLOCK = 8, np.dtype([("scale", "<f2"), ("values", "i1", 32)])
PACKING_BYTES = 24 * MIB
"""The memory that MKL takes for its code and its packing buffers when it is first called."""
SCATTER_BYTES = 16 * MIB
"""How much the peak of one frame differs between workers. An expanded LM head would take 37 times as much."""
MAX_IDLE_BYTES = MAX_HEADROOM_BYTES // 12
"""Plans leave a worker's Python and libraries to their headroom, which the node and its other workers need too."""


@pytest.fixture(scope="module")
def blas_build(request):
    if sys.platform != "linux" or not shutil.which("micromamba"):
        pytest.skip("the BLAS build of llama.cpp is installed with micromamba, on Linux")
    prefix = request.config.cache.mkdir("llama-cpp-blas") / "environment"
    installed = prefix.with_name("installed")
    if not installed.exists():
        shutil.rmtree(prefix, ignore_errors=True)
        command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix), "--channel", "conda-forge", PACKAGE]
        done = subprocess.run(command, capture_output=True, text=True, timeout=900)
        if done.returncode:
            pytest.skip(f"micromamba cannot install {PACKAGE}: {done.stderr[-300:]}")
        installed.touch()
    assert (prefix / "lib/libggml-blas.so").exists()
    return prefix / "lib/libllama.so"


@pytest.fixture(scope="module", params=["qwen3", "qwen3-tied", "qwen35"])
def model(request, blas_build, tmp_path_factory):
    """Six small layers between an embedding and an LM head of real size."""
    pytest.importorskip("xllamacpp", reason="it writes the tiny models")
    family, _, tied = request.param.partition("-")
    folder = tmp_path_factory.mktemp(request.param)
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(library.VARIABLE, raising=False)  # llama.cpp 1.0 would add a tensor that the BLAS build does not know.
        small = Gguf.read(tiny_models.write(f"{family}-1024", folder / "small.gguf"))
    small = small.changed({"vocab_size": VOCABULARY}, {"output.weight": None} if tied else {})
    yield write_with_large_vocabulary(small, folder / "model.gguf")
    shutil.rmtree(folder)


def write_with_large_vocabulary(small, path):
    blocks = np.empty(WIDTH * VOCABULARY // 32, Q8_0_BLOCK)
    blocks["scale"], blocks["values"] = 1e-3, np.random.default_rng(0).integers(-127, 128, (len(blocks), 32), np.int8)
    outer = small.tensors.keys() & {"token_embd.weight", "output.weight"}
    shapes = {name: TensorShape(0, array.shape[::-1]) for name, array in small.tensors.items()}
    shapes |= dict.fromkeys(outer, TensorShape(Q8_0, (WIDTH, VOCABULARY)))
    layout = lay_out({key: encode(value) for key, value in small.metadata.items()}, shapes)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            file.write((blocks if name in outer else small.tensors[name]).tobytes())
        file.truncate(layout.nbytes)
    return path


@pytest.fixture
def runtime(blas_build, model, monkeypatch):
    monkeypatch.setenv(library.VARIABLE, str(blas_build))
    monkeypatch.setenv("VK_DRIVER_FILES", "/nonexistent")  # The build would load any Vulkan driver; Mesa takes 50 MiB.
    monkeypatch.setattr(span_files, "root", lambda: model.parent)
    return source.find(str(model)).runtime("cpu")


@pytest.fixture
def idle_bytes(runtime):
    """The resident memory of a worker that has opened the build, and holds no model."""
    with closing(WorkerProcess.start()) as worker:
        return psutil.Process(worker.pid).memory_info().rss


def compute(span, rows, taps=None):
    """Run one frame in which every row asks for logits."""
    places, states = np.arange(rows), np.random.default_rng(0).standard_normal((rows, WIDTH), np.float32)
    hidden = None if span.starts else HiddenStates(DType.FLOAT32, rows, WIDTH, states.tobytes())
    with closing(span.reserve(rows)) as memory:
        return compute_alone(span, TreeRows(memory, places + 1, places, places, (), places, hidden, range(rows), taps))


def peak_bytes(span, rows, taps):
    """Return the worker's peak resident memory during a frame."""
    process = Path(f"/proc/{span.context.worker.pid}")
    (process / "clear_refs").write_text("5")  # resets the peak
    compute(span, rows, taps)
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1])


@pytest.mark.parametrize(
    ("layers", "taps"),
    [(range(2), None), (range(2), Taps((1,))), (range(2, 4), Taps((3,))), (range(4, 6), None)],
    ids=["first", "first with taps", "middle with taps", "last"],
)
@pytest.mark.rotating
def test_a_span_stays_within_its_planned_memory_from_32_rows_on(runtime, idle_bytes, layers, taps):
    planned = runtime.size(4096).span_bytes(layers)
    with closing(runtime.load(layers)) as span:
        peaks = {rows: peak_bytes(span, rows, taps) for rows in (31, 32, 128)}
    print(f"planned {planned // MIB} MiB; idle {idle_bytes // MIB} MiB")
    print("peak MiB by rows:", {rows: peak // MIB for rows, peak in peaks.items()})
    assert peaks[32] - peaks[31] < PACKING_BYTES
    assert peaks[128] - idle_bytes < planned + PACKING_BYTES + SCATTER_BYTES
    assert idle_bytes < MAX_IDLE_BYTES


@pytest.mark.rotating
def test_blas_multiplies_in_the_layers_unless_the_span_is_deterministic(runtime):
    """Only BLAS changes a row's rounding from 32 rows on. A hybrid computes a prompt's tail in a pass of its own."""
    states, many = {}, 32 + PROMPT_TAIL
    for bound in (runtime, runtime.deterministic()):
        with closing(bound.load(range(2))) as span:
            states[bound.is_deterministic] = [compute(span, rows).hidden.only(range(31)).data for rows in (31, many)]
    assert states[False][0] != states[False][1]
    assert states[True][0] == states[True][1]
