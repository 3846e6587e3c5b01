"""Runs the coroutines and streams of one `Client` for threads that block on them."""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable
from concurrent.futures import CancelledError, Future
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, TypeVar

from dsd_client.sdk.batch import END
from dsd_client.sdk.client import Client
from dsd_client.sdk.connection import CLOSED
from dsd_client.sdk.event_loop_thread import CLEANUP_SECONDS, Errands, EventLoopThread, Job, close_stream
from dsd_client.sdk.lazy_resource import CLOSED_DURING_CALL, LazyResource
from dsd_client.swarm import forks
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import UsageError
from dsd_core.system.tasks import TaskSet

Value = TypeVar("Value")


class BlockingCalls:
    """Runs calls from any thread. It uses the shared event loop from its first call until it is closed or abandoned."""

    def __init__(self, client: Client) -> None:
        self._client = client
        client._connection.swarm = LazyResource(self._pausable_swarm)
        self._runner: EventLoopThread | None = None
        self._is_closed = False
        self._closing_thread: threading.Thread | None = None
        self._jobs: set[Job[Any]] = set()
        """The calls that threads are waiting for."""
        self._lock = threading.Lock()
        """Ensures that each call is either refused or among the `_jobs` that `close` cancels."""
        self.unfinished: set[AsyncGenerator[Any, None]] = set()
        self._cancellations = TaskSet()
        """The requests of dropped iterators, while they are being cancelled."""

    @property
    def is_running(self) -> bool:
        return self._runner is not None and self._runner.process == os.getpid()

    def reopen(self) -> None:
        self._is_closed = False

    def run(self, coroutine: Coroutine[Any, Any, Value], errands: Errands | None = None) -> Value:
        """Run a coroutine on the loop's thread and return its result. Ctrl-C cancels it and waits for its cleanup."""
        job, loop = Job(self._after_cancellations(coroutine), errands), None
        try:
            with self._lock:
                loop = self._usable_loop()
                self._jobs.add(job)
                loop.call_soon_threadsafe(job.start)
            return job.result()
        except CancelledError:
            if not self._is_closed:
                raise
            raise UsageError(CLOSED_DURING_CALL) from None
        except BaseException:
            if loop is None:
                job.cancel()
            else:
                job.interrupt(loop)
            raise
        finally:
            self._jobs.discard(job)
            if job.is_done:
                coroutine.close()  # It may have been cancelled before its start.

    def cancel(self, items: AsyncGenerator[Any, None]) -> None:
        """Close a stream without waiting. The garbage collector may call this on any thread, even on the loop's."""
        self.unfinished.discard(items)
        if (runner := self._runner) and self.is_running:
            with suppress(RuntimeError):  # The loop has been closed, and the request with it.
                runner.loop.call_soon_threadsafe(lambda: self._cancellations.start(close_stream(items)))

    def close(self) -> None:
        """Cancel the calls of other threads, refuse further ones, and close the client."""
        with self._lock:
            runner, was_closed, jobs = self._runner, self._is_closed, list(self._jobs)
            if runner is not None and self.is_running:  # After a fork, the open resources belong to the parent.
                _require_other_thread(runner)
            self._is_closed = True
            if runner is None or not self.is_running or was_closed:
                return
            self._closing_thread = threading.current_thread()
        try:
            for job in jobs:
                runner.loop.call_soon_threadsafe(job.cancel)
            for job in jobs:
                job.wait(CLEANUP_SECONDS)
            for items in list(self.unfinished):
                self.cancel(items)
            self.run(self._client.close())
        finally:
            self._runner = self._closing_thread = None
            runner.release()
            for job in jobs:  # A second Ctrl-C may have cut their cleanup short.
                job.abandon()

    def abandon(self) -> None:
        """Begin to close a client that is garbage, or whose program exits, without finishing its audits."""

        async def close(runner: EventLoopThread) -> None:
            await self._client._abandon()
            runner.loop.call_soon(runner.release)

        if (runner := self._runner) is None or not self.is_running:
            return
        self._is_closed, self._runner = True, None
        asyncio.run_coroutine_threadsafe(close(runner), runner.loop)

    def _usable_loop(self) -> asyncio.AbstractEventLoop:
        if self._is_closed and threading.current_thread() is not self._closing_thread:
            raise UsageError(CLOSED)
        if self._runner is None:
            self._runner = EventLoopThread.acquire()
            self._client._connection.is_closed = False
        forks.require_own(self._runner.process)
        _require_other_thread(self._runner)
        return self._runner.loop

    async def _after_cancellations(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Run a call once the iterators that were dropped before it have released their sessions."""
        if self._cancellations:
            await asyncio.wait(self._cancellations, timeout=CLEANUP_SECONDS)
        return await coroutine

    @asynccontextmanager
    async def _pausable_swarm(self) -> AsyncIterator[SwarmClient]:
        """Open a connection that closes before a fork. A running request reconnects as it would after a network failure."""
        loop, loop_thread = asyncio.get_running_loop(), threading.current_thread()

        def pause() -> None:
            if threading.current_thread() is not loop_thread:
                with suppress(TimeoutError):
                    asyncio.run_coroutine_threadsafe(self._after_cancellations(swarm.pause()), loop).result(CLEANUP_SECONDS)

        def resume() -> None:
            loop.call_soon_threadsafe(swarm.resume)

        swarm = self._client._connection.create()
        try:
            async with swarm:
                forks.opened(swarm, forks.Pause(pause, resume))
                yield swarm
        finally:
            forks.closed(swarm)


def _require_other_thread(runner: EventLoopThread) -> None:
    if threading.current_thread() is runner.thread:
        raise UsageError(
            "a callback or an async tool cannot call a SyncClient, which would wait for it", "call it from another thread"
        )


async def read_by_caller(inputs: Iterable[Value], errands: Errands) -> AsyncIterator[Value]:
    """Yield inputs that the waiting thread reads. They may block, be bound to that thread, or come from another call."""
    iterator = iter(inputs)

    def read(value: Future[Value]) -> None:
        if value.set_running_or_notify_cancel():
            try:
                value.set_result(next(iterator, END))
            except Exception as error:
                value.set_exception(error)

    while True:
        pending: Future[Value] = Future()
        errands.put(partial(read, pending))
        if (value := await asyncio.wrap_future(pending)) is END:
            return
        yield value
