"""Starts the processes of benchmarks and tests, and ends them with their block, whatever happens in it.

`stop` is the signal that ends a process, or None for one that ends with its input. Other options are those of `Popen`.
"""

import asyncio
import json
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from dsd_core.errors import DsdError

KILL = getattr(signal, "SIGKILL", signal.SIGTERM)
"""The signal that kills, which on Windows is SIGTERM."""
ENDS_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""This prefix lets Linux kill a command when the thread that has started it ends, even by SIGKILL."""
STOP_SECONDS = 120.0
"""A process that has not ended this long after `stop` is killed, and its block fails. A node may drain for 100 s."""
LAST_LINES = 3
"""The number of a log's last lines that an error shows."""


@contextmanager
def spawn(
    command: Sequence[str | Path], *, stop: int | None = signal.SIGTERM, **options: Any
) -> Iterator["subprocess.Popen[Any]"]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            try:
                if stop != KILL and process.poll() is None:  # The children of a killed one may keep its pipes open.
                    if stop:
                        process.send_signal(stop)
                    process.communicate(timeout=STOP_SECONDS)  # A full pipe would block it.
            finally:
                process.kill()


@asynccontextmanager
async def spawn_async(
    *command: str | Path, stop: int | None = signal.SIGTERM, **options: Any
) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield process
    finally:
        try:
            if stop:
                _send(process, stop)
            if process.stdin:
                process.stdin.close()
            await asyncio.wait_for(process.communicate(), STOP_SECONDS)
        finally:
            _send(process, KILL)


async def run_to_end(*command: str | Path, seconds: float | None = None, **options: Any) -> "subprocess.CompletedProcess[str]":
    """Run a command, and return its exit code and output. Raises TimeoutError after `seconds`."""
    async with spawn_async(*command, stop=KILL, stdout=subprocess.PIPE, **options) as process:
        output, errors = await asyncio.wait_for(process.communicate(), seconds)
        return subprocess.CompletedProcess(command, await process.wait(), output.decode(), (errors or b"").decode())


def how_it_ended(status: int) -> str:
    """Describe a process's return code, such as "exit status 1" or "signal SIGILL (exit status -4)"."""
    return f"signal {signal.Signals(-status).name} (exit status {status})" if status < 0 else f"exit status {status}"


def require_running(name: str, process: asyncio.subprocess.Process, log: Path | None = None) -> None:
    """Raise DsdError if the process has ended, with its exit status and the end of its `log`."""
    if process.returncode is None:
        return
    last_lines = log.read_text(errors="replace").strip().splitlines()[-LAST_LINES:] if log else []
    said = f"; its last lines are {last_lines}" if last_lines else ""
    raise DsdError(f"{name} has ended with {how_it_ended(process.returncode)}{said}")


class JsonProcess:
    """A process that answers each line of JSON with another during `async with`, and ends with its input."""

    def __init__(self, *command: object, **options: Any) -> None:
        self._running = spawn_async(*map(str, command), stop=None, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options)

    async def __aenter__(self) -> Self:
        self._process = await self._running.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._running.__aexit__(None, None, None)

    async def ask(self, request: object) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        return await self.read()

    async def read(self) -> Any:
        assert self._process.stdout is not None
        if not (line := await self._process.stdout.readline()):
            raise RuntimeError("a process has ended without an answer; see its error above")
        return json.loads(line)


def _send(process: asyncio.subprocess.Process, number: int) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError):
            process.send_signal(number)
