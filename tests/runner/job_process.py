"""Runs a job in a copy of the runner, which has done the slow imports once for all jobs.

The copy is a keeper. It forks pytest, adopts whatever that leaves behind, and kills it in the end. So no process outlives its
job, and the keeper's CPU time is that of the whole job. The keeper passes SIGINT on to pytest, and kills pytest on SIGTERM.
"""

import atexit
import json
import os
import signal
import sys
import traceback
from collections.abc import Collection
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import psutil
import pytest

from tests import linux, zygote
from tests.runner.jobs import GROUPS_WITH_FREED_MEMORY_OVERWRITTEN, Job
from tests.runner.timeouts import is_timeout
from tests.tiers import NOT_APPLICABLE

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
SELECTED = "selected"
"""The outcome that every test has at first. One that keeps it has not ended, whatever pytest's exit code says."""


@dataclass(frozen=True)
class PytestCall:
    job: Job
    options: list[str]
    settled_tests: Collection[str]
    log: Path
    outcomes: Path
    """The file that gets a line of JSON for each outcome: the test's id, `SELECTED` or a field of `Result`, and the reason."""
    is_warm: bool
    """Whether the runner has imported `zygote.Kind.PROGRAMS`."""


class Progress:
    """A pytest plugin that leaves out the tests of other shards and of earlier calls, and notes each outcome at once."""

    def __init__(self, call: PytestCall) -> None:
        self._call = call
        self._outcomes: dict[str, tuple[str, str]] = {}

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, items):
        yield
        job = self._call.job
        items[:] = [item for item in items[job.shard :: job.shards] if item.nodeid not in self._call.settled_tests]
        for item in items:
            self._note(item.nodeid, SELECTED, "")

    def pytest_collectreport(self, report):
        if not report.passed:
            self._note(report.nodeid or self._call.job.file, *_outcome(report))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        may_retry = call.excinfo is not None and not item.get_closest_marker("no_retry")
        report.has_timed_out = may_retry and is_timeout(call.excinfo.value, item.config.rootpath)
        return report

    def pytest_runtest_logreport(self, report):
        earlier = self._outcomes.get(report.nodeid, ("",))[0]
        # A teardown that finds a leak takes away the second try of a test that has timed out.
        is_news = report.failed if earlier == "timed_out" else not report.passed
        if is_news and earlier != "failed":
            self._outcomes[report.nodeid] = _outcome(report)
            if report.failed:  # The job may be cut off in this test's teardown, and the next call must not retry it.
                self._note(report.nodeid, *_outcome(report))
        if report.when == "teardown":
            self._note(report.nodeid, *self._outcomes.pop(report.nodeid, ("passed", "")))

    def _note(self, test: str, outcome: str, reason: str) -> None:
        with self._call.outcomes.open("a") as file:
            file.write(json.dumps([test, outcome, reason]) + "\n")


def _outcome(report) -> tuple[str, str]:
    if report.failed:
        crash = getattr(report.longrepr, "reprcrash", None)
        error = crash.message.partition("\n")[0] if crash else str(report.longrepr).strip().rpartition("\n")[2]
        return "timed_out" if getattr(report, "has_timed_out", False) else "failed", error
    if hasattr(report, "wasxfail"):
        return "not_applicable", f"it is expected to fail: {report.wasxfail}"
    reason = report.longrepr[2].removeprefix("Skipped: ")
    return ("not_applicable", reason.removeprefix(NOT_APPLICABLE)) if reason.startswith(NOT_APPLICABLE) else ("skipped", reason)


def start(call: PytestCall) -> int:
    """Start a job, and return the id of its keeper.

    A program that a test forks inherits the callers' frames, and exits through them. So no caller may catch SystemExit, or have
    a `finally` or a `with` around this call.
    """
    sys.stdout.flush()
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The runner's handlers must not run in the keeper.
    if keeper := os.fork():
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        return keeper
    os.setsid()  # The terminal's Ctrl-C is for the runner.
    with open(os.devnull) as nothing, call.log.open("a") as log:
        for number, file in enumerate((nothing, log, log)):
            os.dup2(file.fileno(), number)
    if child := os.fork():
        _keep(child)
    _run_pytest(call)


def _keep(child: int) -> NoReturn:
    signal.signal(signal.SIGINT, lambda *_: os.kill(child, signal.SIGINT))
    signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGKILL))
    if sys.platform == "linux":
        linux.end_with_parent(signal.SIGINT)  # A closed terminal ends only the runner, since the job has its own session.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    with linux.adopting_orphans() if sys.platform == "linux" else nullcontext():
        while (ended := os.wait())[0] != child:
            pass
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        while left_behind := psutil.Process().children():
            for process in left_behind:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            os.wait()
    code = os.waitstatus_to_exitcode(ended[1])
    os._exit(code if code >= 0 else 128 - code)  # A shell reports a signal so.


def _run_pytest(call: PytestCall) -> NoReturn:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    if call.job.group in GROUPS_WITH_FREED_MEMORY_OVERWRITTEN and sys.platform == "linux":
        linux.overwrite_freed_memory()
        os.environ.update(linux.OVERWRITE_FREED_MEMORY)
        zygote.ENVIRONMENT.update(linux.OVERWRITE_FREED_MEMORY)
    if call.is_warm:
        zygote.prepare_for_long_tests()
    job, code = call.job, pytest.ExitCode.INTERNAL_ERROR
    selection = [job.file, f"--tier={job.group}", "-m", job.lane.value, "-k", job.keywords, "--allow-skips"]
    preloaded_plugins = "-Wignore:Module already imported:pytest.PytestAssertRewriteWarning"
    try:
        code = pytest.main([*selection, preloaded_plugins, *call.options], plugins=[Progress(call)])
    except BaseException:
        traceback.print_exc()
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)  # A normal exit would take a second to unload torch.
