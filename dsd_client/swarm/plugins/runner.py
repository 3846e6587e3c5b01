"""Runs one session's plug-ins on threads of its own, so that one that stalls holds up no other request."""

import asyncio
import logging
import traceback
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Literal, TypeVar

from dsd_client.swarm.plugins.checks import call_plugin
from dsd_core.errors import PluginFailed
from dsd_engine.model.compute_thread import ComputeThread

log = logging.getLogger(__name__)

Result = TypeVar("Result")
Role = Literal["drafting", "acceptance"]
"""The roles of plug-ins. Each has a thread, so that a ruling never waits for the drafter."""

CLOSING_SECONDS = 1.0
"""How long a session that ends early waits for a running call. The program's next request may use the same object."""


class PluginRunner:
    """Makes a session's calls of plug-ins, one at a time for each role. A thread starts at its first call.

    A call that takes over `limit_seconds` has stalled. It raises PluginFailed, and its daemon thread is left behind.
    """

    def __init__(self, limit_seconds: float) -> None:
        self._limit_seconds = limit_seconds
        self._threads: dict[Role, ComputeThread] = {}
        self._turns: dict[Role, asyncio.Lock] = {}
        self._calls: set[asyncio.Task[object]] = set()
        self._failure: BaseException | None = None
        self._is_closed = False

    async def call(self, role: Role, work: Callable[[], Result]) -> Result:
        """Return the result of `work`. If the caller is cancelled, the call is still watched until it returns or stalls."""
        call = asyncio.create_task(self._watch(role, work))
        self._calls.add(call)
        call.add_done_callback(self._on_returned)
        return await asyncio.shield(call)

    async def finish(self) -> None:
        """Wait for the calls that a completion has outrun, and raise the first failure. Luck then hides no fault."""
        if self._calls:
            await asyncio.wait(self._calls)
        if self._failure is not None:
            raise self._failure

    async def close(self) -> None:
        """Start no further call, and let the threads end."""
        self._is_closed = True
        for thread in self._threads.values():
            thread.release()
        if not self._calls:
            return
        await asyncio.wait(self._calls, timeout=CLOSING_SECONDS)
        for thread in self._threads.values():
            if running := _plugin_traceback(thread.frame()):
                log.warning("a request has ended while its plug-in still runs:\n%s", "".join(traceback.format_tb(running)))

    async def _watch(self, role: Role, work: Callable[[], Result]) -> Result:
        async with self._turns.setdefault(role, asyncio.Lock()):
            if self._failure is not None:
                raise self._failure
            if self._is_closed:
                raise asyncio.CancelledError
            if role not in self._threads:
                self._threads[role] = ComputeThread(f"dsd-plugin-{role}")
            thread = self._threads[role]
            try:
                async with asyncio.timeout(self._limit_seconds):
                    return await thread.submit(work)
            except TimeoutError:
                stack = _plugin_traceback(thread.frame())
                thread.interrupt()
            self._failure = self._stalled(stack)
            raise self._failure

    def _on_returned(self, call: "asyncio.Task[object]") -> None:
        self._calls.discard(call)
        error = None if call.cancelled() else call.exception()
        self._failure = self._failure or error

    def _stalled(self, stack: TracebackType | None) -> PluginFailed:
        """Return the error of a stalled call. Its `__cause__` has the traceback of the place where it stands."""
        name = f"the plug-in {stack.tb_frame.f_code.co_qualname}" if stack else "a plug-in"
        cause = f"{name} has not returned within {self._limit_seconds:g} seconds"
        error = PluginFailed(cause, "see its traceback, which is this error's __cause__", "raise the client's timeout")
        error.__cause__ = TimeoutError("the plug-in stalled here").with_traceback(stack)
        return error


def _plugin_traceback(frame: FrameType | None) -> TracebackType | None:
    """Return the traceback from a plug-in's entry to `frame`, or None if that frame is not within a plug-in."""
    stack = None
    while frame is not None and frame.f_code is not call_plugin.__code__:
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
        frame = frame.f_back
    return None if frame is None else stack
