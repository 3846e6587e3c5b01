"""`dsd-client status` on a machine without PyTorch, in a swarm whose nodes serve a safetensors model."""

import json
import os
import subprocess
import sys

import pytest

from tests.end_to_end.conftest import SECONDS

pytestmark = pytest.mark.faults("commands")


@pytest.fixture
def status(nodes, tmp_path):
    joins = [f"--join={token}" for token in nodes.joins]

    def status(*options):
        command = [sys.executable, "-m", "tests.without_torch", "dsd_client", "status", *joins, *options]
        environment = os.environ | {"XDG_DATA_HOME": str(tmp_path)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS)

    return status


@pytest.mark.parametrize("is_named", [False, True])
def test_status_shows_the_pipeline(status, target, is_named):
    done = status("--json", *(["--model", str(target)] if is_named else []))
    assert done.returncode == 0, done.stderr
    shown = json.loads(done.stdout)
    assert (shown["model"], shown["num_layers"], shown["covered"]) == (str(target), 4, True)
    assert [(peer["layers"], peer["in_route"]) for peer in shown["peers"]] == [([0, 2], True), ([2, 4], True)]


def test_a_checkpoint_that_no_node_serves_still_needs_pytorch(status, drafter):
    done = status("--model", str(drafter))
    assert (done.returncode, "needs PyTorch" in done.stderr) == (7, True)
