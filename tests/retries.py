"""The pytest plugin that gives a long test a second try after a timeout, and lists it as flaky if it passes then."""

import asyncio
import inspect
import re
import subprocess
import traceback
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.tiers import LONG_TIERS

TIMEOUTS = (TimeoutError, subprocess.TimeoutExpired)
TEST_PACKAGES = ("tests", "testbed")
WHILE_LOOP = re.compile(r"^\s*while\b", re.MULTILINE)


def pytest_collection_finish(session):
    """Mark the tests for pytest-rerunfailures. A teardown that finds a leak takes the second try away."""
    if session.config.getoption("tier") in LONG_TIERS:
        condition = partial(is_timeout, root=session.config.rootpath)
        for item in session.items:
            if not item.get_closest_marker("no_retry"):
                item.add_marker(pytest.mark.flaky(reruns=1, condition=condition, rerun_except=AssertionError))


@pytest.hookimpl(tryfirst=True, optionalhook=True)
def pytest_handlecrashitem():
    """Keep pytest-rerunfailures from repeating a test that has crashed its worker. A use after free crashes only at times."""
    return True


def pytest_terminal_summary(terminalreporter):
    retried = {report.nodeid for report in terminalreporter.getreports("rerun")}
    failed = {report.nodeid for outcome in ("failed", "error") for report in terminalreporter.getreports(outcome)}
    for test in sorted(retried - failed):
        terminalreporter.write_line(f"FLAKY {test} passed only on its second try", yellow=True)


def is_timeout(error: BaseException, root: Path) -> bool:
    """Return whether a wait for an answer has expired, and nothing else has gone wrong.

    A poll that expires does not count. It has seen a wrong state until the end, and that is how tests find a leak or lost data.
    """
    errors = list(_with_causes(error))
    expired = [each for each in errors if not isinstance(each, asyncio.CancelledError)]
    only_timeouts = bool(expired) and all(isinstance(each, TIMEOUTS) for each in expired)
    return only_timeouts and not any(_may_have_polled(each, root) for each in errors)


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and all that led to it. A cleanup that times out must not hide the failed assertion before it."""
    pending, seen = [error], set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        pending += [each.__cause__, each.__context__]
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        else:
            yield each


def _may_have_polled(error: BaseException, root: Path) -> bool:
    """Return whether the error has passed through a function of the tests that has a `while` loop, as `eventually` does."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        file = Path(frame.f_code.co_filename)
        is_test_code = any(file.is_relative_to(root / package) for package in TEST_PACKAGES)
        if is_test_code and WHILE_LOOP.search(inspect.getsource(frame.f_code)):
            return True
    return False
