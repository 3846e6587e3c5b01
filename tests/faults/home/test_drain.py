"""`dsd down` in the middle of an answer, which a slow link makes longer than any drain."""

# ruff: noqa: F811

import subprocess
import sys
import time

import pytest

from dsd_core.cli.stop_signals import DRAIN_SECONDS
from tests.faults.home.machines import MODEL, lan  # noqa: F401

pytestmark = pytest.mark.faults("home")

READER = """
import httpx, time
body = {"prompt": "Question: Mia has", "max_tokens": 3000, "logit_bias": {"70": 100}, "stream": True}
with httpx.stream("POST", "http://127.0.0.1:4180/v1/completions", json=body, timeout=100, trust_env=False) as response:
    for line in response.raise_for_status().iter_lines():
        if '"choices"' in line:
            print(time.monotonic(), flush=True)
"""


@pytest.mark.parametrize("stopped", ["the other machine", "the reader's machine"])
def test_text_flows_for_as_long_as_dsd_down_announces(lan, stopped):
    north, east = lan.machine("north", memory="1"), lan.machine("east", memory="1")
    north.environment |= {"DSD_LAYERS": "0:4", "DSD_SPECULATION": "off"}
    east.environment |= {"DSD_LAYERS": "4:8"}
    terminals = {north: north.up(MODEL, "--drafter=none")}
    terminals[east] = east.up(*terminals[north].invitations[1], "--drafter=none")
    terminals[north].wait_for("^ready: ")
    terminals[east].wait_for("^serving: ")
    north.host.run("tc", "qdisc", "add", "dev", "wan", "root", "tbf", "rate", "100kbit", "burst", "8kb", "latency", "300ms")
    reader = north.start(sys.executable, "-c", READER, stdout=subprocess.PIPE)
    assert reader.stdout.readline()

    machine, asked_at = east if stopped == "the other machine" else north, time.monotonic()
    assert machine.dsd("down").stdout.startswith("stopped")
    terminals[machine].wait_for(f"^stopping: running requests get {DRAIN_SECONDS:.0f} s")
    assert terminals[machine].process.wait(10) == 0
    reader.kill()
    assert float(reader.stdout.read().split()[-1]) - asked_at > DRAIN_SECONDS - 2
