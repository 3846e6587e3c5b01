"""PCs on a LAN of network namespaces, on which a user types `dsd` commands."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import psutil
import pytest

from testbed.processes import ENDS_WITH_PARENT, KILL, spawn
from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import ROOT, SECONDS, wait_until

MODEL = "dsd-embedded:F16"
MEMORY_GIB = "0.065"
"""With four sessions, it holds at most six of the model's eight layers, so that an answer needs two machines."""
LIGHT_INSTALL = "import sys; sys.modules.update(torch=None, transformers=None)"


class Up:
    """A running `dsd up`, and what it has printed."""

    def __init__(self, process, terminal):
        self.process = process
        self._terminal = terminal

    @property
    def output(self):
        return self._terminal.read_text()

    def wait_for(self, pattern, times=1):
        """Wait until `pattern` has been printed `times` times, and return the last match."""

        def matches():
            return re.findall(pattern, self.output, re.MULTILINE)

        with suppress(AssertionError):
            wait_until(lambda: len(matches()) >= times or self.process.poll() is not None)
        assert len(matches()) >= times, f"{pattern!r} was not printed:\n{self.output}"
        return matches()[-1]

    @property
    def invitations(self):
        """The arguments of `dsd up` that it offers for the next machine: without a host, and with one."""
        self.wait_for("^page: ")
        return [line.split() for line in re.findall(r"^ +dsd up (--join .*)$", self.output, re.MULTILINE)]

    @property
    def code(self):
        return self.wait_for(r"^ +dsd up --join ([\w-]+)$")

    @property
    def descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    def kill(self):
        """End it and its children at once, as a power cut does."""
        with suppress(psutil.NoSuchProcess):
            for process in [psutil.Process(self.process.pid), *self.descendants] if self.process.poll() is None else ():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        self.process.wait()


class Machine:
    """A host with empty data directories and no torch. Its browser only notes the address that it is given."""

    def __init__(self, host, directory, memory):
        self.host = host
        self.directory = directory
        self.home = directory / "data" / "dsd" / "home"
        self.program = [sys.executable, "-m", "dsd_launcher"]
        self._started, self._cleanup = [], ExitStack()
        self._opened = directory / "opened"
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(LIGHT_INSTALL)
        self.environment = os.environ | {
            "XDG_DATA_HOME": str(directory / "data"),
            "XDG_CONFIG_HOME": str(directory / "config"),
            "BROWSER": str(self.script("browser", f'echo "$1" >> {self._opened}')),
            "DSD_MEMORY": memory,
            "DSD_SESSIONS": "4",
            "DSD_NAME": directory.name,
        }
        self.install(ROOT)

    def install(self, source):
        """Run later commands from the checkout `source`."""
        self.environment["PYTHONPATH"] = f"{self.directory}:{source}"

    def script(self, name, line):
        path = self.directory / name
        path.write_text(f"#!/bin/sh\n{line}\n")
        path.chmod(0o755)
        return path

    def start(self, *command, **streams):
        inside = [*ENDS_WITH_PARENT, "ip", "netns", "exec", self.host.namespace, *command]
        running = spawn(inside, stop=KILL, env=self.environment, cwd=self.directory, text=True, **streams)
        return self._cleanup.enter_context(running)

    def up(self, *arguments, command="up"):
        terminal = self.directory / f"terminal-{len(self._started)}.txt"
        with terminal.open("w") as file:
            process = self.start(*self.program, command, *arguments, stdout=file, stderr=file, process_group=0)
        self._started.append(Up(process, terminal))
        return self._started[-1]

    def dsd(self, *arguments, stdin=""):
        """Run a command to its end."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with self.start(*self.program, *arguments, **pipes) as process:
            try:
                stdout, stderr = process.communicate(stdin, timeout=SECONDS)
            finally:
                process.kill()
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)

    def peers(self):
        """Return the names of the machines that `dsd status` lists. One that refuses this machine reveals none."""
        return sorted(peer["name"] for peer in json.loads(self.dsd("status", "--json").stdout)["peers"] if peer["name"])

    @property
    def opened_pages(self):
        wait_until(lambda: self._opened.exists() and self._opened.read_text())
        return self._opened.read_text().split()

    @property
    def state(self):
        return json.loads((self.home / "state.json").read_text())

    def move_to(self, ip):
        self.host.configure("address flush dev wan", f"address add {ip}/24 dev wan", "route add default via 192.168.1.1")
        self.host.ip = ip

    def close(self):
        for up in self._started:
            up.kill()
        self._cleanup.close()


class Lan:
    def __init__(self, directory):
        self._directory = directory
        self._internet = internet_or_skip(directory)
        self._home = self._internet.home()
        self._machines = []

    def machine(self, name, memory=MEMORY_GIB):
        self._machines.append(Machine(self._home.host(), self._directory / name, memory))
        return self._machines[-1]

    def close(self):
        for machine in self._machines:
            machine.close()
        self._internet.close()


@pytest.fixture
def lan(tmp_path):
    with closing(Lan(tmp_path)) as created:
        yield created
