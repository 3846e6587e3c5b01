"""Compares a build with the wheel: a random model must give the same logits, and its passes are timed on both.

This is the self-test of a CPU build. A GPU build takes it too if the wheel has a GPU, as on a Mac.
`setup` runs this module as a child process, in which DSD_LLAMA_LIBRARY chooses the library of each worker that starts.
"""

import math
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from huggingface_hub import constants
from numpy.typing import NDArray

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.process import gpus_of
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.trials.random_model import LAYERS, write_random_model
from dsd_engine.loader.find import find_model
from dsd_engine.model.cpu_cores import THREADS_VARIABLE
from dsd_engine.model.interface import Model, Span, TreeRows, compute_alone
from dsd_engine.model.output_error import TOLERANCE, relative_error
from dsd_node.cut_check import run_spans
from dsd_node.llama_setup import self_test
from dsd_node.llama_setup.build_status import kernels_in_use
from dsd_node.llama_setup.self_test import Outcome

WIDTH = 2048
"""The hidden size of the random model, which then has 40 MB. Matrix products dominate its passes, as in real models."""
PREFILL_ROWS = 64
"""The fewest rows for which llama.cpp uses all of its prefill kernels."""
TIMING_SECONDS, MIN_ROUNDS, MAX_ROUNDS = 1.5, 3, 30
"""The time and the rounds for each size of pass. The libraries take turns, so that a changing load slows both."""
DEVICE_VARIABLE = "DSD_DEVICE"
"""The variable that tells the child process the device: cpu, or auto for each library's GPU."""


@dataclass(frozen=True, slots=True)
class _Contender:
    """The random model on one library, with one thread, whose time depends least on other programs."""

    span: Span
    logits: NDArray[np.float32]
    """The results of the test's passes, [rows, vocabulary]."""


def wheel_with_gpu() -> Path | None:
    """Return the first library in Python's environment that lists a GPU."""
    for path in library.packaged_libraries():
        with suppress(DsdError):
            if gpus_of(path):
                return path
    return None


def run_in_child(path: Path, device: str) -> Outcome:
    """Run the comparison on the library at `path`. The model and its spans stay out of the user's cache."""
    with tempfile.TemporaryDirectory(prefix="dsd-self-test-", ignore_cleanup_errors=True) as folder:
        return self_test.run_in_child(path, __name__, {"HF_HOME": folder, DEVICE_VARIABLE: device})


def compare_with_wheel(folder: Path, width: int = WIDTH, device: str = "cpu") -> Outcome:
    """Test the library in use, with a model that is written to `folder`. Raises a DsdError if it does not load, or crashes."""
    kernels, layers = kernels_in_use(), range(LAYERS)
    write_random_model(folder / "random.gguf", width)
    model = find_model(str(folder / "random.gguf"))
    with ExitStack() as spans:
        build, wheel = _load(model, library.find(), device, [layers[:1], layers[1:]], spans), None
        packaged = next(iter(library.packaged_libraries()), None) if device == "cpu" else wheel_with_gpu()
        with suppress(DsdError):  # The wheel needs AVX2 on x86-64.
            wheel = _load(model, packaged, device, [layers], spans) if packaged else None
        if wheel is None:
            is_finite = bool(np.isfinite(build.logits).all())
            return Outcome(is_finite, f"{kernels}; {'the bundled build fails' if is_finite else 'its logits are not finite'}")
        error = relative_error(build.logits, wheel.logits)
        if not error <= TOLERANCE:  # NaN is wrong too
            return Outcome(False, f"its logits differ from the bundled build's by {error:.0%} ({kernels})")
        prefill, decode = (_speedup(build.span, wheel.span, rows) for rows in (PREFILL_ROWS, 1))
    says = f"it prefills {prefill:.2f} and decodes {decode:.2f} times as fast as the bundled build"
    return Outcome(True, f"{kernels}; {says}" if device == "cpu" else says, speedup=math.sqrt(prefill * decode))


def _load(model: Model, path: Path, device: str, cuts: Sequence[range], spans: ExitStack) -> _Contender:
    """Run the test's passes on the library at `path`, over the spans `cuts` with all threads, and load the model for timing."""
    os.environ[library.VARIABLE] = str(path)
    os.environ.pop(THREADS_VARIABLE, None)
    runtime = model.runtime(device)
    logits = run_spans(runtime, cuts)
    os.environ[THREADS_VARIABLE] = "1"
    span = spans.enter_context(closing(runtime.load(range(LAYERS))))
    return _Contender(span, np.concatenate([logits, _run_pass(span, PREFILL_ROWS)[0]]))


def _speedup(span: Span, baseline: Span, rows: int) -> float:
    """Return the time of the baseline's fastest pass over `rows` rows, divided by that of the span's."""
    deadline, rounds = time.perf_counter() + TIMING_SECONDS, []
    for number in range(1, MAX_ROUNDS + 1):
        rounds.append([_run_pass(each, rows)[1] for each in (span, baseline)])
        if number >= MIN_ROUNDS and time.perf_counter() > deadline:
            break
    seconds, baseline_seconds = np.min(rounds, axis=0)
    return float(baseline_seconds / seconds)


def _run_pass(span: Span, rows: int) -> tuple[NDArray[np.float32], float]:
    """Return the last row's logits [1, vocabulary] after a pass over a new prompt, and the seconds that the pass took."""
    places = np.arange(rows, dtype=np.int64)
    with closing(span.reserve(PREFILL_ROWS)) as memory:
        started = time.perf_counter()
        output = compute_alone(span, TreeRows(memory, places + 1, places, places, (), places, None, [rows - 1]))
        seconds = time.perf_counter() - started
    assert output.scores is not None, "the whole model returns logits"
    return output.scores, seconds


if __name__ == "__main__":
    self_test.report(lambda: compare_with_wheel(Path(constants.HF_HOME), device=os.environ[DEVICE_VARIABLE]))
