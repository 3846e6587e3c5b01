"""Which failures count as timeouts, and their one second try."""

import asyncio
import re
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.conftest import eventually, time_limit
from tests.retries import is_timeout
from tests.sample_suite import run_make
from tests.tiers import TESTS

SAMPLE = dedent("""
    import os, pathlib, pytest
    pytestmark = pytest.mark.faults("simulation")

    def is_first_try(name):
        tried = os.path.exists(name)
        pathlib.Path(name).touch()
        return not tried

    def time_out_once(name):
        if is_first_try(name):
            raise TimeoutError("no answer")

    @pytest.fixture
    def leaks_once():
        yield
        assert not is_first_try("leak")

    def test_slow_once(): time_out_once("slow")
    def test_always_slow(): raise TimeoutError
    def test_wrong_token(): assert not is_first_try("token")
    def test_lost_data(): is_first_try("data") and open("identity.key")
    def test_leak(leaks_once): time_out_once("teardown")

    def test_poll():
        while is_first_try("poll"): raise TimeoutError

    @pytest.mark.no_retry
    def test_marked(): time_out_once("marked")
""")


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


@pytest.mark.faults("core")
def test_only_a_timeout_gets_a_second_try_and_a_pass_is_then_listed_as_flaky(tmp_path):
    done = run_make("faults-simulation", SAMPLE, tmp_path)
    assert done.returncode != 0
    assert re.findall(r"^FLAKY \S+::test_(\w+)", done.stdout, re.MULTILINE) == ["slow_once"]
    failed = set(re.findall(r"^FAILED \S+::test_(\w+)", done.stdout, re.MULTILINE))
    assert failed == {"always_slow", "wrong_token", "lost_data", "leak", "poll", "marked"}
    assert " 2 rerun" in done.stdout


@pytest.mark.faults("core")
def test_a_crash_gets_no_second_try(tmp_path):
    source = SAMPLE.partition("def test_")[0] + "def test_crashes_once(): is_first_try('crash') and os._exit(1)"
    done = run_make("side-by-side-simulation", source, tmp_path, "DISTRIBUTION=worksteal")
    assert done.returncode != 0
    assert "crashed while running" in done.stdout
