"""Which failures count as timeouts, and their one second try."""

import asyncio
import signal
import subprocess
import sys

import pytest

from tests.conftest import eventually, time_limit
from tests.faults.nat.programs import wait_until
from tests.runner.suite import PASSES, Suite
from tests.runner.timeouts import is_timeout
from tests.tiers import TESTS

long = pytest.mark.faults("commands")

FIRST_TRY = """
def is_first_try(name="tried"):
    tried = os.path.exists(name)
    pathlib.Path(name).touch()
    return not tried
"""
SLOW_ONCE = """
def test_slow():
    if is_first_try():
        raise TimeoutError("no answer")
"""


async def a_late_answer():
    async with time_limit(0.01):
        await asyncio.Event().wait()


async def a_slow_program():
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", "import time; time.sleep(60)"], timeout=0.01)


async def a_late_answer_in_a_task_group():
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(a_late_answer())


async def a_wrong_token():
    assert [17] == [18]


async def a_wrong_token_and_a_slow_cleanup():
    try:
        await a_wrong_token()
    finally:
        await a_late_answer()


async def a_wrong_token_beside_a_late_answer():
    raise ExceptionGroup("two tasks", [TimeoutError(), AssertionError()])


async def a_leak():
    sessions = 1
    await eventually(lambda: sessions == 0, 0.01)


async def a_leak_that_a_task_polls_for():
    async def until_free():
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    await asyncio.wait_for(until_free(), 0.01)


async def lost_data():
    raise FileNotFoundError("identity.key")


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (a_late_answer, True),
        (a_slow_program, True),
        (a_late_answer_in_a_task_group, True),
        (a_wrong_token, False),
        (a_wrong_token_and_a_slow_cleanup, False),
        (a_wrong_token_beside_a_late_answer, False),
        (a_leak, False),
        (a_leak_that_a_task_polls_for, False),
        (lost_data, False),
    ],
)
async def test_only_an_expired_wait_for_an_answer_is_a_timeout(failure, expected):
    [error] = await asyncio.gather(failure(), return_exceptions=True)
    assert is_timeout(error, TESTS.parent) == expected


@long
def test_a_timeout_is_tried_again_alone_and_stays_listed_as_flaky(tmp_path):
    is_alone = "    import psutil\n    assert len(psutil.Process().parent().parent().children()) == 1\n"
    files = {name: FIRST_TRY + SLOW_ONCE.replace("try()", f"try({name!r})") + is_alone + PASSES for name in "ab"}
    suite = Suite(tmp_path, **files, c="def test_long(): time.sleep(2)")
    passed = 0, "3 of 3 files passed, 0 failed, 2 flaky"
    assert (suite.run(), suite.ran) == (passed, ["test_long", *["test_passes"] * 2, *["test_slow"] * 4])
    suite.edit("NOTES.md")
    assert (suite.run(), suite.ran) == (passed, [])
    assert "FLAKY tests/test_a.py::test_slow - TimeoutError: no answer" in suite.output


@long
def test_a_second_timeout_is_a_failure_that_no_later_call_tries_again(tmp_path):
    suite = Suite(tmp_path, a="def test_slow(): raise TimeoutError")
    assert (suite.run(), suite.ran) == ((1, "0 of 1 files passed, 1 failed"), ["test_slow"] * 2)
    assert "TimeoutError, and on its second try: TimeoutError" in suite.output
    assert (suite.run("--again"), suite.ran) == ((1, "0 of 1 files passed, 1 failed"), [])


@long
def test_a_wrong_token_a_leak_and_lost_data_get_no_second_try(tmp_path):
    sources = {
        "token": "def test_token(): assert not is_first_try('token')",
        "data": "def test_data(): is_first_try('data') and open('identity.key')",
        "poll": "def test_poll():\n    while is_first_try('poll'): raise TimeoutError",
        "marked": f"@pytest.mark.no_retry{SLOW_ONCE}",
        "failover": SLOW_ONCE.replace("try()", "try('failover')"),
        "teardown": (
            "@pytest.fixture(autouse=True)\ndef leaks():\n    yield\n    assert not is_first_try('leak')\n"
            "def test_teardown():\n    if is_first_try('teardown'): raise TimeoutError"
        ),
    }
    suite = Suite(tmp_path, **{name: FIRST_TRY + source for name, source in sources.items()})
    assert (suite.run(), len(suite.ran)) == ((1, "0 of 6 files passed, 6 failed"), 6)
    assert (suite.run(), suite.ran) == ((1, "0 of 6 files passed, 6 failed"), [])


@long
def test_a_timeout_does_not_excuse_a_later_crash(tmp_path):
    suite = Suite(tmp_path, a=f"{FIRST_TRY}{SLOW_ONCE}def test_crash(): is_first_try('crash') and os._exit(1)")
    assert (suite.run(), suite.ran) == ((1, "0 of 1 files passed, 1 failed"), ["test_crash", "test_slow"])


@long
def test_a_timeout_counts_as_failed_until_a_call_has_time_for_its_second_try(tmp_path):
    waits = "def test_waits(): os.path.exists('go') or time.sleep(600)"
    suite = Suite(tmp_path, a=FIRST_TRY + SLOW_ONCE + waits)
    with suite.start() as process:
        wait_until(lambda: (tmp_path / "ran").exists() and "test_waits" in suite.ran)
        process.send_signal(signal.SIGINT)
        assert process.communicate()[0].endswith("0 of 1 files passed, 1 failed\n")
    (tmp_path / "go").touch()
    assert (suite.run(), suite.ran) == ((0, "1 of 1 files passed, 0 failed, 1 flaky"), ["test_slow", "test_waits"])
