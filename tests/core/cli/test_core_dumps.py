"""A crash leaves no copy of a process's memory."""

import subprocess
import sys

import pytest

CRASHES_A_WORKER = """
import os, resource, subprocess
import click
from dsd_core.cli import command

@click.command()
def crash():
    worker = subprocess.Popen(["sh", "-c", "kill -ABRT $$"])
    _, status = os.waitpid(worker.pid, 0)
    print(os.WIFSIGNALED(status), os.WCOREDUMP(status))

resource.setrlimit(resource.RLIMIT_CORE, resource.getrlimit(resource.RLIMIT_CORE)[1:] * 2)
command.main(crash, "dsd-node")
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no such limit")
@pytest.mark.faults("sessions")
def test_a_commands_worker_dumps_no_core_although_the_system_allows_it(tmp_path):
    done = subprocess.run([sys.executable, "-c", CRASHES_A_WORKER], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "False"]
    assert not list(tmp_path.iterdir())
