"""A spinner on stderr for the seconds in which a command starts. It imports nothing slow, so it can come first."""

import os
import sys
import threading
from contextlib import suppress
from itertools import cycle

FRAME_SECONDS = 0.1
TEXT = "starting"
"""The spinner's label is shorter than any log line, which therefore overwrites it whole."""


class _Spinner:
    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._terminal = sys.stderr

    def start(self) -> None:
        """Spin until `stop`, if stderr is a terminal."""
        if self._thread is None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
            self._stop.clear()
            self._terminal = sys.stderr
            self._write(f"| {TEXT}")
            self._thread = threading.Thread(target=self._spin, name="spinner", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        if self._thread is not None:
            self._stop.set()
            self._thread.join()
            self._thread = None
            self._write(" " * len(f"| {TEXT}"))

    def _spin(self) -> None:
        for frame in cycle("/-\\|"):
            if self._stop.wait(FRAME_SECONDS):
                return
            self._write(f"{frame} {TEXT}")

    def _write(self, text: str) -> None:
        if sys.stderr is not self._terminal:  # A progress bar has replaced it, and would print each frame as a line.
            return
        with suppress(OSError):  # The terminal has been closed.
            print(f"\r{text}\r", end="", file=self._terminal, flush=True)


SPINNER = _Spinner()
"""The process has one spinner, since `dsd chat` starts it and the client's command stops it."""
