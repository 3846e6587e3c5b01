"""A worker process (`worker.py`) as its owner sees it: asked one thing at a time, and outlived."""

import os
import re
import select
import signal
import subprocess
import sys
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

import dsd_core
from dsd_core import errors
from dsd_core.errors import DsdError, PeerLost, TimedOut
from dsd_core.llama import library
from dsd_core.llama.messages import Message, read, write

PATIENCE = 600.0
"""Seconds that a worker may be silent while it is asked something: a frame of the largest models on the slowest machines."""

SPIN_VARIABLE, SPIN = "GOMP_SPINCOUNT", "100000"
"""Turns that a thread of the library waits awake for its next task. With fewer, threads sleep in the midst of a frame that
comes after a pause; with more they take the core from other programs. A client's drafter has this value, between those of
nodes."""

SPIN_SHARED = "10000"
"""The same, for nodes on loopback, which share their cores with each other's event loops and with the client."""

SPIN_ALONE = "1000000"
"""The same, for other nodes: their threads stay awake between frames, unless another worker computes too (`cpu_turns.py`). Ten
layers of SmolLM2 after a pause of 40 ms, in ms a token: 10,000 15.4; 100,000 9.8; 1,000,000 5.6."""


class WorkerProcess:
    """Safe to be asked by several threads, who take turns."""

    def __init__(self, path: Path) -> None:
        """Use `start`."""
        self.cuts_windows = True
        """As `Release` says."""
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "dsd_core.llama.worker", str(path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=1 << 16,
            env=_environment(),
            # The terminal's Ctrl-C is for the node alone: the first of these on Windows, the second elsewhere.
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            start_new_session=True,
        )
        self._turn = threading.Lock()
        self._words: deque[str] = deque(maxlen=8)
        self._listener = threading.Thread(target=self._listen, name="llama.cpp's words", daemon=True)
        self._listener.start()

    @classmethod
    def start(cls) -> "WorkerProcess":
        """With the library that `library.find` finds. Raises UsageError if there is none, or not one that we know."""
        process = cls(library.find())
        try:
            process.cuts_windows = process._reply(PATIENCE).fields["cuts_windows"]
        except BaseException:
            process.close()
            raise
        return process

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def ended(self) -> bool:
        return self._process.poll() is not None

    def ask(self, kind: str, *arrays: NDArray[Any], patience: float | None = None, **fields: Any) -> Message:
        """The worker's answer, for which it has so many seconds, or PATIENCE.

        Raises the DsdError that the worker answers with, or PeerLost or TimedOut if it is no more.
        """
        with self._turn:
            try:
                write(self._process.stdin, Message(kind, fields, arrays))  # type: ignore[arg-type]
            except (OSError, ValueError):  # broken, or closed
                raise self._lost() from None
            return self._reply(PATIENCE if patience is None else patience)

    def close(self) -> None:
        """End it, whatever it does. Closing twice is harmless."""
        self._process.kill()
        self._process.wait()
        self._listener.join()
        for stream in (self._process.stdin, self._process.stdout, self._process.stderr):
            with suppress(OSError):  # what it was not told any more
                stream.close()  # type: ignore[union-attr]

    def _reply(self, patience: float) -> Message:
        self._wait(patience)
        reply = read(self._process.stdout)  # type: ignore[arg-type]
        if reply is None:
            raise self._lost()
        if reply.kind == "error":
            raise _error_of(reply)
        return reply

    def _wait(self, patience: float) -> None:
        """Until it says something or ends. Raises TimedOut if it does neither."""
        if sys.platform == "win32":  # pipes cannot be waited for there; its end is noticed
            return
        waiting = select.poll()
        waiting.register(self._process.stdout, select.POLLIN)  # type: ignore[arg-type]
        if not waiting.poll(patience * 1000):
            self._process.kill()
            raise TimedOut(f"llama.cpp did not answer for {patience:.0f} seconds and was ended; restart with fewer layers")

    def _lost(self) -> DsdError:
        """What is known of its end, in one line."""
        self._process.kill()
        code = self._process.wait()
        self._listener.join(timeout=1)
        words = self._words[-1] if self._words else _cause(code)
        return PeerLost(f"llama.cpp ended ({words}); open the session again")

    def _listen(self) -> None:
        for line in self._process.stderr:  # type: ignore[union-attr]
            if line.strip():
                words = line.decode(errors="replace").strip()
                self._words.append(re.sub(r"^/\S*/", "", words)[:300])  # an assert names its file as it was built


def _environment() -> dict[str, str]:
    ours = str(Path(dsd_core.__file__).parent.parent)
    paths = [ours, *filter(None, [os.environ.get("PYTHONPATH")])]
    return {SPIN_VARIABLE: SPIN, "GGML_NO_BACKTRACE": "1", **os.environ, "PYTHONPATH": os.pathsep.join(paths)}


def _error_of(reply: Message) -> DsdError:
    kind: type[DsdError] = getattr(errors, reply.fields["error"])
    return kind(reply.fields["message"])


def _cause(code: int) -> str:
    if code == -signal.SIGKILL if sys.platform != "win32" else False:
        return "it was killed, perhaps for want of memory"
    return f"exit code {code}"
