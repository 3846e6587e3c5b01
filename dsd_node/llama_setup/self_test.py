"""The self-test of a GPU: the toy model, split into three spans there, must agree with the whole model on the CPU.

`doctor` runs it on the library in use. `setup` runs this module as a child process, on a library that is not yet in use.
"""

import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np

import dsd_node
from dsd_core import toy_model
from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_core.backends.llama_cpp.native import library
from dsd_core.errors import DsdError, PeerLost
from dsd_core.model.interface import Runtime, TreeRows, compute_alone
from dsd_node.cut_check import TOLERANCE, relative_error, run_spans
from dsd_node.llama_setup.build_status import NO_DEVICE, load_error

SAMPLE_GGUF = f"{toy_model.TARGET_NAME}:Q8_0"
"""A model that tests a llama.cpp device without a download."""
BATCH_ROWS = (1, 1, 2, 64)
TIMEOUT_SECONDS = 900.0
"""A driver may take minutes to compile a build's kernels on first use."""


@dataclass(frozen=True, slots=True)
class Outcome:
    passed: bool
    says: str
    is_faulty: bool = False
    """Whether the GPU computed wrong results or crashed, as opposed to being absent or full."""
    speedup: float = math.inf
    """The speed relative to the wheel. It is infinite if no wheel works on the same kind of device."""


def compare_with_cpu(device: str) -> Outcome:
    """Run the self-test on `device` of the library in use. Raises a DsdError if the library does not load."""
    path = preferred_library(library.candidates())
    if not (gpus := gpus_of(path)):
        return Outcome(False, load_error(path) or NO_DEVICE)
    listed = ", ".join(f"{gpu.name} is {gpu.description}" for gpu in gpus)
    try:
        model = find_model(SAMPLE_GGUF)
        runtime, layers = model.runtime(device), range(model.shape.num_layers)
        if device == "auto" and runtime.device == "cpu":  # Its driver misreports its memory.
            runtime = model.runtime(gpus[0].name)
        found = run_spans(runtime, [layers[:2], layers[2:-2], layers[-2:]])
        error = relative_error(found, run_spans(model.runtime("cpu"), [layers]))
        _run_growing_batches(runtime, layers)
    except DsdError as failure:
        has_crashed = any(isinstance(each, PeerLost) for each in (failure, failure.__cause__))
        return Outcome(False, f"{listed}; the self-test did not finish: {failure.cause}", is_faulty=has_crashed)
    says = f"{listed}; three spans of {SAMPLE_GGUF} on {runtime.device} differ from the whole on the CPU by {error:.1%}"
    return Outcome(error <= TOLERANCE, says, is_faulty=not error <= TOLERANCE)  # NaN is wrong too


def _run_growing_batches(runtime: Runtime, layers: range) -> None:
    """Run passes like those of a starting node. A driver may crash only when its buffers grow, or in one size's kernels."""
    with closing(runtime.load(layers)) as span:
        for rows in BATCH_ROWS:
            places = np.arange(rows, dtype=np.int64)
            with closing(span.reserve(rows)) as memory:
                compute_alone(span, TreeRows(memory, places + 1, places, places, (), places, None, range(rows)))


def run_in_child(path: Path, module: str = __name__, variables: Mapping[str, str] = {}) -> Outcome:
    """Run the self-test of `module` on the library at `path`, with further environment variables."""
    paths = [str(Path(dsd_node.__file__).parent.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {**os.environ, **variables, library.VARIABLE: str(path), "PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, "-P", "-m", module]
    try:
        done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        return Outcome(False, f"the self-test did not finish in {TIMEOUT_SECONDS:.0f} seconds")
    if done.returncode:
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return Outcome(False, f"the self-test ended with exit code {done.returncode}: {last_line}")
    return Outcome(**json.loads(done.stdout.splitlines()[-1]))


def report(test: Callable[[], Outcome]) -> None:
    """Run a self-test in the child process, and print its outcome for `run_in_child`."""
    try:
        outcome = test()
    except DsdError as error:  # Its advice is about DSD_LLAMA_LIBRARY, which the user has not set.
        outcome = Outcome(False, error.cause)
    print(json.dumps(asdict(outcome)))


if __name__ == "__main__":
    report(lambda: compare_with_cpu("auto"))
