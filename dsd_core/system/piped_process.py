"""Starts and ends a module of this package in a process of its own, which talks through its standard streams."""

import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import dsd_core

if sys.platform == "win32":
    from dsd_core.system.windows import kernel

PIPE_BUFFER_BYTES = 1 << 16
VENV_HAS_LAUNCHER = sys.platform == "win32"
"""There, a venv's python.exe runs the interpreter as its child, which ends only some time after that launcher."""
OVERRIDES = {"PYTHONIOENCODING": "utf-8", "GGML_CUDA_GRAPH_OPT": "0"}
"""The variables that the user's cannot change.

With the second, CUDA computes Q, K and V on three streams. A catch-up pass ends before they join, which aborts the worker.
"""


def spawn(module: str, *arguments: str, stderr: int, defaults: Mapping[str, str]) -> "subprocess.Popen[bytes]":
    """Run `python -m module` from the same copy of DSD. `defaults` are environment variables that the user's may override."""
    paths = [str(Path(dsd_core.__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    interpreter, venv = _interpreter()
    process = subprocess.Popen(
        [interpreter, "-P", "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
        bufsize=PIPE_BUFFER_BYTES,
        env={**defaults, **os.environ, **venv, **OVERRIDES, "PYTHONPATH": os.pathsep.join(paths)},
        # It must not get the terminal's Ctrl-C, nor die with its console while the node drains. The first option gives it a
        # hidden console of its own on Windows, and the second detaches it elsewhere.
        creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
        start_new_session=True,
    )
    if sys.platform == "win32":
        with suppress(OSError):  # It then still exits when it next reads its input.
            kernel.kill_at_exit(process.pid)
    return process


def _interpreter() -> tuple[str, dict[str, str]]:
    """Return the interpreter's own file, and the environment that puts it into this venv. `multiprocessing` does the same."""
    base = getattr(sys, "_base_executable", "")
    if VENV_HAS_LAUNCHER and base and base != sys.executable:
        return base, {"__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, {}


def kill(process: "subprocess.Popen[bytes]") -> None:
    """Kill a process, wait for it, and close its input and output. Doing so twice is harmless."""
    process.kill()
    process.wait()
    for stream in filter(None, (process.stdin, process.stdout)):
        with suppress(OSError):  # buffered input can no longer be flushed
            stream.close()
