"""Grades HumanEval by running its tests on a completion. Only `--execute` leads here: the product never runs a model's code.

bubblewrap gives each program its own namespaces: no network, no other process, and of the files only the system's and Python's,
read-only.
"""

import re
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from dsd_core.errors import UsageError

CPU_SECONDS = 3
"""The time limit of HumanEval's own harness. As CPU time, it does not depend on the host's load."""
WALL_SECONDS = 30.0
"""Ends a program that waits instead of computing."""
MEMORY_BYTES = 512 * 2**20
SYSTEM_FOLDERS = ("/usr", "/lib", "/lib64", "/etc/ld.so.cache")

# A program that exits early prints no mark, and its own output cannot fill the pipe.
_RUNNER = """
import os, resource, sys
mark, seconds, memory = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
program, result = sys.stdin.read(), os.dup(1)
os.dup2(2, 1)
for limit, value in (resource.RLIMIT_CPU, seconds), (resource.RLIMIT_AS, memory), (resource.RLIMIT_FSIZE, 0):
    resource.setrlimit(limit, (value, value))
resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
exec(program, {"__name__": "completion"})
os.write(result, mark.encode())
"""


def function_body(completion: str) -> str:
    """Return a completion up to its first line that is not indented."""
    return re.split(r"\n(?=\S)", completion, maxsplit=1)[0]


def passes_tests(problem: Mapping[str, str], completion: str) -> bool:
    """Return whether the completion of a problem's prompt passes its tests. Raises UsageError."""
    if not problem.keys() >= {"prompt", "test", "entry_point"}:
        raise UsageError("a HumanEval problem has no tests; use the file that its authors publish")
    function = problem["prompt"].rstrip() + function_body(completion)
    return runs_to_its_end(f"{function}\n{problem['test']}\ncheck({problem['entry_point']})\n")


def require_sandbox() -> None:
    """Raise UsageError unless programs can be isolated. Otherwise every completion would count as wrong."""
    if shutil.which("bwrap") is None or not runs_to_its_end("import hashlib, math"):
        raise UsageError("--execute cannot isolate the completions; install bubblewrap, on a Linux that allows user namespaces")


def runs_to_its_end(program: str, wall_seconds: float = WALL_SECONDS) -> bool:
    """Run a Python program in the sandbox, and return whether its last statement succeeded."""
    mark, python = secrets.token_hex(), Path(sys.executable).resolve()
    command = ["bwrap", "--unshare-all", "--die-with-parent", "--new-session", "--clearenv", "--cap-drop", "ALL"]
    for path in (*SYSTEM_FOLDERS, sys.base_prefix, str(python)):
        command += ["--ro-bind-try", path, path]
    command += ["--remount-ro", "/", str(python), "-I", "-S", "-X", "utf8", "-c", _RUNNER]
    command += [mark, str(CPU_SECONDS), str(MEMORY_BYTES)]
    try:
        ended = subprocess.run(
            command,
            input=program.encode(),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=wall_seconds,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return False
    return ended.stdout == mark.encode()
