"""Notes each wait that runs into its deadline. A machine's processes import this file as their `sitecustomize`.

It sees `asyncio.timeout`, `wait_for`, and loops that sleep past their variable `deadline`. So it needs no help from the
product, also in an earlier release, and a new wait is counted without anybody's thinking of it.
"""

import json
import os
import sys
import time

SHORT_SECONDS = 0.5
"""A wait with at most this limit is not noted, even if a busy host ends it late."""

sys.modules.update(torch=None, transformers=None)  # as in the install without PyTorch


def _cpu_pressure():
    """Return the share of the last ten seconds in which some process of the host waited for a core, or 0 if Linux hides it."""
    try:
        with open("/proc/pressure/cpu") as file:
            return float(file.read().split()[1].removeprefix("avg10=")) / 100
    except OSError:
        return 0.0


def _note(frame, began_at):
    while frame.f_back and "/dsd_" not in frame.f_code.co_filename:
        frame = frame.f_back
    line = {"wait": frame.f_code.co_qualname, "began_at": began_at, "ended_at": time.monotonic()}
    line["cpu_pressure"] = _cpu_pressure()
    with open(os.environ["WEEK_EXPIRIES"], "a") as file:
        file.write(json.dumps(line) + "\n")


def _watch_waits():
    import asyncio

    enter, leave = asyncio.Timeout.__aenter__, asyncio.Timeout.__aexit__
    wait_for, sleep, blocking_sleep = asyncio.wait_for, asyncio.sleep, time.sleep
    first_seen = {}

    def watched_enter(timeout):
        timeout.began_at = time.monotonic()
        return enter(timeout)

    def watched_leave(timeout, *error):
        if timeout.expired() and timeout.when() > timeout.began_at + SHORT_SECONDS:
            _note(sys._getframe(1), timeout.began_at)
        return leave(timeout, *error)

    async def watched_wait_for(awaitable, timeout):  # noqa: ASYNC109
        began_at = time.monotonic()
        try:
            return await wait_for(awaitable, timeout)
        except TimeoutError:
            if timeout is None or timeout > SHORT_SECONDS:
                _note(sys._getframe(1), began_at)
            raise

    def check_deadline(frame):
        if frame and "deadline" in frame.f_code.co_varnames and "/dsd_" in frame.f_code.co_filename:
            deadline = frame.f_locals.get("deadline")
            if isinstance(deadline, float):
                first_seen.setdefault(deadline, time.monotonic())
                if time.monotonic() >= deadline:
                    _note(frame, first_seen.pop(deadline))

    async def watched_sleep(seconds, result=None):
        await sleep(seconds)
        check_deadline(sys._getframe().f_back)
        return result

    def watched_blocking_sleep(seconds):
        blocking_sleep(seconds)
        check_deadline(sys._getframe().f_back)  # There is none if gRPC sleeps while Python exits.

    asyncio.Timeout.__aenter__, asyncio.Timeout.__aexit__ = watched_enter, watched_leave
    asyncio.sleep, time.sleep = watched_sleep, watched_blocking_sleep
    if sys.version_info < (3, 12):  # Later, it uses `asyncio.timeout`.
        asyncio.wait_for = watched_wait_for


if any(word.startswith(("dsd_launcher", "dsd_node", "dsd_client")) for word in sys.orig_argv):
    _watch_waits()
