"""A worker in the middle of a request ends with its node, also where `poll` behaves as on macOS."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from testbed.processes import spawn
from tests.engine.llama_cpp.test_process import is_alive

POLL_OF_MACOS = """
import select
class Poll(list):
    def register(self, file, mask): self.append((file, mask))
    def poll(self, *timeout):
        watched = plain()
        for file, mask in self:
            if mask: watched.register(file, mask)
        return watched.poll(*timeout)
plain, select.poll = select.poll, Poll
"""
"""A `sitecustomize` with which an empty mask watches nothing."""
OWNER_OF_A_BUSY_WORKER = """
import sys
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
worker = WorkerProcess.start()
print(worker.pid, flush=True)
worker.ask("vocabulary", path=sys.argv[1], keys=[])
"""


@pytest.mark.faults("gguf")
@pytest.mark.skipif(sys.platform == "win32", reason="named pipes")
@pytest.mark.parametrize("customisation", ["", POLL_OF_MACOS], ids=["Linux", "macOS"])
def test_a_hung_worker_exits_when_its_parent_is_killed(customisation: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(customisation)
    os.mkfifo(pipe := tmp_path / "model.gguf")
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    with spawn([sys.executable, "-c", OWNER_OF_A_BUSY_WORKER, pipe], stdout=subprocess.PIPE, env=environment) as owner:
        assert owner.stdout
        pid = int(owner.stdout.readline())
        with pipe.open("wb"):  # It opens once the worker reads the model, which then never arrives.
            owner.kill()
            deadline = time.monotonic() + 10
            while is_alive(pid):
                assert time.monotonic() < deadline
                time.sleep(0.01)
