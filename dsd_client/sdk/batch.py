"""Maps requests over many inputs: lazily, in order, and as many at a time as the swarm admits."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from dsd_client.arguments import WHOLE, require
from dsd_core.errors import UsageError
from dsd_core.tasks import cancel_all, run_shielded

Input = TypeVar("Input")
Output = TypeVar("Output")
OnQueue = Callable[[int | None], None]

INITIAL_CONCURRENCY = 16
"""The sessions that a public node grants to a peer that it does not know yet."""
MAX_CONCURRENCY = 128
"""The sessions of a whole node."""
READ_AHEAD = 4
"""The inputs that may be read but not yet yielded, per running request. So one slow request does not stall the others."""
END: Any = object()
"""What `next` and `anext` return at the end of an iterator."""


class ConcurrencyLimit:
    """The most requests at a time. Unless it is `fixed`, it follows the nodes' queues.

    It falls to the admitted requests and one more when a request has to queue, and grows by one with each success while none
    does. So the swarm stays busy, and other users find the queue nearly empty.
    """

    def __init__(self, fixed: int | None) -> None:
        require(WHOLE, concurrency=fixed)
        if fixed is not None and fixed < 1:
            raise UsageError(f"concurrency is {fixed}", "it must be at least 1")
        self._is_fixed = fixed is not None
        self.limit = fixed or INITIAL_CONCURRENCY
        self.running: set[int] = set()
        """The indexes of the inputs whose requests have not ended, including those that queue."""
        self._queued: set[int] = set()

    def on_queue(self, index: int, position: int | None) -> None:
        if position is None:
            self._queued.discard(index)
        elif index not in self._queued and not self._is_fixed:
            self._queued.add(index)
            self.limit = min(self.limit, len(self.running) - len(self._queued) + 1)

    def on_end(self, index: int, *, has_succeeded: bool) -> None:
        is_in_use = 2 * len(self.running) >= self.limit  # Otherwise a success says nothing about the limit.
        if has_succeeded and is_in_use and not (self._queued or self._is_fixed):
            self.limit = min(self.limit + 1, MAX_CONCURRENCY)
        self.running.discard(index)
        self._queued.discard(index)


async def map_in_order(
    request: Callable[[Input, OnQueue], Coroutine[Any, Any, Output]],
    inputs: Iterable[Input] | AsyncIterable[Input],
    concurrency: int | None,
) -> AsyncGenerator[Output, None]:
    """Yield the output of `request` for each input. Requests start only while the consumer waits, and end with the generator.

    An exception of `inputs` or of a request is raised in its turn, after the earlier outputs.
    """
    window, source = ConcurrencyLimit(concurrency), _iterator_of(inputs)
    pending: deque[asyncio.Task[Output]] = deque()
    reading: asyncio.Task[Input] | None = None
    changed = asyncio.Event()
    count, is_exhausted = 0, False

    async def run(index: int, value: Input) -> Output:
        has_succeeded = False
        try:
            output = await request(value, lambda position: window.on_queue(index, position))
            has_succeeded = not isinstance(output, Exception)
            return output
        finally:
            window.on_end(index, has_succeeded=has_succeeded)

    def start(work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: changed.set())
        return task

    try:
        while pending or not is_exhausted:
            has_capacity = len(window.running) < window.limit and len(pending) < READ_AHEAD * window.limit
            if reading is None and has_capacity and not is_exhausted:
                reading = start(_next(source))  # A slow source must not hold back finished outputs.
            elif reading is not None and reading.done() and not is_exhausted:
                is_exhausted = reading.cancelled() or reading.exception() is not None or reading.result() is END
                if not is_exhausted:
                    window.running.add(count)
                    pending.append(start(run(count, reading.result())))
                    count, reading = count + 1, None
            elif pending and pending[0].done():
                yield pending.popleft().result()
            else:
                changed.clear()
                await changed.wait()
        if reading is not None:
            reading.result()
    finally:
        await run_shielded(_cancel([*pending, *filter(None, [reading])]))


async def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
    await cancel_all(tasks)


async def _next(source: AsyncIterator[Input]) -> Input:
    return await anext(source, END)


def _iterator_of(inputs: Iterable[Input] | AsyncIterable[Input]) -> AsyncIterator[Input]:
    if isinstance(inputs, AsyncIterable):
        return aiter(inputs)
    return _as_async(require_inputs(inputs))


def require_inputs(inputs: Iterable[Input]) -> Iterable[Input]:
    """Return the inputs of a batch. One string raises UsageError, or each of its characters would become a request."""
    if isinstance(inputs, str | bytes | Mapping) or not isinstance(inputs, Iterable):
        raise UsageError(f"inputs is of type {type(inputs).__name__}", "it must be a list or another iterable")
    return inputs


async def _as_async(inputs: Iterable[Input]) -> AsyncIterator[Input]:
    for value in inputs:
        yield value
