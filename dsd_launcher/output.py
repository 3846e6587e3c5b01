"""The terminal output and the log file of `dsd up`."""

import sys
from collections import deque
from contextlib import suppress
from pathlib import Path

from dsd_core.cli.log_file import LogFile, printable

__all__ = ["UserOutput", "printable", "show"]

REMEMBERED_LINES = 4
"""A line is not repeated while it is among this many last ones. A node reports a problem both as an event and in its log."""


class UserOutput:
    """Prints a few lines for the user, and writes those and the children's logs to a file."""

    def __init__(self, log_file: Path, *, verbose: bool) -> None:
        self._file = LogFile(log_file)
        self._verbose = verbose
        self._recent: deque[str] = deque(maxlen=REMEMBERED_LINES)

    def say(self, text: str) -> None:
        """Print and log one line."""
        self.log("dsd", text)
        if not self._verbose:
            show(printable(text))

    def warn(self, label: str, text: str) -> None:
        """Say `text` under a label, unless it was said just now."""
        if text not in self._recent:
            self._recent.append(text)
            self.say(f"{label}: {text}")

    def log(self, source: str, text: str) -> None:
        """Write to the log file, and to the terminal only with --verbose."""
        self._file.write(source, text)
        if self._verbose:
            for line in text.splitlines():
                show(f"{source}: {printable(line)}")

    def close(self) -> None:
        self._file.close()


def show(text: str) -> None:
    """Print without logging. The swarm keeps running if the reader of the output has gone."""
    with suppress(OSError):
        print(text, file=sys.stdout, flush=True)
