"""DSD's programs on the hosts of network.py."""

import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from testbed.processes import KILL, spawn

ROOT = Path(__file__).parents[3]
SECONDS = 120
"""The deadline for anything that is expected to happen, on a loaded machine."""
PROMPT = [5, 6, 7, 40, 41]
MODEL = ("--model", "dsd-embedded")


def wait_until(holds, seconds=SECONDS):
    """Poll `holds`, and return the seconds that it took to become true."""
    began_at = time.monotonic()
    while not holds():
        assert time.monotonic() - began_at < seconds, "it did not happen in time"
        time.sleep(0.1)
    return time.monotonic() - began_at


class Program:
    """A process that prints lines of JSON. Its data and its log outlive a `restart`."""

    def __init__(self, host, directory, arguments):
        self.host = host
        self._directory = directory
        self._arguments = arguments
        self._cleanup = ExitStack()
        directory.mkdir(exist_ok=True)
        self.restart()

    def restart(self):
        command = [sys.executable, "-P", str(Path(__file__).with_name("enter.py")), self.host.namespace, *self._arguments]
        environment = os.environ | {"XDG_DATA_HOME": str(self._directory), "PYTHONPATH": str(ROOT)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with open(self._directory / "log", "a") as log:
            running = spawn(command, stop=KILL, cwd=ROOT, env=environment, stderr=log, text=True, **pipes)
            self.process = self._cleanup.enter_context(running)
        self._lines = queue.Queue()
        self._reader = threading.Thread(target=self._read, args=(self.process.stdout, self._lines))
        self._reader.start()
        vars(self).pop("ready", None)

    @staticmethod
    def _read(stdout, lines):
        with stdout:
            for line in stdout:
                lines.put(line)
        lines.put("")

    @property
    def log(self):
        return (self._directory / "log").read_text()

    def next_line(self):
        """Return the next line of stdout, or "" at its end."""
        return self._lines.get(timeout=SECONDS)

    def next_message(self):
        line = self.next_line()
        assert line, f"{self._arguments[:2]} has ended: {self.log}"
        return json.loads(line)

    @cached_property
    def ready(self):
        return self.next_message()

    def end(self, how=signal.SIGKILL):
        with self._cleanup:
            self.process.send_signal(how)
            self.process.stdin.close()
            self._reader.join()
            return self.process.wait()

    # -- requester.py --------------------------------------------------------------------------------------------------

    def begin(self, tokens, prompt=PROMPT):
        """Start a completion, and wait for its first token."""
        assert self.ready
        print(json.dumps({"prompt": prompt, "tokens": tokens}), file=self.process.stdin, flush=True)
        message = self.next_message()
        assert message["event"] == "first token", message

    def finish(self):
        message = self.next_message()
        assert message["event"] == "done", message
        return message

    def complete(self, tokens, prompt=PROMPT):
        self.begin(tokens, prompt)
        return self.finish()


class Programs:
    """Starts programs with the options that a user would give, and ends them all in `close`."""

    def __init__(self, directory):
        self._directory = directory
        self._started = []

    def start(self, host, *arguments, user=None):
        """Run a module of DSD. Programs of the same `user` share their data directory."""
        directory = self._directory / (user or f"{len(self._started)}-{arguments[0]}")
        self._started.append(Program(host, directory, arguments))
        return self._started[-1]

    def relay(self, host, *options):
        return self.start(host, "dsd_node", "relay", "--json", *options)

    def node(self, host, *options):
        return self.start(host, "dsd_node", "start", "--json", *options)

    def client(self, host, join, timeout=60):
        return self.start(host, "tests.faults.nat.requester", join, str(timeout))

    def run(self, host, *arguments, **options):
        """Run a command to its end, and return its exit code, stdout and stderr."""
        program = self.start(host, *arguments, **options)
        program.process.stdin.close()
        stdout = "".join(iter(program.next_line, ""))
        return subprocess.CompletedProcess(arguments, program.process.wait(), stdout, program.log)

    def close(self):
        for program in self._started:
            program.end()
