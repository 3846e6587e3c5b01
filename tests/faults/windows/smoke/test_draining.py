"""A node that is told to stop finishes its request, exits, and leaves no process behind."""

import asyncio

import pytest

from dsd_core.system.event_loop import new_event_loop
from tests.faults.windows.smoke.programs import IS_WINDOWS, MODEL, eventually, have_ended, run, start_node, windows_only
from tests.swarm_client import swarm_client

PROMPT = "Question: Mia has 3 shells and finds 4 more. How many shells does she have?\nAnswer:"
TOKENS = 8
EXIT_CODES = {"ctrl-c": 130, "ctrl-break": 0, "close": None} if IS_WINDOWS else {"sigterm": 0}
"""When a console closes, Windows may kill the launcher of a virtual environment before it passes on the code."""
SIGNAL_WITH_FULL_WAKEUP_SOCKET = """
import asyncio, contextlib, signal
from dsd_core.cli import command, stop_signals

async def main():
    stop = stop_signals.stop_signal()
    with contextlib.suppress(BlockingIOError):
        while True:
            asyncio.get_running_loop()._csock.send(bytes(1 << 16))
    signal.raise_signal(signal.SIGTERM)
    await stop.wait()
    print("stopped")

command.run(main())
"""


@pytest.fixture(scope="module")
def runner():
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        yield runner


@pytest.mark.parametrize("event", EXIT_CODES)
def test_a_running_request_finishes_after_a_stop_event(event, runner):
    async def generate(join):
        tokens = []
        async with swarm_client([join], MODEL, "none") as client:
            async for chunk in client.stream(PROMPT, max_new_tokens=TOKENS, speculation="off"):
                if not tokens:  # This blocks the client, so the worker has to compute the rest after the event.
                    assert len(chunk.tokens) < TOKENS - 2
                    node.send(event)
                    node.wait_for("draining; ")
                tokens += chunk.tokens
        return tokens

    with start_node("--json", "--verbose") as node:
        join, descendants = node.ready()["join"], node.descendants
        assert len(runner.run(generate(join))) == TOKENS
        assert EXIT_CODES[event] in (node.wait(), None)
        eventually(lambda: have_ended(descendants), 30)
        assert "Traceback" not in node.log


@windows_only
def test_a_stop_request_prints_no_traceback_when_the_wakeup_socket_is_full():
    done = run("-c", SIGNAL_WITH_FULL_WAKEUP_SOCKET)
    assert done.stdout.split() == [b"stopped"]
    assert b"Traceback" not in done.stderr
