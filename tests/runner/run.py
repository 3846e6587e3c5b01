"""Runs jobs side by side until none is left or the time is up, and records each one as it ends."""

import json
import math
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.runner import job_process
from tests.runner.jobs import Job
from tests.runner.record import Record, Result, Status

POLL_SECONDS = 0.05
IDLE_SAMPLE_SECONDS = 3.0
"""It is longer than pytest takes to start, so that a sample shows what the latest job needs."""
MIN_IDLE_CORES = 0.5
CLEANUP_SECONDS = 15.0
"""How long an interrupted pytest may take to remove its namespaces and mounts, before it is killed."""
SHORT_GUESS_SECONDS, LONG_GUESS_SECONDS = 30.0, 600.0
"""The assumed time of a job that has never passed. The second is for sleepers and shards."""
RETRY_MARGIN = 1.25
"""A test that was cut off starts again only if so much more time is left for it."""
CLEAN_EXITS = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


@dataclass(frozen=True)
class Settings:
    deadline: float
    """The `time.monotonic()` at which running jobs are cut off. It may be infinite."""
    hang_seconds: float
    """A job fails if none of its tests ends for this long."""
    is_warm: bool
    options: list[str]
    """Further options of pytest."""
    is_strict: bool = False
    """Whether every test must run. A test that is not applicable then counts as skipped, and so does a job without tests."""


def open_jobs(jobs: Sequence[Job], record: Record) -> list[Job]:
    """Return the jobs that have tests to run: the unfinished ones, and then those that have lacked a tool."""
    results = {job: record.result(job) for job in jobs}
    unfinished = [job for job in jobs if not results[job].is_finished]
    return unfinished + [job for job in jobs if results[job].status is Status.SKIPPED]


def in_order(jobs: Sequence[Job], record: Record, *, has_deadline: bool) -> list[Job]:
    """Put the longest first, so that the cores finish together. Before a deadline, put the shortest first instead."""

    def rank(job: Job) -> tuple[bool, float]:
        guess = LONG_GUESS_SECONDS if job.is_sleeper or job.shards > 1 else SHORT_GUESS_SECONDS
        seconds = record.usual_seconds(job) or guess
        return job.is_alone, seconds if has_deadline else -seconds

    return sorted(jobs, key=rank)


class RunningJob:
    def __init__(self, job: Job, record: Record, settings: Settings) -> None:
        self.job = job
        self._record = record
        self._hang_seconds = settings.hang_seconds
        self._is_strict = settings.is_strict
        self._result = record.result(job)
        self._is_retry = self._result.awaits_retry
        self._temporary = Path(tempfile.mkdtemp(prefix="dsd-faults-"))
        self._outcomes = record.file(job, "outcomes")
        self._outcomes.write_text("")
        self._outcome_lines: list[str] = []
        self._began_at = self._progress_at = time.monotonic()
        self._interrupted_at: float | None = None
        # pytest prints the stacks of a test that hangs, shortly before the job is ended.
        options = [f"--basetemp={self._temporary}", f"--override-ini=faulthandler_timeout={0.9 * settings.hang_seconds}"]
        log, settled = record.file(job, "log"), self._result.settled_tests
        if not self._is_retry:
            settled |= set(self._result.timed_out)
        call = job_process.PytestCall(job, options + settings.options, settled, log, self._outcomes, settings.is_warm)
        self._keeper = job_process.start(call)

    def cut_off(self) -> None:
        """Stop the job. Its present test, and whatever fails while pytest cleans up, count as not run."""
        if self._interrupted_at is None:
            self._read_outcomes()
            self._interrupted_at = time.monotonic()
            self._result.cut_off_seconds = self._interrupted_at - self._progress_at
            os.kill(self._keeper, signal.SIGINT)

    def poll(self) -> Result | None:
        """Return the job's result once it has ended, and record it."""
        pid, status, usage = os.wait4(self._keeper, os.WNOHANG)
        if self._interrupted_at is None:
            self._read_outcomes()
        if pid:
            return self._finish(os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime)
        if self._interrupted_at is None:
            if time.monotonic() - self._progress_at > self._hang_seconds:
                self._result.failed[self.job.file] = f"it hangs: no test has ended for {self._hang_seconds:.0f} s"
                self._result.is_finished = True
                self.cut_off()
        elif time.monotonic() - self._interrupted_at > CLEANUP_SECONDS:
            os.kill(self._keeper, signal.SIGTERM)
        return None

    def _read_outcomes(self) -> None:
        if self._outcomes.stat().st_size > sum(len(line) + 1 for line in self._outcome_lines):
            self._outcome_lines = self._outcomes.read_text().split("\n")[:-1]
            self._progress_at = time.monotonic()

    def _finish(self, exit_code: int, cpu_seconds: float) -> Result:
        result = self._result
        if self._interrupted_at is None:
            result.is_finished, result.skipped, result.cut_off_seconds = True, {}, 0.0
        latest = {test: (outcome, reason) for test, outcome, reason in map(json.loads, self._outcome_lines)}
        unended = []
        for test, (outcome, reason) in latest.items():
            if outcome == job_process.SELECTED:
                unended.append(test)
            else:
                self._note(test, outcome, reason)
        if self._interrupted_at is None and not result.failed:
            self._check_exit(exit_code, unended)
        result.wall_seconds += time.monotonic() - self._began_at
        result.cpu_seconds += cpu_seconds
        self._record.save(self.job, result)
        self._outcomes.unlink()
        if result.status is not Status.FAILED:  # A failure's message may name logs in there.
            shutil.rmtree(self._temporary, ignore_errors=True)
        return result

    def _note(self, test: str, outcome: str, reason: str) -> None:
        result = self._result
        result.skipped.pop(test, None)
        if outcome == "passed":
            result.passed.append(test)
            if test in result.timed_out:
                result.flaky[test] = result.timed_out.pop(test)
        elif test in result.timed_out:
            result.failed[test] = f"{result.timed_out.pop(test)}, and on its second try: {reason}"
        elif outcome == "not_applicable" and self._is_strict:
            result.skipped[test] = reason
        else:
            getattr(result, outcome)[test] = reason

    def _check_exit(self, exit_code: int, unended: list[str]) -> None:
        """Note what no test has reported: that pytest has crashed, or has found nothing to run."""
        result, file = self._result, self.job.file
        is_skipped_whole = file in result.skipped | result.not_applicable
        has_only_timed_out = exit_code == pytest.ExitCode.TESTS_FAILED and bool(result.timed_out)
        if unended:
            result.failed[file] = f"pytest has ended with exit code {exit_code} before the end of {unended[0]}"
        elif exit_code not in CLEAN_EXITS and not is_skipped_whole and not has_only_timed_out:
            result.failed[file] = f"pytest has ended with exit code {exit_code}"
        elif self._is_strict and result.status is Status.PASSED and not result.passed:
            result.skipped[file] = "no test is selected"


