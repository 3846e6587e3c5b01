"""A worker thread for forward passes and drafting, which keeps computation off the event loop."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, TypeVar

from dsd_core.model.loop_job import CAN_WAIT_FOR_PIPES, Job, LoopRunner, on_loop

Result = TypeVar("Result")


class ComputeThread:
    """Runs submitted jobs one at a time, in submission order.

    A single-thread executor would add a second future with its own locks: in a relay of four bare gRPC stages it took 0.34 to
    0.83 ms per hop, against 0.25 to 0.30 ms with this class.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[_Job | Job | None] = SimpleQueue()
        self._result: asyncio.Future[Any] | None = None
        """The future of the running job, or None while there is none."""
        self._submitted = self._finished = 0
        self._runner: LoopRunner | None = None
        self._held: list[_Job] | None = None
        """The jobs that wait for one on the event loop, or None if none runs there."""
        self._closed = False
        self._thread = Thread(target=self._run_jobs, name=name, daemon=True)

    def submit(self, work: Callable[[], Result], *, mostly_waits: bool = False) -> asyncio.Future[Result]:
        """Queue `work` and return a future of its result. The job runs even if the future is cancelled: it may free memory.

        Work that `mostly_waits` for another process begins at once on the event loop (`loop_job.py`), if no job is before it.
        """
        job = _Job(work, asyncio.get_running_loop().create_future())
        if self._closed:
            job.result.cancel()
            return job.result
        is_idle = self._submitted == self._finished
        self._submitted += 1
        if self._held is not None:
            self._held.append(job)
        elif mostly_waits and is_idle and CAN_WAIT_FOR_PIPES:
            self._start_on_loop(job)
        else:
            self._to_thread(job)
        return job.result

    def is_awaited(self) -> bool:
        """Return False once the running job's future has been cancelled. Long jobs poll this to stop early."""
        return self._result is None or not self._result.cancelled()

    def close(self) -> None:
        """Wait for the running job to finish, and cancel all queued jobs and later submissions."""
        self._closed = True
        if self._runner is not None and self._held is not None:
            self._runner.finish()
        self._runner = None
        with suppress(Empty):
            while job := self._jobs.get_nowait():
                assert isinstance(job, _Job), "a job on the event loop has waited for its parts"
                job.result.cancel()
        self._jobs.put(None)
        if self._thread.ident is not None:
            self._thread.join()

    def _to_thread(self, job: "_Job | Job") -> None:
        if self._thread.ident is None:
            self._thread.start()
        self._jobs.put(job)

    def _start_on_loop(self, job: "_Job") -> None:
        if self._runner is None or self._runner.loop is not job.result.get_loop():
            self._runner = LoopRunner(self._to_thread)
        self._held = []
        self._runner.start(partial(self._do_and_release, job))

    def _do_and_release(self, job: "_Job") -> None:
        self._do(job)
        held, self._held = self._held or [], None
        for each in held:
            if self._closed:
                each.result.cancel()
            else:
                self._to_thread(each)

    def _run_jobs(self) -> None:
        while job := self._jobs.get():
            if isinstance(job, _Job):
                self._do(job)
            else:  # A part of the job on the event loop.
                job()
            del job  # It may reference a KV cache, which must not stay alive until the next job.

    def _do(self, job: "_Job") -> None:
        self._result = job.result
        try:
            outcome = job.work()
        except BaseException as error:  # every error is forwarded to the caller
            self._end(job, job.result.set_exception, error)
        else:
            self._end(job, job.result.set_result, outcome)

    def _end(self, job: "_Job", settle: Callable[[Any], None], outcome: object) -> None:
        result = job.result

        def settled() -> None:
            if not result.done():
                settle(outcome)

        self._result = None
        self._finished += 1
        with suppress(RuntimeError):  # The loop is closed: nobody waits any more.
            on_loop(result.get_loop(), settled)


@dataclass(frozen=True, slots=True)
class _Job:
    work: Callable[[], Any]
    result: asyncio.Future[Any]
