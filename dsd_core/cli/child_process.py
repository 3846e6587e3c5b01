"""DSD commands as child processes, which drain on request and never outlive their parent.

The child's stdin is a pipe from the parent. A byte on it is a stop request, and its end means that the parent has died. That
needs neither signals nor a console, so it also works under the Windows Task Scheduler.
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from asyncio.subprocess import Process
from collections.abc import Mapping
from contextlib import suppress
from typing import IO, Any

from dsd_core.cli.stop_signals import stop_once

SUPERVISED_VARIABLE = "_DSD_SUPERVISED"

ORPHAN_SECONDS = 3.0
"""How long a child may drain after its parent has died: enough to leave the swarm, and to free its port for a restart."""

Stream = int | IO[Any] | None


async def start_child(
    module: str, *arguments: str, stdout: Stream = None, stderr: Stream = None, env: Mapping[str, str] | None = None
) -> Process:
    """Start `python -m module arguments`, with `env` added to the environment. The module must use `command.main`.

    The terminal's Ctrl-C does not reach the child, so the parent decides when it stops. Piped output is UTF-8.
    """
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *arguments,
        stdin=subprocess.PIPE,
        stdout=stdout,
        stderr=stderr,
        env={**os.environ, "PYTHONIOENCODING": "utf-8", **(env or {}), SUPERVISED_VARIABLE: "1"},
        creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        start_new_session=True,
    )  # fmt: skip


async def stop_child(child: Process, seconds: float) -> int:
    """Ask a child to drain and exit, and return its exit code. It is killed after `seconds`, or if this call is cancelled."""
    assert child.stdin is not None
    try:
        with suppress(ProcessLookupError, TimeoutError):
            if sys.platform == "win32":
                child.stdin.write(b"\n")
            elif child.returncode is None:
                child.send_signal(signal.SIGTERM)
            async with asyncio.timeout(seconds):
                await child.wait()
    finally:
        if child.returncode is None:
            with suppress(ProcessLookupError):
                child.kill()
        child.stdin.close()
    return await child.wait()


def watch_parent() -> bool:
    """Follow the parent's stop requests and death if `start_child` started this process, and return whether it did."""
    if os.environ.pop(SUPERVISED_VARIABLE, None) is None:
        return False
    # On Windows, loading a DLL can block while another thread reads the standard input, so the pipe moves elsewhere.
    pipe, nothing = os.dup(0), os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    threading.Thread(target=_follow, args=(pipe,), name="parent watcher", daemon=True).start()
    return True


def _follow(pipe: int) -> None:
    with suppress(OSError):
        while os.read(pipe, 1):
            stop_once()
    stop_once()
    time.sleep(ORPHAN_SECONDS)
    os._exit(1)
