"""The self-test of a GPU: what a node does there while it serves must agree with the CPU (`gpu_check/`).

`doctor` runs it on the library in use. `setup` runs this module as a child process, on a library that is not yet in use.
"""

import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import dsd_node
from dsd_core.errors import DsdError, PeerLost
from dsd_engine.gpu_check.serving_check import DeviceFault, GraphFault, HeadFault, StepFault, check_serving
from dsd_engine.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.installed_build import SETUP
from dsd_node.llama_setup.build_status import NO_DEVICE, load_error

TIMEOUT_SECONDS = 900.0
"""A driver may take minutes to compile a build's kernels on first use."""

WAYS_OUT = {
    DeviceFault: "use --device cpu",
    HeadFault: "pass --draft-head off",
    StepFault: "accept slower drafts",
    GraphFault: "accept slower passes",
}


@dataclass(frozen=True, slots=True)
class Outcome:
    passed: bool
    """Whether nodes can use the build. That is so even if its draft heads or graph keys are faulty, since both are optional."""
    says: str
    is_faulty: bool = False
    """Whether the GPU computed wrong results or crashed, as opposed to being absent or full."""
    speedup: float = math.inf
    """The speed relative to the wheel. It is infinite if no wheel works on the same kind of device."""
    remedy: str = ""
    """The advice for a faulty GPU."""


def compare_with_cpu(device: str) -> Outcome:
    """Run the self-test on `device` of the library in use. Raises a DsdError if the library does not load."""
    path = preferred_library(library.candidates())
    if not (gpus := gpus_of(path)):
        return Outcome(False, load_error(path) or NO_DEVICE)
    listed = ", ".join(f"{gpu.name} is {gpu.description}" for gpu in gpus)
    try:
        tested, error = check_serving(device, fallback=gpus[0].name)
    except DeviceFault as fault:
        is_usable = isinstance(fault, HeadFault | GraphFault)
        remedy = f"update the driver and run {SETUP}, or {WAYS_OUT[type(fault)]}"
        return Outcome(is_usable, f"{listed}; in the self-test, {fault.cause}", is_faulty=True, remedy=remedy)
    except DsdError as failure:  # A crash here is one of the CPU's reference, so the build itself is broken.
        has_crashed = any(isinstance(each, PeerLost) for each in (failure, failure.__cause__))
        says = f"{listed}; the self-test did not finish: {failure.cause}"
        return Outcome(False, says, is_faulty=has_crashed, remedy=f"run {SETUP} for another build")
    return Outcome(True, f"{listed}; the self-test on {tested} differs from the CPU by at most {error:.1%}")


def judge_build() -> Outcome:
    """Run the self-test for `setup`, which has advice of its own only for a build that it rejects."""
    outcome = compare_with_cpu("auto")
    if outcome.passed and outcome.is_faulty:
        return replace(outcome, says=f"{outcome.says}; {outcome.remedy}")
    return outcome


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
    report(judge_build)
