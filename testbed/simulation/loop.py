"""An event loop on a virtual clock, which runs many simulated processes and their threads in one fixed order.

looptime and async-solipsism advance a clock too, but neither can freeze one process, nor let a thread's job take virtual time.
Both run real threads: looptime in an order that no seed replays, and async-solipsism without `call_soon_threadsafe`.
"""

import asyncio
import gc
import heapq
import itertools
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from random import Random
from typing import Any

TICK_SECONDS = 1e-6
"""The duration of a callback, so that no measured interval is zero."""
THREAD_SECONDS = 1e-3
"""The longest delay of a thread's result. It is random, so that seeds differ in their races."""
HUNG_POLL_SECONDS = 0.25
CALLBACKS_PER_COLLECTION = 50_000
"""Garbage is collected at fixed points, because finalizers are part of what a seed replays."""

PROCESS: ContextVar["Process"] = ContextVar("process")


class Process:
    """The tasks, timers and threads of one program on `machine`. They inherit it through their context."""

    def __init__(self, machine: Any) -> None:
        self.machine = machine
        self.tasks: dict[asyncio.Task, None] = {}
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        self.is_frozen = False
        self.is_hung = False
        """Whether its compute threads stand still, while its event loop answers calls."""
        self.is_dead = False
        self.overdue: list[_Handle] = []
        """The callbacks that have come due while it was frozen."""
        self.context = Context()
        self.context.run(PROCESS.set, self)

    def spawn(self, work) -> asyncio.Task:
        return asyncio.get_running_loop().create_task(work, context=self.context.copy())


class _Task(asyncio.Task):
    """A task whose place in a set does not depend on its address."""

    def __init__(self, number: int, work, **options) -> None:
        self._number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


class _Handle:
    """A callback or a timer without asyncio's debugging aids, which cost more than most callbacks do."""

    __slots__ = ("args", "callback", "context", "due")

    def __init__(self, due: float, callback: Callable, args: tuple, context: Context | None) -> None:
        self.due, self.callback, self.args = due, callback, args
        self.context = copy_context() if context is None else context

    def cancel(self) -> None:
        self.callback = self.args = None

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.due


