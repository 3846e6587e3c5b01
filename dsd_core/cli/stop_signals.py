"""Stop requests on every platform: SIGTERM, and the Windows console events that take its place.

Windows cannot send SIGTERM to another process, but a process can raise it in itself. Ctrl-Break, a closing console and a
parent's request (`child_process.py`) do that, so each command has one way to stop.
"""

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

TERMINATED = 143
"""The exit code after SIGTERM."""

CTRL_BREAK_EVENT, CTRL_CLOSE_EVENT, CTRL_SHUTDOWN_EVENT = 1, 2, 6

DRAIN_SECONDS = 30.0
"""How long running requests get after a stop request to a node or to `dsd up`. Whatever would kill those waits longer."""
CLOSE_DRAIN_SECONDS = 4.0
"""How long a command may drain after its console closes. Windows kills it after 5 s, and cleanup needs the rest."""

_stopping = threading.Event()
_interrupted = threading.Event()


def stop_signal() -> asyncio.Event:
    """Return an event that the first stop request or Ctrl-C sets. A second one cancels the calling task."""
    stop, task = asyncio.Event(), asyncio.current_task()
    assert task is not None

    def on_request() -> None:
        _stopping.set()
        if stop.is_set():
            task.cancel()
        stop.set()

    def on_ctrl_c() -> None:
        _interrupted.set()
        on_request()

    on_signal(signal.SIGTERM, on_request)
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        on_signal(signal.SIGINT, on_ctrl_c)
    return stop


def was_interrupted() -> bool:
    """Return whether `stop_signal` has taken a Ctrl-C as a stop request."""
    return _interrupted.is_set()


def on_signal(number: signal.Signals, callback: Callable[[], object]) -> None:
    """Call `callback` in the running event loop whenever the signal arrives. This replaces the previous handler."""
    loop = asyncio.get_running_loop()

    def schedule(*_: object) -> None:
        with suppress(RuntimeError):  # The loop has closed, so the command is already exiting.
            loop.call_soon_threadsafe(callback)

    if sys.platform == "win32":
        signal.signal(number, schedule)
    else:
        loop.add_signal_handler(number, callback)


def stop_once() -> None:
    """Raise SIGTERM from any thread, unless a stop is under way, which a second request would cut short."""
    if not _stopping.is_set():
        _stopping.set()
        _raise_sigterm()


def handle_console_events(*, supervised: bool) -> None:
    """Turn Ctrl-Break and a closing console into SIGTERM on Windows. A `supervised` child leaves Ctrl-Break to its parent."""

    def on_event(event: int) -> bool:
        if event == CTRL_BREAK_EVENT:
            if not supervised:
                _raise_sigterm()
            return True
        if event in (CTRL_CLOSE_EVENT, CTRL_SHUTDOWN_EVENT):
            stop_once()
            time.sleep(CLOSE_DRAIN_SECONDS)
            _raise_sigterm()
            threading.Event().wait()  # Windows kills the process as soon as this handler returns.
        return False

    if sys.platform == "win32":
        from dsd_core.system.windows import kernel

        kernel.add_console_handler(on_event)


def _raise_sigterm() -> None:
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        os._exit(TERMINATED)  # On Windows the default action exits with 3, which is the code of an error.
    signal.raise_signal(signal.SIGTERM)
