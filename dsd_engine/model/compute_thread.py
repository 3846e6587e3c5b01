"""A worker thread for forward passes and drafting, which keeps computation off the event loop."""

import asyncio
import ctypes
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from threading import Thread
from types import FrameType
from typing import Any, TypeVar

Result = TypeVar("Result")


class ComputeThread:
    """Runs submitted jobs one at a time, in submission order.

    A single-thread executor would add a second future with its own locks: in a relay of four bare gRPC stages it took 0.34 to
    0.83 ms per hop, against 0.25 to 0.30 ms with this class.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._result: asyncio.Future[Any] | None = None
        """The future of the running job, or None while the thread is idle."""
        self._closed = False
        self._thread = Thread(target=self._run_jobs, name=name, daemon=True)

    def submit(self, work: Callable[[], Result]) -> asyncio.Future[Result]:
        """Queue `work` and return a future of its result. The job runs even if the future is cancelled: it may free memory."""
        job = _Job(work, asyncio.get_running_loop().create_future())
        if self._closed:
            job.result.cancel()
            return job.result
        if self._thread.ident is None:
            self._thread.start()
        self._jobs.put(job)
        return job.result

    def is_awaited(self) -> bool:
        """Return False once the running job's future has been cancelled. Long jobs poll this to stop early."""
        return self._result is None or not self._result.cancelled()

    def close(self) -> None:
        """Wait for the running job to finish, and cancel all queued jobs and later submissions."""
        self._closed = True
        with suppress(Empty):
            while job := self._jobs.get_nowait():
                job.result.cancel()
        self.release()
        if self._thread.ident is not None:
            self._thread.join()

    def release(self) -> None:
        """Let the thread end after its queued jobs, without waiting for that. Later submissions are cancelled."""
        self._closed = True
        self._jobs.put(None)

    def frame(self) -> FrameType | None:
        """Return the innermost Python frame of the running job, or None while the thread is idle."""
        return None if self._result is None else sys._current_frames().get(self._thread.ident or 0)

    def interrupt(self) -> None:
        """Raise SystemExit in the running job when it next executes Python. An endless loop would slow all other threads."""
        if self._result is not None:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread.ident or 0), ctypes.py_object(SystemExit))

    def _run_jobs(self) -> None:
        while job := self._jobs.get():
            self._result = job.result
            job.do()
            self._result = None
            del job  # It may reference a KV cache, which must not stay alive until the next job.


@dataclass(frozen=True, slots=True)
class _Job:
    work: Callable[[], Any]
    result: asyncio.Future[Any]

    def do(self) -> None:
        try:
            outcome = self.work()
        except BaseException as error:  # every error is forwarded to the caller
            self._settle(self.result.set_exception, error)
        else:
            self._settle(self.result.set_result, outcome)

    def _settle(self, settle: Callable[[Any], None], outcome: object) -> None:
        def settled() -> None:
            if not self.result.done():
                settle(outcome)

        with suppress(RuntimeError):  # The loop is closed: nobody waits any more.
            self.result.get_loop().call_soon_threadsafe(settled)