class IdleSample:
    """Measures the CPU time that is left from now on. Programs of low priority would yield theirs."""

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        self._idle_before = _idle_seconds()

    @property
    def is_complete(self) -> bool:
        return time.monotonic() - self._began_at >= IDLE_SAMPLE_SECONDS

    def has_room_for_a_job(self) -> bool:
        idle_seconds = _idle_seconds() - self._idle_before
        return self.is_complete and idle_seconds >= MIN_IDLE_CORES * (time.monotonic() - self._began_at)


def _idle_seconds() -> float:
    times = psutil.cpu_times()
    return times.idle + times.nice


def run(jobs: Sequence[Job], record: Record, settings: Settings, on_end: Callable[[Job, Result], None]) -> bool:
    """Run the open jobs, and then the tests that have timed out, a file at a time. Return whether the run was interrupted."""
    if _run_together(open_jobs(jobs, record), record, settings, on_end):
        return True
    return any(_run_together([job], record, settings, on_end) for job in jobs if record.result(job).awaits_retry)


def _run_together(jobs: Sequence[Job], record: Record, settings: Settings, on_end: Callable[[Job, Result], None]) -> bool:
    """Start each job, in this order, as soon as it fits. Return whether Ctrl-C or SIGTERM has ended the run."""
    deadline = settings.deadline

    def stop(*_: object) -> None:
        nonlocal deadline
        deadline = -math.inf

    for number in job_process.STOP_SIGNALS:
        signal.signal(number, stop)
    pending = {job: RETRY_MARGIN * record.result(job).cut_off_seconds for job in jobs}
    running: dict[Job, RunningJob] = {}
    is_cpu_idle = False
    while True:
        seconds_left = deadline - time.monotonic()
        for job, needed_seconds in list(pending.items()):
            if needed_seconds < seconds_left and job.fits_beside(running, is_cpu_idle=is_cpu_idle):
                del pending[job]
                running[job] = RunningJob(job, record, settings)
                is_cpu_idle = False
        if not running:
            return deadline == -math.inf
        count, sample = len(running), IdleSample()
        while len(running) == count and not sample.is_complete:
            time.sleep(POLL_SECONDS)
            for job, process in list(running.items()):
                if result := process.poll():
                    del running[job]
                    on_end(job, result)
                elif time.monotonic() > deadline:
                    process.cut_off()
        is_cpu_idle = sample.has_room_for_a_job()
