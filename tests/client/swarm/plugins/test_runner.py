"""A plug-in that stalls fails with its own traceback, and holds up neither other calls nor the program's exit."""

import asyncio
import subprocess
import sys
import threading
import traceback
from functools import partial

import pytest

from dsd_client import PluginFailed
from dsd_client.swarm.plugins import runner as runner_module
from dsd_client.swarm.plugins.checks import call_plugin
from dsd_client.swarm.plugins.runner import PluginRunner
from tests.conftest import eventually

SHORT_SECONDS = 0.2


def plugin(function):
    return partial(call_plugin, "the test's plug-in", function)


def plugin_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("dsd-plugin")]


async def test_an_endless_loop_fails_with_its_traceback_and_is_ended():
    def spin():
        while True:
            pass

    runner = PluginRunner(SHORT_SECONDS)
    with pytest.raises(PluginFailed, match=r"spin has not returned within 0\.2 seconds") as failed:
        await runner.call("acceptance", plugin(spin))
    assert [frame.name for frame in traceback.extract_tb(failed.value.__cause__.__traceback__)] == ["spin"]
    await runner.close()
    await eventually(lambda: not plugin_threads())


async def test_a_ruling_does_not_wait_for_the_drafter_and_a_fault_that_was_outrun_is_raised_at_the_end():
    runner, ruled = PluginRunner(60), threading.Event()
    drafting = asyncio.create_task(runner.call("drafting", plugin(lambda: ruled.wait() / 0)))
    assert await runner.call("acceptance", lambda: 7) == 7
    drafting.cancel()
    ruled.set()
    with pytest.raises(PluginFailed, match="ZeroDivisionError"):
        await runner.finish()
    await runner.close()


async def test_a_request_that_ends_during_a_call_logs_where_that_stands(monkeypatch, caplog):
    monkeypatch.setattr(runner_module, "CLOSING_SECONDS", 0.01)
    runner, entered, released = PluginRunner(60), threading.Event(), threading.Event()

    def slow_rule():
        entered.set()
        released.wait()

    call = asyncio.create_task(runner.call("acceptance", plugin(slow_rule)))
    await eventually(entered.is_set)
    await runner.close()
    released.set()
    await call
    assert "in slow_rule" in caplog.text
    await eventually(lambda: not plugin_threads())


@pytest.mark.faults("sessions")
def test_the_program_exits_although_a_plugin_blocks_for_ever():
    program = """
import asyncio, threading
from dsd_client.swarm.plugins.runner import PluginRunner
asyncio.run(PluginRunner(0.1).call("drafting", threading.Event().wait))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert "PluginFailed: a plug-in has not returned" in done.stderr
