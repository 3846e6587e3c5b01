"""`dsd logs`: the end of the log of `dsd up` or of a plain node, and what is added to it."""

import os
import time
from contextlib import suppress
from pathlib import Path

import click

from dsd_core.errors import UsageError

POLL_SECONDS = 0.3


def print_logs(log_file: Path, lines: int, *, follow: bool) -> None:
    """Print the last `lines` lines. With `follow`, go on until Ctrl-C, also across a rotation of the file."""
    older = log_file.with_name(f"{log_file.name}.1")
    if not log_file.exists():
        raise UsageError("there is no log yet", f"a start writes {log_file}")
    content, identity = _read(log_file, 0), _identity(log_file)
    _print(b"".join((_read(older, 0) + content).splitlines(keepends=True)[-lines:] if lines else []))
    position = len(content)
    while follow:
        time.sleep(POLL_SECONDS)
        if (current := _identity(log_file)) not in (identity, None):
            _print(_read(older, position))
            identity, position = current, 0
        _print(added := _read(log_file, position))
        position += len(added)


def _read(path: Path, position: int) -> bytes:
    """Return the whole lines from `position` on. The file is not kept open, or Windows could not rotate it."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(position)
        content = file.read()
        return content[: content.rfind(b"\n") + 1]
    return b""


def _identity(path: Path) -> int | None:
    with suppress(OSError):
        return os.stat(path).st_ino
    return None


def _print(content: bytes) -> None:
    click.echo(content.decode(errors="replace").replace("\r\n", "\n"), nl=False)
