"""The thread tuner on a simulated machine, in virtual time."""

import random
import time
from collections import Counter

import pytest

from dsd_engine.model.thread_tuner import MAX_OTHER_PASSES, PassThreads, ThreadTuner, pass_shape

pytestmark = pytest.mark.quick


class Machine:
    """Runs passes of varying rows. With more threads than free cores they are far slower, and halve the load's CPU time."""

    def __init__(self, cores, serial_seconds=0.03, penalty=10):
        self.cores, self.serial_seconds, self.penalty = cores, serial_seconds, penalty
        self.busy = self.invisible = self.harmless = 0
        self.now = self.spare = 0.0
        self.chance = random.Random(cores)
        self.tuner = ThreadTuner(cores, lambda: self.spare, self.now)

    def seconds(self, threads, rows):
        is_contended = threads > max(1, self.cores - self.busy - self.invisible)
        return self.serial_seconds * (1 + rows / 4) / threads**0.8 * (self.penalty if is_contended else 1)

    def pause(self, seconds, threads=0):
        sharing = min(self.busy, max(0, threads + self.busy - self.cores))
        self.now += seconds
        self.spare += seconds * (self.cores - self.busy + sharing / 2 - self.harmless)

    def run(self, seconds):
        """Return the speed relative to the best fixed count."""
        end, taken, fixed = self.now + seconds, 0.0, Counter()
        while self.now < end:
            rows, noise = self.chance.choice((1, 1, 2, 3, 5, 9)), self.chance.lognormvariate(0, 0.1)
            shape = pass_shape(rows, rows)
            threads = self.tuner.begin(shape, self.now)
            duration = noise * self.seconds(threads, rows)
            self.pause(duration, threads)
            self.tuner.finish(shape, duration, self.now)
            taken += duration
            fixed.update({count: noise * self.seconds(count, rows) for count in range(1, self.cores + 1)})
        return min(fixed.values()) / taken


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("cores", "busy"), [(2, 1), (4, 1), (8, 3), (16, 1), (16, 12)])
@pytest.mark.parametrize("penalty", [10, 50])
def test_the_thread_count_adapts_when_a_load_starts_and_ends(cores, busy, penalty):
    machine = Machine(cores, penalty=penalty)
    assert machine.run(60) > 0.97
    machine.busy = busy
    machine.run(5)
    assert machine.run(120) > 0.95
    machine.busy = 0
    machine.run(5)
    assert machine.run(60) > 0.97


def test_a_node_that_starts_under_load_gives_up_threads():
    machine = Machine(8)
    machine.busy = 2
    machine.run(3)
    assert machine.tuner.threads == 6


def test_a_load_that_does_not_slow_passes_costs_no_threads():
    machine = Machine(8)
    machine.harmless = 6
    assert machine.run(120) > 0.97
    assert machine.tuner.threads == 8


def test_a_load_that_the_os_does_not_report_is_found_by_trials():
    machine = Machine(8)
    machine.invisible = 3
    machine.run(30)
    assert machine.run(120) > 0.75
    assert machine.tuner.threads <= 5


def test_the_thread_count_adapts_with_passes_that_take_a_second():
    machine = Machine(8, serial_seconds=4)
    machine.busy = 1
    machine.run(150)
    assert machine.tuner.threads == 7


def test_one_slow_pass_under_load_starts_a_trial_of_fewer_threads():
    tuner = ThreadTuner(4, lambda: 0.0, now=0)
    assert tuner.begin(pass_shape(40, 1), 0) == 4
    tuner.finish(pass_shape(40, 1), 2, 2)
    assert tuner.begin(pass_shape(1, 1), 2) == 1
    for _ in range(MAX_OTHER_PASSES):
        tuner.finish(pass_shape(1, 1), 0.04, 2.5)
    assert tuner.begin(pass_shape(1, 1), 2.5) == 4, "nothing was compared, so the current count gets a new window"


def test_a_trial_of_more_threads_takes_only_passes_that_it_can_compare():
    machine = Machine(4)
    machine.busy = 3
    machine.run(10)
    machine.busy = 0
    machine.pause(9)
    tuner, decode = machine.tuner, pass_shape(1, 1)
    while tuner.begin(decode, machine.now) == 1:
        machine.pause(0.2)
        tuner.finish(decode, 0.2, machine.now)
    assert tuner.begin(pass_shape(512, 0), machine.now) == 1
    assert tuner.begin(decode, machine.now + 60) == 1, "after a pause, its baseline is out of date"


@pytest.mark.parametrize("busy_seconds", [0, 8])
def test_prompts_keep_all_threads_if_nothing_else_runs_beside_them(busy_seconds):
    machine, prefill, counts = Machine(8), pass_shape(512, 1), set()
    for _ in range(100):
        machine.busy = 8
        machine.pause(busy_seconds)
        machine.busy = 0
        counts.add(threads := machine.tuner.begin(prefill, machine.now))
        machine.pause(8, threads)
        machine.tuner.finish(prefill, 8, machine.now)
    assert counts == {8}


def test_similar_row_counts_share_a_shape():
    assert pass_shape(448, 0) == pass_shape(511, 0) != pass_shape(512, 0)
    assert len({pass_shape(rows, rows) for rows in range(1, 9)}) == 8


def test_a_fixed_count_never_changes(monkeypatch):
    monkeypatch.setattr("dsd_engine.model.thread_tuner.WINDOW_SECONDS", 1e-9)
    monkeypatch.setattr("dsd_engine.model.thread_tuner._spare_core_seconds", lambda: 0.0)
    monkeypatch.setattr(time, "process_time", lambda: 0.0)
    counts = {}
    for adapts in (True, False):
        threads, counts[adapts] = PassThreads(4, adapts=adapts), set()
        for _ in range(10):
            counts[adapts].add(count := threads.choose("decode"))
            threads.record("decode", started=time.perf_counter() - count)
    assert counts == {True: {1, 4}, False: {4}}


@pytest.mark.parametrize(("cores", "used", "took_turns"), [(2, 1.5, True), (16, 14, True), (2, 1.9, False)])
def test_what_runs_only_between_the_passes_costs_no_thread(cores, used, took_turns):
    """Others use all cores for two thirds of the time, as two more nodes of one machine do. The passes use `used` cores."""
    spare, shape, counts = 0.0, pass_shape(48, 0), set()
    tuner = ThreadTuner(cores, lambda: spare, now=0)
    for number in range(1000):
        counts.add(tuner.begin(shape, 0.3 * number))
        spare += 0.1 * cores
        tuner.finish(shape, 0.1, 0.3 * number + 0.1, cpu_seconds=0.1 * used, took_turns=took_turns)
    assert counts == {cores}


def test_workers_that_take_turns_still_yield_to_another_program():
    spare, shape = 0.0, pass_shape(48, 0)
    tuner = ThreadTuner(2, lambda: spare, now=0)
    tuner.begin(shape, 0)
    spare += 1.4
    tuner.finish(shape, 1, 1, cpu_seconds=1.4, took_turns=True)
    assert tuner.begin(shape, 1) == 1
