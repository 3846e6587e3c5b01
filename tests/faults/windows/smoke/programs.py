"""Python programs under test, each with a console of its own on Windows."""

import base64
import ctypes
import json
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from dsd_core.system.shell import Shell

IS_WINDOWS = sys.platform == "win32"
windows_only = pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has this")
CONSOLE = [sys.executable, str(Path(__file__).with_name("console.py"))]
OWN_CONSOLE = getattr(subprocess, "CREATE_NO_WINDOW", 0)
TIMEOUT_SECONDS = 90
MODEL = "dsd-embedded:Q8_0"

if IS_WINDOWS:  # Programs inherit whether Ctrl-C is ignored, as it may be in a CI job.
    ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(None, False)


class Program:
    """A process whose stdout and stderr go to one log. Leaving the `with` block kills it."""

    def __init__(self, *arguments, python=(sys.executable,), on_screen=False, **options):
        self._directory = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._log = Path(self._directory.name, "log")
        with self._log.open("ab") as log:
            streams = {} if on_screen else {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen([*python, *map(str, arguments)], creationflags=OWN_CONSOLE, **streams | options)
        self._actions = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in (self.process, *self._actions):
            process.kill()
            process.wait()
        print(self.log)
        self._directory.cleanup()

    @property
    def log(self):
        return self._log.read_text("utf-8", errors="replace")

    @property
    def descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    def wait_for(self, text):
        """Return the first complete line of the log that has `text`."""

        def find():
            assert not any(action.poll() for action in self._actions), "a console event could not be sent"
            has_ended = self.process.poll() is not None
            lines = [line for line in self.log.split("\n")[:-1] if text in line]
            assert lines or not has_ended, f"it exited with {self.process.returncode} before {text!r}:\n{self.log}"
            return lines

        return eventually(find)[0]

    def ready(self):
        return json.loads(self.wait_for('"event": "ready"'))

    def wait(self):
        return self.process.wait(TIMEOUT_SECONDS)

    def send(self, event):
        """Start sending "ctrl-c", "ctrl-break" or "close". Outside Windows, the last two are SIGTERM."""
        if IS_WINDOWS:
            self._actions.append(subprocess.Popen([*CONSOLE, str(self.process.pid), event], stdin=subprocess.DEVNULL))
        else:
            self.process.send_signal(signal.SIGINT if event == "ctrl-c" else signal.SIGTERM)

    def console(self, *action):
        done = subprocess.run([*CONSOLE, str(self.process.pid), *action], input=b"", capture_output=True)
        return done.stdout.decode()


def start_node(*options, model=MODEL, **popen):
    return Program("-m", "dsd_node", "start", "--model", model, "--listen", "127.0.0.1:0", *options, **popen)


def run(*arguments, **options):
    """Run Python to its end, and return the CompletedProcess."""
    return subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, timeout=TIMEOUT_SECONDS, **options)


def paste(line, shell, typed=b""):
    """Run a command line in a shell, and return the CompletedProcess."""
    commands = {
        Shell.POSIX: ["sh", "-c", line],
        Shell.CMD: f'cmd /d /s /c "{line}"',
        Shell.POWERSHELL: ["powershell", "-NoProfile", "-EncodedCommand", base64.b64encode(line.encode("utf-16-le")).decode()],
    }
    return subprocess.run(commands[shell], input=typed, capture_output=True, timeout=TIMEOUT_SECONDS)


def eventually(condition, seconds=TIMEOUT_SECONDS):
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return value


def have_ended(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and (IS_WINDOWS or process.status() != psutil.STATUS_ZOMBIE):
                return False
    return True
