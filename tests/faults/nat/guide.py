"""People in network namespaces who follow a public swarm's steps in docs/SWARMS.md, and its status page."""

import json
import re
import shlex
import sys
import time

import pytest

from tests.faults.nat.programs import ROOT, wait_until

MODULES = {"dsd": "dsd_launcher", "dsd-node": "dsd_node", "dsd-client": "dsd_client"}
GET = """
import sys, urllib.error, urllib.request
try:
    print(urllib.request.urlopen(sys.argv[1], timeout=20).read().decode())
except urllib.error.HTTPError as error:
    print(error.code)
except OSError:
    print("null")
"""


class Guide:
    """Types the guide's commands on the `hosts`, by their owners' names. `stand_ins` replace single words."""

    def __init__(self, programs, hosts, stand_ins):
        self._programs, self._hosts, self._stand_ins = programs, hosts, stand_ins
        steps = (ROOT / "docs/SWARMS.md").read_text("utf-8").partition("\n## A public swarm\n")[2]
        self._lines = re.findall(r"^\w+\$ .*$", steps, re.MULTILINE)
        self.untyped = set(self._lines)

    def type(self, beginning, *more, on=None):
        """Type the shortest command that begins so, on the machine that its prompt names or `on` another."""
        line = min((line for line in self._lines if line.startswith(beginning)), key=len)
        self.untyped.discard(line)
        who, _, command = line.partition("$ ")
        return self.run(on or who, command.replace("server.example.org", self._hosts["founder"].ip), *more)

    def run(self, who, command, *more):
        """Return the running program of a command that serves, or else its result."""
        print(f"{time.strftime('%H:%M:%S')} {who}$ {command}")
        program, *words = shlex.split(command)
        arguments = MODULES[program], *(self._stand_ins.get(word, word) for word in words), *more
        run = self._programs.start if words[0] in ("start", "serve", "up") else self._programs.run
        return run(self._hosts[who], *arguments, user=who)

    def visit(self, path):
        """Return the user's answer from the status page's port."""
        return self._hosts["user"].run(sys.executable, "-c", GET, f"http://{self._hosts['founder'].ip}:4190{path}")

    def shown(self):
        return json.loads(self.visit("/status.json")) or {}


def until_printed(program, pattern, count=1):
    def has_printed():
        assert program.process.poll() is None, program.log
        return len(re.findall(pattern, program.log, re.MULTILINE)) >= count

    try:
        wait_until(has_printed)
    except AssertionError:
        pytest.fail(f"{pattern} is not in:\n{program.log}")
