"""Runs the Python function of a tool call, so that it neither blocks the event loop nor outlasts its request."""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from dsd_client.chat.chat_answer import Call
from dsd_client.message_types import Message
from dsd_core.system.tasks import TaskSet

CLEANUP_SECONDS = 1.0
"""How long a cancelled request waits for an async tool to clean up. One that ignores its cancellation is left behind."""
_running = TaskSet()


async def run_tool(call: Call) -> Message:
    """Return the message with the call's result, or with its exception, from which the model can correct itself."""
    task = asyncio.create_task(_reply(call))
    _running.add(task)  # type: ignore[arg-type]
    task.add_done_callback(_running.discard)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait([task], timeout=CLEANUP_SECONDS)
        raise


async def _reply(call: Call) -> Message:
    try:
        result, error = await _in_daemon_thread(call.run)
        if error is None and inspect.isawaitable(result):
            result = await result
    except (Exception, SystemExit) as raised:  # A SystemExit, as from argparse, would end the event loop.
        error = raised
    if isinstance(error, asyncio.CancelledError):
        raise error
    return call.reply(result if error is None else f"Error: {type(error).__name__}: {error}")


async def _in_daemon_thread(function: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """Return the function's result and exception. In an executor, one that hangs would keep the program from exiting."""
    outcome: Future[tuple[Any, BaseException | None]] = Future()

    def run() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result((function(), None))
            except BaseException as error:  # It is passed as a value, since asyncio's futures refuse a StopIteration.
                outcome.set_result((None, error))

    threading.Thread(target=contextvars.copy_context().run, args=[run], name="dsd-tool", daemon=True).start()
    return await asyncio.wrap_future(outcome)
