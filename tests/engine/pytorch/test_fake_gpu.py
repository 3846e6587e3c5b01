"""Run the tests of `fake_gpu/` in a child process, because PyTorch cannot forget a device that has been registered."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases import ROOT


@pytest.mark.faults("core")
@pytest.mark.parametrize("name", ["spans", "nodes"])
def test_on_the_fake_gpu(name: str) -> None:
    command = [sys.executable, "-s", "-m", "pytest", str(Path(__file__).parent / "fake_gpu" / f"{name}.py")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