class VirtualLoop(asyncio.BaseEventLoop):
    """Jumps to the next timer whenever no callback is ready. It has no selector, so it can open no socket."""

    get_debug = staticmethod(bool)  # False, without a Python call for each future

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.now = 1000.0
        self._random = Random(f"threads {seed}")
        self._timers: list[tuple[float, int, _Handle]] = []
        self._numbers = itertools.count()
        self.callbacks = self._collected_at = 0
        self._job_seconds = 0.0
        """How long the running job of a thread has slept. Its clock is ahead of the loop's by this much."""
        self._job_events: deque[tuple[float, Callable[[], object]]] | None = None

    def time(self) -> float:
        return self.now + self._job_seconds

    def tick(self) -> float:
        self.now += TICK_SECONDS
        return self.time()

    def call_soon(self, callback, *args, context=None):
        self._ready.append(handle := _Handle(self.now, callback, args, context))
        return handle

    def call_later(self, delay, callback, *args, context=None):
        timer = _Handle(self.now + self._job_seconds + delay, callback, args, context)
        heapq.heappush(self._timers, (timer.due, next(self._numbers), timer))
        return timer

    def call_at(self, when, callback, *args, context=None):
        timer = _Handle(when, callback, args, context)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def call_soon_threadsafe(self, callback, *args, context=None):
        return self.call_at(self.time(), callback, *args, context=context)

    def create_task(self, coro, *, name=None, context=None):
        task = _Task(next(self._numbers), coro, loop=self, name=name, context=context)
        if process := PROCESS.get(None) if context is None else context.get(PROCESS):
            process.tasks[task] = None
            task.add_done_callback(process.tasks.pop)
        return task

    def add_signal_handler(self, sig, callback, *args):
        PROCESS.get().signal_handlers[sig] = partial(callback, *args)

    async def getaddrinfo(self, host, port, **_):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]

    def thaw(self, process: Process) -> None:
        self._ready.extend(process.overdue)
        process.is_frozen, process.overdue = False, []

    def _run_once(self) -> None:
        ready, timers = self._ready, self._timers
        while timers and (not ready or timers[0][0] <= self.now):
            when, _, timer = heapq.heappop(timers)
            if timer.callback is not None:
                self.now = max(self.now, when)
                ready.append(timer)
        assert ready, "deadlock: every task waits, and no timer is set"
        for _ in range(len(ready)):
            handle = ready.popleft()
            process = handle.context.get(PROCESS)
            if process is not None and process.is_frozen:
                process.overdue.append(handle)
            elif handle.callback is not None:
                self.now += TICK_SECONDS
                self.callbacks += 1
                try:
                    handle.context.run(handle.callback, *handle.args)
                except (Exception, asyncio.CancelledError) as error:
                    self.call_exception_handler({"message": f"Exception in callback {handle.callback}", "exception": error})
        if self.callbacks - self._collected_at >= CALLBACKS_PER_COLLECTION:
            self._collected_at = self.callbacks
            gc.collect(1)

    # -- threads -------------------------------------------------------------------------------------------------------

    def run_in_executor(self, executor, func, *args):
        return self.run_job(partial(func, *args), delay=THREAD_SECONDS * self._random.random())

    def run_job(self, work: Callable[[], Any], delay: float = 0.0) -> asyncio.Future:
        """Run a thread's job at once, and deliver its outcome when the time that it has slept is over."""
        result = self.create_future()
        events = self._job_events = deque()
        try:
            settle = result.cancel if PROCESS.get().is_dead else partial(result.set_result, work())
        except Exception as error:
            settle = partial(result.set_exception, error)
        events.append((self.time() + delay, lambda: result.done() or settle()))
        self._job_events, self._job_seconds = None, 0.0
        self.call_at(events[0][0], self._advance_job, events, result)
        return result

    def sleep(self, seconds: float) -> None:
        assert self._job_events is not None, "the event loop must never block"
        self._job_seconds += seconds

    def in_step(self, event: Callable[[], object]) -> None:
        """Let the running job call `event` when the loop's clock has caught up with its own. An exception ends the job."""
        self._job_events.append((self.time(), event))

    def _advance_job(self, events: deque, result: asyncio.Future) -> None:
        if PROCESS.get().is_dead:
            result.cancel()
            return
        try:
            events.popleft()[1]()
        except Exception as error:
            if not result.done():
                result.set_exception(error)
            return
        if events:
            self.call_at(events[0][0], self._advance_job, events, result)


class Blocked(Exception):
    """Raised by a job that would wait, before it has had any effect. It starts again once `until` is done."""

    def __init__(self, until: asyncio.Future) -> None:
        self.until = until


class VirtualComputeThread:
    """Stands in for `ComputeThread`: a job starts when the one before has taken its virtual time."""

    def __init__(self, name: str) -> None:
        self._jobs: deque[tuple[Callable[[], Any], asyncio.Future]] = deque()
        self._is_closed = False

    def submit(self, work: Callable[[], Any]) -> asyncio.Future:
        result = asyncio.get_running_loop().create_future()
        if self._is_closed:
            result.cancel()
            return result
        self._jobs.append((work, result))
        if len(self._jobs) == 1:
            self._start()
        return result

    def is_awaited(self) -> bool:
        return not (self._jobs and self._jobs[0][1].cancelled())

    def close(self) -> None:
        self._is_closed = True
        while len(self._jobs) > 1:
            self._jobs.pop()[1].cancel()

    def release(self) -> None:
        self._is_closed = True

    def _start(self) -> None:
        loop, work = asyncio.get_running_loop(), self._jobs[0][0]
        gate = getattr(work, "__self__", None)
        if isinstance(gate, threading.Event) and not gate.is_set():  # A test holds the thread up with the job `gate.wait`.
            loop.call_later(10 * THREAD_SECONDS, self._start)
        elif PROCESS.get().is_hung:
            loop.call_later(HUNG_POLL_SECONDS, self._start)
        else:
            loop.run_job(work).add_done_callback(self._finish)

    def _finish(self, job: asyncio.Future) -> None:
        if not job.cancelled() and isinstance(blocked := job.exception(), Blocked):
            return blocked.until.add_done_callback(lambda _: self._start())
        _, result = self._jobs.popleft()
        if job.cancelled():
            result.cancel()
        elif (error := job.exception()) and not result.done():
            result.set_exception(error)
        elif not result.done():
            result.set_result(job.result())
        if self._jobs:
            self._start()
