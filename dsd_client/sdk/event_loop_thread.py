"""The thread whose event loop runs the calls of all `SyncClient`s."""

import asyncio
import os
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from queue import Empty, SimpleQueue
from typing import Any, ClassVar, Generic, TypeVar

from dsd_client.sdk.batch import END
from dsd_core.errors import DsdError
from dsd_core.system.event_loop import new_event_loop

Value = TypeVar("Value")
Errands = SimpleQueue[Callable[[], None]]
"""Functions that the event loop wants a waiting thread to run."""
ERRANDS: ContextVar[Errands | None] = ContextVar("errands", default=None)
"""The errands of the thread that waits for the current task, or None outside a `Job`."""

CLEANUP_SECONDS = 5.0
"""Seconds allowed for requests to stop after Ctrl-C, and for connections to close before a fork or the program's exit."""
THREAD_NAME = "dsd-client"
INTERRUPT_POLL_SECONDS = 0.1 if sys.platform == "win32" else None
"""How often a waiting thread wakes on Windows, where Ctrl-C cannot interrupt a wait."""


async def close_stream(items: AsyncGenerator[Any, None]) -> None:
    with suppress(DsdError, RuntimeError):  # Nobody is left to be told, and a running stream is being cancelled.
        await items.aclose()


class EventLoopThread:
    """An event loop in a daemon thread, which runs while it has users. gRPC's asyncio API supports one loop per process."""

    _shared: ClassVar["EventLoopThread | None"] = None
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self) -> None:
        self.loop = new_event_loop()
        self.process = os.getpid()
        self.thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
        self._users = 0
        self.thread.start()

    @classmethod
    def acquire(cls) -> "EventLoopThread":
        with cls._lock:
            if cls._shared is None or cls._shared.process != os.getpid():
                cls._shared = cls()
            cls._shared._users += 1
            return cls._shared

    def release(self) -> None:
        """End one use. After the last, the loop stops, and any other thread waits for that."""
        with self._lock:
            self._users -= 1
            if self._users:
                return
            EventLoopThread._shared = None
        self.loop.call_soon_threadsafe(self.loop.stop)
        if threading.current_thread() is not self.thread:
            self.thread.join()

    def run(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Run a coroutine for another thread, and return its result."""
        job = Job(coroutine)
        try:
            self.loop.call_soon_threadsafe(job.start)
            return job.result()
        except BaseException:
            job.interrupt(self.loop)
            raise

    def iterate(self, items: AsyncGenerator[Value, None]) -> Generator[Value, None, None]:
        """Yield a stream's items to another thread. Closing the generator waits until the stream has closed."""
        try:
            while (item := self.run(anext(items, END))) is not END:
                yield item
        finally:
            self.run(close_stream(items))

    @staticmethod
    def join_all(seconds: float) -> None:
        """Wait up to `seconds` for the loop's thread to end, and for an earlier one that is still stopping."""
        for thread in threading.enumerate():
            if thread.name == THREAD_NAME:
                thread.join(seconds)

    def _run(self) -> None:
        try:
            self.loop.run_forever()
        finally:
            self.loop.close()


class Job(Generic[Value]):
    """A coroutine submitted to the loop's thread. It can be cancelled even before it starts, as Ctrl-C requires."""

    def __init__(self, coroutine: Coroutine[Any, Any, Value], errands: Errands | None = None) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[Value] | None = None
        self._outcome: Future[Value] = Future()
        self._errands = queue = errands or Errands()
        self._outcome.add_done_callback(lambda _: queue.put(lambda: None))  # It wakes the waiting thread.

    def start(self) -> None:
        """Start the coroutine as a task. This must be called on the loop's thread."""
        context = copy_context()
        context.run(ERRANDS.set, self._errands)
        self._task = asyncio.create_task(self._coroutine, context=context)
        self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        """Cancel the job, whether or not it has started. Once `start` is scheduled, call this on the loop's thread."""
        if self._task is not None:
            self._task.cancel()
        else:
            self._coroutine.close()
            self._outcome.cancel()

    def interrupt(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel an unfinished job from the thread that waits for it, as on Ctrl-C, and wait for its cleanup."""
        if not self.is_done:
            loop.call_soon_threadsafe(self.cancel)
            self.wait(CLEANUP_SECONDS)

    def abandon(self) -> None:
        """Release the thread that waits for the job, although that has not finished."""
        self._outcome.cancel()

    @property
    def is_done(self) -> bool:
        """Whether the coroutine has ended, or will never start."""
        return self._outcome.done() and (self._task is None or self._task.done())

    def result(self) -> Value:
        """Run errands until the job has finished, and return its result."""
        while not self._outcome.done():
            try:
                errand = self._errands.get(timeout=INTERRUPT_POLL_SECONDS)
            except Empty:
                continue
            errand()
        return self._outcome.result()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the job to finish, including its cleanup."""
        with suppress(CancelledError, TimeoutError):
            self._outcome.exception(seconds)

    def _finish(self, task: asyncio.Task[Value]) -> None:
        if task.cancelled() or self._outcome.cancelled():
            self._outcome.cancel()
        elif (error := task.exception()) is not None:
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(task.result())
