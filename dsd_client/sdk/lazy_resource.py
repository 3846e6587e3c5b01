"""A resource that opens at its first use, and closes by itself if its owner never closes it."""

import asyncio
import os
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Generic, TypeVar

from dsd_client.swarm.client import OTHER_LOOP
from dsd_client.swarm.forks import require_own
from dsd_core.errors import ErrorText, UsageError
from dsd_core.system.tasks import run_shielded

Resource = TypeVar("Resource")

CLOSED_DURING_CALL = ErrorText("the client was closed during this call", "close it after its calls have ended")


class LazyResource(Generic[Resource]):
    """Opens `create()` on demand, once for all concurrent callers, and anew after a failure.

    A task holds the resource open. `asyncio.run` cancels that task when it ends, so the resource closes with its event loop,
    and the next loop opens another. Garbage collection of this object cancels the task too.
    """

    def __init__(self, create: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        self._create = create
        self._holder: _Holder[Resource] | None = None

    @property
    def current(self) -> Resource | None:
        """The resource, if it is open."""
        holder = self._holder
        return holder.opened.result() if holder and holder.is_alive and holder.opened.done() else None

    async def get(self) -> Resource:
        """Return the open resource. A caller that is cancelled leaves it opening for the others."""
        holder = self._own_holder()
        if holder is None:
            holder = self._holder = _Holder(self._create())
            finalizer = weakref.finalize(self, holder.abandon)
            finalizer.atexit = False
            holder.task.add_done_callback(lambda _: finalizer.detach())
        return await asyncio.shield(holder.opened)

    async def close(self, *, at_once: bool = False) -> None:
        """Close the resource. With `at_once`, its context manager sees a cancellation."""
        if holder := self._own_holder():
            self._holder = None
            await holder.close(at_once=at_once)

    def require_own_loop(self) -> None:
        self._own_holder()

    def _own_holder(self) -> "_Holder[Resource] | None":
        """Return the holder, unless it has ended. Raises UsageError if it belongs to another process or event loop."""
        if self._holder is None or not self._holder.is_alive:
            return None
        require_own(self._holder.process)
        if self._holder.task.get_loop() is not asyncio.get_running_loop():
            raise UsageError(OTHER_LOOP)
        return self._holder


class _Holder(Generic[Resource]):
    """The task that opens a resource and keeps it open."""

    def __init__(self, manager: AbstractAsyncContextManager[Resource]) -> None:
        self.process = os.getpid()
        self.opened: asyncio.Future[Resource] = asyncio.get_running_loop().create_future()
        self._closing = asyncio.Event()
        self.task = asyncio.create_task(self._hold(manager))
        self.task.add_done_callback(self._report_failure)

    @property
    def is_alive(self) -> bool:
        return not (self.task.done() or self.task.get_loop().is_closed())

    async def close(self, *, at_once: bool) -> None:
        self._closing.set()
        if at_once or not self.opened.done():
            self.task.cancel()
        try:
            await asyncio.wait([self.task])
        finally:
            self.task.cancel()  # If the caller is cancelled, as by Ctrl-C, the resource need not finish its work.
            await run_shielded(self._ended())

    async def _ended(self) -> None:
        await asyncio.wait([self.task])
        if not self.task.cancelled() and self.opened.exception() is None:
            self.task.result()

    def abandon(self) -> None:
        """Cancel the task from any thread, without waiting."""
        if self.process == os.getpid():
            with suppress(RuntimeError):  # The loop is closed.
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)

    async def _hold(self, manager: AbstractAsyncContextManager[Resource]) -> None:
        async with manager as resource:
            self.opened.set_result(resource)
            await self._closing.wait()

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not self.opened.done():
            error = None if task.cancelled() else task.exception()
            self.opened.set_exception(error or UsageError(CLOSED_DURING_CALL))
            self.opened.exception()  # Otherwise asyncio logs it if every caller has left.
