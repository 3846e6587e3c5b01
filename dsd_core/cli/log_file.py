"""The log file that `dsd logs` prints. `dsd up` keeps one in its directory, and so does a node that runs without it."""

import logging
import os
from contextlib import suppress
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from pathlib import Path

FILE = "dsd.log"
MAX_LOG_BYTES = 2 << 20
"""The size at which the log file is rotated. One older file is kept."""


class LogFile(RotatingFileHandler):
    """An owner-only file, which is created by its first line."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, maxBytes=MAX_LOG_BYTES, backupCount=1, delay=True)
        self.setFormatter(logging.Formatter("%(asctime)s %(message)s"))

    def write(self, source: str, text: str) -> None:
        """Add each line of `text` after the time and its `source`."""
        for line in text.splitlines():
            self.handle(logging.makeLogRecord({"msg": f"{source}: {printable(line)}"}))

    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", opener=lambda path, flags: os.open(path, flags, 0o600))

    def handleError(self, record: logging.LogRecord) -> None:
        """Drop the record: a full disk must not fill the terminal with tracebacks."""

    def close(self) -> None:
        with suppress(OSError):
            super().close()


def printable(text: str) -> str:
    """Replace control characters, since a message may quote a peer."""
    return text if text.isprintable() else "".join(character if character.isprintable() else " " for character in text)


def printable_traceback(text: str) -> str:
    """Do the same for each line, and indent it, so that no line of an error's message passes for a record."""
    return "\n".join(f"  {printable(line)}" for line in text.splitlines())


class PlainFormatter(logging.Formatter):
    """Formats a record as one printable line, and any traceback below it."""

    def format(self, record: logging.LogRecord) -> str:
        message = printable(record.getMessage())
        return f"{message}\n{printable_traceback(self.formatException(record.exc_info))}" if record.exc_info else message
