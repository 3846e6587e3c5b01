"""Runs the Python function of a tool call, and awaits what it returns. Its blocking parts never run on the event loop."""

import asyncio
import contextvars
import inspect
import signal
import threading
import traceback
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from typing import Any

from dsd_client.chat.tools.results import MAX_ITEMS, UnfitResult, error_text, result_text
from dsd_client.processing.message_types import Message
from dsd_client.sdk.chat_answer import Call
from dsd_client.sdk.event_loop_thread import ERRANDS
from dsd_core.system.tasks import TaskSet

CLEANUP_SECONDS = 1.0
"""How long a cancelled request waits for an async tool to clean up. One that ignores its cancellation is left behind."""
_running = TaskSet()


async def run_tool(call: Call) -> Message:
    """Return the message with the call's result, or with its exception, from which the model can correct itself.

    Raises UnfitResult if the result cannot reach the model whole.
    """
    task = asyncio.create_task(_reply_text(call))
    _running.add(task)  # type: ignore[arg-type]
    task.add_done_callback(_running.discard)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait([task], timeout=CLEANUP_SECONDS)
        raise
    # The request goes on, so a cancellation has come from within the tool.
    return call.reply(error_text(asyncio.CancelledError()) if task.cancelled() else task.result())


async def _reply_text(call: Call) -> str:
    outcome = await _off_loop(call.run, call.name)
    while not isinstance(outcome, str):
        try:
            result = await _awaited(outcome)
        except (Exception, BaseExceptionGroup, SystemExit) as error:  # A SystemExit, as from argparse, would end the loop.
            return error_text(error)
        outcome = await _off_loop(lambda: result, call.name)  # noqa: B023
    return outcome


async def _awaited(pending: Any) -> Any:
    """Return the result of an awaitable or of an executor's future, or the items of an async iterator."""
    if isinstance(pending, Future):
        return await asyncio.wrap_future(pending)
    if inspect.isawaitable(pending):
        return await pending
    items = []
    async for item in pending:
        items.append(item)
        if len(items) > MAX_ITEMS:  # `result_text` refuses them.
            break
    return items


async def _off_loop(function: Callable[[], Any], tool: str) -> Any:
    """Return the text of the function's result or exception, or else a result that has to be awaited.

    A lazy result is read on the function's thread, to which a database's cursor is bound. That is the thread that waits for
    a `SyncClient`, or else a daemon thread: in an executor, a function that hangs would keep the program from exiting.
    """
    outcome: Future[Any] = Future()
    errands = ERRANDS.get()

    def run() -> None:
        if not outcome.set_running_or_notify_cancel():
            return
        try:
            result = function()
            is_pending = inspect.isawaitable(result) or isinstance(result, Future | AsyncIterator)
            outcome.set_result(result if is_pending else result_text(result, tool))
        except UnfitResult as error:
            outcome.set_exception(error)
        except BaseException as error:
            if errands is not None and _ends_program(error):
                raise
            outcome.set_result(error_text(error))

    if errands is not None:
        errands.put(run)
    else:
        threading.Thread(target=contextvars.copy_context().run, args=[run], name="dsd-tool", daemon=True).start()
    return await asyncio.wrap_future(outcome)


def _ends_program(error: BaseException) -> bool:
    """Return whether an exception is Ctrl-C, or the exit of a signal handler that has interrupted a tool on the main thread."""
    if not isinstance(error, SystemExit):
        return isinstance(error, KeyboardInterrupt)
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))
