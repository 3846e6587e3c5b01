"""Runs a blocking function that mostly waits for pipes on the event loop itself, and suspends it at each wait.

Handing a forward pass to a thread and back wakes two threads, which then compete for the GIL while a GPU is idle. In a
greenlet, the same code runs where the frame has arrived. It must wait with `until_ready`, and pass whatever else takes long to
`in_thread`. Outside such a job, both simply block.
"""

import asyncio
import os
import select
import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import NoReturn, TypeVar, TypeVarTuple

from greenlet import getcurrent, greenlet

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")
Job = Callable[[], None]

CAN_WAIT_FOR_PIPES = sys.platform != "win32"
"""Windows can neither poll an anonymous pipe nor make it non-blocking."""
POLL_MILLISECONDS = 1000
"""The longest blocking wait, after which the caller notices a pipe that another thread has closed."""


class LoopRunner(greenlet):
    """Runs one job at a time on the running event loop. It is reused, since each new greenlet maps memory for a stack."""

    def __init__(self, to_thread: Callable[[Job], None]) -> None:
        """`to_thread` starts a function on a thread that is otherwise idle while a job runs."""
        super().__init__(_run_jobs)
        self.loop = asyncio.get_running_loop()
        self.to_thread = to_thread
        self.may_suspend = True

    def start(self, job: Job) -> None:
        """Run `job`, which must not raise, until it first waits. The event loop resumes it from then on."""
        self.switch([job])

    def finish(self) -> None:
        """Run the suspended job to its end, and block at its waits. No further job may start."""
        self.may_suspend = False
        self.switch()

    def resume(self) -> None:
        if self.may_suspend:
            self.switch()


def until_ready(descriptor: int, *, to_write: bool = False) -> None:
    """Wait until a non-blocking pipe may be readable or writable, or its other end is closed. It may return early."""
    runner = _current_runner()
    if runner is None:
        return _poll(descriptor, to_write=to_write)
    try:
        watched = os.dup(descriptor)  # The loop would never report a descriptor that is closed meanwhile.
    except OSError:  # The process has no descriptor left.
        return in_thread(partial(_poll, descriptor, to_write=to_write))
    loop = runner.loop
    add, remove = (loop.add_writer, loop.remove_writer) if to_write else (loop.add_reader, loop.remove_reader)

    def on_ready() -> None:
        remove(watched)
        # This callback runs within libuv's poll, whose events lie on a part of the C stack that the greenlet would replace.
        loop.call_soon(runner.resume)

    try:
        add(watched, on_ready)
        _suspend()
    finally:
        if not runner.may_suspend:
            remove(watched)
        os.close(watched)


def in_thread(work: Callable[[], Result]) -> Result:
    """Return the result of `work`, which computes or blocks. A job on the event loop has it run by the thread."""
    runner = _current_runner()
    if runner is None:
        return work()
    outcome = Future[Result]()

    def run() -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:  # every error is forwarded to the job
            outcome.set_exception(error)
        with suppress(RuntimeError):  # The loop is closed: nobody waits any more.
            runner.loop.call_soon_threadsafe(runner.resume)

    runner.to_thread(run)
    _suspend()
    return outcome.result()


def on_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
    """Call `callback` on the event loop: at once from a job that runs there, and otherwise soon."""
    if _current_runner() is None:
        loop.call_soon_threadsafe(callback, *arguments)
    else:
        callback(*arguments)


def _current_runner() -> LoopRunner | None:
    current = getcurrent()
    return current if isinstance(current, LoopRunner) and current.may_suspend else None


def _suspend() -> list[Job]:
    """Return to the event loop, until `start` or `resume` is called."""
    parent = getcurrent().parent
    assert parent is not None, "only a runner is suspended"
    jobs: list[Job] = parent.switch()
    return jobs


def _run_jobs(jobs: list[Job]) -> NoReturn:
    while True:
        jobs.pop()()  # No reference stays, since a job may hold a KV cache.
        jobs = _suspend()


def _poll(descriptor: int, *, to_write: bool) -> None:
    if sys.platform != "win32":
        waiting = select.poll()
        waiting.register(descriptor, select.POLLOUT if to_write else select.POLLIN)
        waiting.poll(POLL_MILLISECONDS)
