"""`dsd down` and Ctrl-C in the middle of an answer, which a slow link makes longer than any drain."""

# ruff: noqa: F811

import os
import signal
import subprocess
import sys
import time

import psutil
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


def begin_long_answer(lan, *, east_runs="dsd up"):
    """Return two machines with their terminals, and a reader on the first that prints the time of each token."""
    north, east = lan.machine("north", memory="1"), lan.machine("east", memory="1")
    north.environment |= {"DSD_LAYERS": "0:4", "DSD_SPECULATION": "off"}
    east.environment |= {"DSD_LAYERS": "4:8"}
    terminals = {north: north.up(MODEL, "--drafter=none")}
    if east_runs == "dsd up":
        terminals[east] = east.up(*terminals[north].invitations[1], "--drafter=none")
    else:
        east.program = [sys.executable, "-m", "dsd_node"]
        terminals[east] = east.up(*terminals[north].invitations[1], "--listen=0.0.0.0:4100", command="start")
    terminals[north].wait_for("^ready: ")
    terminals[east].wait_for("^serving: " if east_runs == "dsd up" else "^ready: ")
    north.host.run("tc", "qdisc", "add", "dev", "wan", "root", "tbf", "rate", "100kbit", "burst", "8kb", "latency", "300ms")
    reader = north.start(sys.executable, "-c", READER, stdout=subprocess.PIPE)
    assert reader.stdout.readline()
    return terminals, reader


@pytest.mark.parametrize("command", ["dsd up", "dsd-node start"])
def test_text_flows_after_one_ctrl_c_and_a_second_one_stops_at_once(true_starts, lan, command):
    terminals, reader = begin_long_answer(lan, east_runs=command)
    _, terminal = terminals.values()
    descendants = terminal.descendants

    os.killpg(terminal.process.pid, signal.SIGINT)  # A terminal signals the whole process group.
    terminal.wait_for("stopping.*Ctrl-C stops at once")
    flowing_until = time.monotonic() + 2
    while float(reader.stdout.readline()) < flowing_until:
        assert terminal.process.poll() is None

    os.killpg(terminal.process.pid, signal.SIGINT)
    assert terminal.process.wait(DRAIN_SECONDS / 3) == 130
    assert psutil.wait_procs(descendants, timeout=5)[1] == []
    assert "Traceback" not in terminal.output


@pytest.mark.parametrize("stopped", ["the other machine", "the reader's machine"])
def test_text_flows_for_as_long_as_dsd_down_announces(lan, stopped):
    terminals, reader = begin_long_answer(lan)
    north, east = terminals
    machine, asked_at = east if stopped == "the other machine" else north, time.monotonic()
    assert machine.dsd("down").stdout.startswith("stopped")
    terminals[machine].wait_for(f"^stopping: running requests get {DRAIN_SECONDS:.0f} s")
    assert terminals[machine].process.wait(10) == 0
    reader.kill()
    assert float(reader.stdout.read().split()[-1]) - asked_at > DRAIN_SECONDS - 2
