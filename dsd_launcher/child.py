"""One run of a child process, with its JSON events and log records."""

import asyncio
import json
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dsd_core.cli.child_process import start_child, stop_child
from dsd_core.cli.settings import UNDER_DSD_VARIABLE
from dsd_core.cli.stop_signals import DRAIN_SECONDS
from dsd_core.system.tasks import cancel_all, first_of

STOP_SECONDS = DRAIN_SECONDS + 10.0
"""How long a child gets to stop before it is killed. After its drain, a node writes the last of its prefix cache."""
ABORT_SECONDS = 2.0
"""How long it gets after a second Ctrl-C or a closed terminal: enough to tell its peers that it leaves."""
OUTPUT_SECONDS = 1.0
"""How long to keep reading after a child's exit. A process that it started may still hold the pipes."""

Message = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ChildProgram:
    """A child's command. Secrets go into `environment`, because other users can read a command line."""

    name: str
    module: str
    arguments: Sequence[str]
    environment: Mapping[str, str] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Exit:
    code: int
    cause: str
    """One line: the child's own error message, or else how it ended."""


async def run_child(
    program: ChildProgram, stop: asyncio.Event, on_event: Callable[[Message], None], on_log: Callable[[str, str], None]
) -> Exit:
    """Run a program until it exits, or has drained after `stop` was set. It does not outlive this call.

    `on_event` gets a `started` event with the pid, and then each JSON line of stdout. `on_log` gets the level and text of each
    line of stderr; the level is "" for a line that is no log record.
    """
    pipe = asyncio.subprocess.PIPE
    environment = {**program.environment, UNDER_DSD_VARIABLE: "1"}
    child = await start_child(program.module, *program.arguments, stdout=pipe, stderr=pipe, env=environment)
    assert child.stdout
    assert child.stderr
    last_words = ""

    def on_stdout(line: str) -> None:
        if event := _parse(line):
            on_event(event)

    def on_stderr(line: str) -> None:
        nonlocal last_words
        if record := _parse(line):
            last_words = ""
            on_log(str(record.get("level")), str(record.get("event")))
            if "exception" in record:
                on_log("", str(record["exception"]))
        elif line:
            last_words = line
            on_log("", line)

    readers = [asyncio.create_task(_read(child.stdout, on_stdout)), asyncio.create_task(_read(child.stderr, on_stderr))]
    try:
        on_event({"event": "started", "pid": child.pid})
        await first_of(child.wait(), stop.wait())
        code = await stop_child(child, STOP_SECONDS)
        await asyncio.wait(readers, timeout=OUTPUT_SECONDS)
    finally:
        await stop_child(child, ABORT_SECONDS)
        await cancel_all(readers)
    return Exit(code, _cause(code, last_words))


async def _read(stream: asyncio.StreamReader, on_line: Callable[[str], None]) -> None:
    while not stream.at_eof():
        try:
            line = await stream.readline()
        except ValueError:  # The line exceeds the stream's limit, and has been dropped.
            continue
        on_line(line.decode(errors="replace").strip())


def _parse(line: str) -> Message | None:
    with suppress(ValueError):
        if isinstance(message := json.loads(line), dict):
            return message
    return None


def _cause(code: int, last_words: str) -> str:
    if code < 0:
        return f"it was ended by signal {-code} ({signal.strsignal(-code)})"
    if not last_words or not 0 < code < 128:  # Windows reports a crash as a large code.
        return f"it exited with code {code if code < 256 else hex(code)}"
    return last_words.removeprefix("dsd-node: ").removeprefix("dsd-client: ").removeprefix("Error: ")
