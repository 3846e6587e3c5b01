"""The emulated card punishes what a real one punishes only now and then. A CPU backend would forgive each of these faults."""

import signal
import subprocess
import sys

import pytest

from testbed.emulation.cuda.build import has_cpu_flag
from tests.faults.cuda.planted_faults import NUMBER
from tests.releases import ROOT
from tests.tiers import NOT_APPLICABLE


def run(*fault):
    command = [sys.executable, "-m", "tests.faults.cuda.planted_faults", *fault]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


def test_without_a_fault_a_changed_graph_gives_its_new_result(card):
    assert float(run().stdout) == 3 * NUMBER
    counts = card.take_counts()
    assert (counts.direct_kernels, counts.captures, counts.graph_launches, counts.graph_kernels) == (2, 1, 2, 2)
    assert counts.waits == counts.copies == 5, "one upload, and four results"


@pytest.mark.parametrize("fault", ["reused-id", "dropped-wait"])
def test_a_reused_graph_id_and_a_dropped_wait_give_the_previous_result(card, fault):
    assert float(run(fault).stdout) == 2 * NUMBER


@pytest.mark.skipif(not has_cpu_flag("ospke"), reason=NOT_APPLICABLE + "this CPU has no memory protection keys")
def test_the_host_crashes_when_it_reads_the_memory_of_a_card(card):
    done = run("host-read")
    assert done.returncode == -signal.SIGSEGV
    assert "CUDA error: the host has touched the memory of a card" in done.stderr
