"""Passes wait for each other only where cores are short, and never for a process that cannot finish."""

import signal
import subprocess
import sys
import threading
import time

import pytest

from dsd_engine.llama_cpp.worker import cpu_turns
from dsd_engine.llama_cpp.worker.cpu_turns import CpuTurns
from testbed.processes import KILL, spawn

HOLDER = """
import pathlib, sys
from dsd_engine.llama_cpp.worker.cpu_turns import CpuTurns
with CpuTurns(pathlib.Path(sys.argv[1]), {0, 1}).turn(2):
    print(flush=True)
    input()
"""


@pytest.fixture
def queue(tmp_path, monkeypatch):
    monkeypatch.setattr(cpu_turns, "MAX_TICKET_SECONDS", 600.0)
    return tmp_path / "queue"


def start_pass(queue, cores=(0, 1), threads=2, work=lambda: None):
    done = threading.Event()

    def run():
        with CpuTurns(queue, set(cores)).turn(threads):
            work()
        done.set()

    threading.Thread(target=run, daemon=True).start()
    return done


def test_passes_run_in_order_of_arrival(queue):
    order, passes = [], []
    with CpuTurns(queue, {0, 1}).turn(2):
        for number in range(4):
            passes.append(start_pass(queue, work=lambda number=number: order.append(number)))
            while len(list(queue.iterdir())) < number + 2 and not order:
                time.sleep(0.005)
        assert not passes[0].wait(0.15)
    assert all(done.wait(20) for done in passes)
    assert order == [0, 1, 2, 3]
    assert not list(queue.iterdir())


def test_a_processes_own_clock_stands_still_while_it_waits_for_its_turn(queue):
    began, own_began = time.perf_counter(), CpuTurns.own_clock()
    with CpuTurns(queue, {0, 1}).turn(2):
        done = start_pass(queue)
        while len(list(queue.iterdir())) < 2:
            time.sleep(0.005)
        assert not done.wait(0.1)
    assert done.wait(20)
    own_seconds = CpuTurns.own_clock() - own_began
    assert 0 <= own_seconds <= time.perf_counter() - began - 0.1


@pytest.mark.parametrize(("cores", "threads"), [((2, 3), 2), ((0, 1, 2, 3), 2), ((0, 1), 1)])
def test_passes_that_do_not_compete_run_at_once(queue, cores, threads):
    with CpuTurns(queue, {0, 1}).turn(2):
        assert start_pass(queue, cores, threads).wait(20)


@pytest.mark.parametrize("fate", [signal.SIGKILL, signal.SIGSTOP])
def test_a_killed_or_stopped_process_does_not_block_the_queue(queue, fate):
    with spawn([sys.executable, "-c", HOLDER, queue], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stop=KILL) as holder:
        holder.stdout.readline()
        done = start_pass(queue)
        assert not done.wait(0.05)
        holder.send_signal(fate)
        assert done.wait(20)


def test_an_expired_ticket_does_not_block_the_queue(queue, monkeypatch):
    monkeypatch.setattr(cpu_turns, "MAX_TICKET_SECONDS", 0.05)
    with CpuTurns(queue, {0, 1}).turn(2):
        assert start_pass(queue).wait(20)


def test_a_directory_that_others_can_write_is_not_used(queue):
    queue.mkdir()
    queue.chmod(0o777)
    with CpuTurns(queue, {0, 1}).turn(2):
        assert not list(queue.iterdir())


def test_a_process_notices_others_between_its_turns(queue):
    own, other, shared = CpuTurns(queue, {0, 1}), CpuTurns(queue, {0, 1}), []
    for turns in (own, own, other, own, own):
        with turns.turn(2):
            shared.append(turns.is_shared)
            time.sleep(0.02)  # file times are coarse
    assert shared[1:] == [False, True, True, False]


@pytest.mark.parametrize(("cores", "waits"), [({0}, True), ({0, 1}, False)])
def test_single_threads_take_turns_only_on_a_single_core(queue, cores, waits):
    with CpuTurns(queue, cores).turn(1):
        done = start_pass(queue, cores, threads=1)
        assert done.wait(0.15 if waits else 20) is not waits
    assert done.wait(20)
