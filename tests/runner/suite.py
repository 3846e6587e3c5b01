"""A tiny checkout with long tests of its own, on which the runner's command runs."""

import os
import subprocess
import sys
from textwrap import dedent

import psutil

from testbed.processes import spawn
from tests.tiers import TESTS

HEADER = """
import os, pathlib, subprocess, time, pytest
pytestmark = pytest.mark.faults("commands")

@pytest.fixture(autouse=True)
def noted(request):
    with open("ran", "a") as file:
        print(request.node.name, file=file)
"""
PASSES = "def test_passes(): pass"


class Suite:
    def __init__(self, root, **files):
        self.root = root
        self.program = ["-m", "tests.runner"]
        (root / "tests").mkdir()
        (root / ".gitignore").write_text("/*\n!/tests\n!/dsd_*\n!/*.md\n__pycache__\n")
        self.set_version("1.0.0")
        (root / "pytest.ini").write_text("[pytest]\naddopts = -p tests.tiers\n")
        for name, source in files.items():
            self.write(name, source)
        identity = "-c", "user.name=test", "-c", "user.email=test@example.org"
        for command in (["init"], ["add", "."], ["commit", "--message", "Add tests"]):
            subprocess.run(["git", *identity, *command], cwd=root, check=True, capture_output=True)

    def write(self, name, source):
        (self.root / "tests" / f"test_{name}.py").write_text(HEADER + dedent(source))

    def set_version(self, version):
        (self.root / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n')

    def edit(self, path, text="# An edit.\n"):
        """Append to any file, or create it."""
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.root / path).open("a") as file:
            file.write(text)

    def start(self, *arguments):
        variables = {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        environment = os.environ | variables | {"TMPDIR": str(self.root)}
        command = [sys.executable, *self.program, "--cold", *arguments]
        return spawn(command, cwd=self.root, env=environment, stdout=subprocess.PIPE, text=True)

    def run(self, *arguments):
        """Return the exit code and the last line."""
        (self.root / "ran").write_text("")
        with self.start(*arguments) as process:
            self.output = process.communicate(timeout=120)[0]
        return process.returncode, self.output.splitlines()[-1]

    @property
    def ran(self):
        return sorted((self.root / "ran").read_text().split())

    @property
    def has_left_a_process(self):
        return psutil.pid_exists(int((self.root / "pid").read_text()))
