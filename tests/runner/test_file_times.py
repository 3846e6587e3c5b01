"""`make test` records each file's times, and starts the longest file first."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runner import durations, file_times
from tests.runner.jobs import Kind

ROOT = Path(__file__).parents[2]
BUSY_SECONDS = 0.5
BUSY_CHILD = f"""
import subprocess, sys

def test_it():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < {BUSY_SECONDS}: pass"], check=True)
"""


def files_in_their_order(root):
    command = [sys.executable, "-m", "pytest", "-v", "-p", file_times.__name__, "--rootdir", root, "-c", os.devnull, root]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60).stdout
    return [Path(line.partition("::")[0]).name for line in printed.splitlines() if " PASSED" in line]


@pytest.mark.faults("core")
def test_a_file_is_charged_its_childrens_cpu_time_and_runs_first_once_that_is_saved(tmp_path):
    (tmp_path / "tests/runner").mkdir(parents=True)
    (tmp_path / "tests/test_brief.py").write_text("def test_it(): pass")
    (tmp_path / "tests/test_long.py").write_text(BUSY_CHILD)
    assert files_in_their_order(tmp_path) == ["test_brief.py", "test_long.py"]

    jobs, times = file_times.recorded(tmp_path)
    brief, long = (times[file_times.job_of(f"tests/test_{name}.py").name] for name in ("brief", "long"))
    assert brief["cpu_seconds"] < BUSY_SECONDS <= long["cpu_seconds"]

    durations.update(tmp_path, Kind.TEST, jobs, times)
    assert files_in_their_order(tmp_path) == ["test_long.py", "test_brief.py"]
