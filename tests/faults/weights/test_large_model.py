"""A sparse model of 300 GB in 20 parts and 60 layers stays within the deadlines, message limits and memory."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dsd_engine.weights.sharing.hash_list import MAX_LIST_BYTES
from dsd_engine.weights.sharing.source import CALL_SECONDS
from tests.engine.weights.gguf.real_sizes import mixture_of_300_gb
from tests.faults.weights.large_model import FIRST_BYTES, MACHINE_BYTES

MAX_PROCESS_BYTES = 500_000_000
PEAK_OF_A_COMMAND = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
print(1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""A process's peak memory starts at its parent's, so a small process runs between pytest and the command."""


def report_and_peak(*arguments, home):
    """Run Python, and return the JSON that it prints and the peak memory in bytes of its largest process."""
    command = [sys.executable, "-c", PEAK_OF_A_COMMAND, sys.executable, *map(str, arguments)]
    options = {"cwd": Path(__file__).parents[3], "env": os.environ | {"HF_HOME": str(home)}, "timeout": 240}
    report, peak = map(json.loads, subprocess.run(command, stdout=subprocess.PIPE, check=True, **options).stdout.splitlines())
    print(f"peak memory {peak / 1e6:.0f} MB")
    return report, peak


def test_plan_reads_only_the_headers(tmp_path):
    path = mixture_of_300_gb(tmp_path)
    assert 300e9 < sum(part.stat().st_size for part in tmp_path.glob("*-of-00020.gguf")) < 320e9
    plan = "-m", "dsd_node", "plan", "--model", path, "--device", "cpu", "--memory", "48", "--json"
    report, peak = report_and_peak(*plan, home=tmp_path / "home")
    assert (report["num_layers"], report["estimates"][0]["machines"]) == (60, 7)
    assert peak < MAX_PROCESS_BYTES


@pytest.mark.wall_time
def test_it_is_placed_and_hashed_with_progress_and_a_joiner_gets_its_first_bytes(tmp_path):
    seen, peak = report_and_peak("-m", "tests.faults.weights.large_model", tmp_path, home=tmp_path / "home")
    print(seen)
    assert {layer for start, stop, _ in seen["spans"] for layer in range(start, stop)} == set(range(60))
    assert max(nbytes for _, _, nbytes in seen["spans"]) <= MACHINE_BYTES
    assert len(seen["percents"]) >= 5
    assert seen["longest_pause"] < CALL_SECONDS / 5, "the founder's event loop answers while it hashes"
    assert seen["is_same"]
    assert 4e6 < seen["list_bytes"] < MAX_LIST_BYTES
    assert FIRST_BYTES < seen["sent_bytes"] < 2 * FIRST_BYTES
    assert peak < MAX_PROCESS_BYTES
