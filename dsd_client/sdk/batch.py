"""Maps requests over many inputs: lazily, in order, and as many at a time as the swarm admits."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from dsd_client.sdk.concurrency_limit import ConcurrencyLimit, Slot
from dsd_core.errors import UsageError
from dsd_core.system.tasks import cancel_all, run_shielded

Input = TypeVar("Input")
Output = TypeVar("Output")

READ_AHEAD = 4
"""The inputs that may be read but not yet yielded, per running request. So one slow request does not stall the others."""
END: Any = object()
"""The value that `next` and `anext` return at the end of an iterator."""


async def map_in_order(
    request: Callable[[Input, Slot], Coroutine[Any, Any, Output]],
    inputs: Iterable[Input] | AsyncIterable[Input],
    window: ConcurrencyLimit,
) -> AsyncGenerator[Output, None]:
    """Yield the output of `request` for each input. Requests start only while the consumer waits, and end with the generator.

    An exception of `inputs` or of a request is raised in its turn, after the earlier outputs.
    """
    source = _iterator_of(inputs)
    pending: deque[asyncio.Task[Output]] = deque()
    reading: asyncio.Task[Input] | None = None
    changed = asyncio.Event()
    is_exhausted = False

    async def run(value: Input, slot: Slot) -> Output:
        has_succeeded = False
        try:
            output = await request(value, slot)
            has_succeeded = not isinstance(output, Exception)
            return output
        finally:
            window.end(slot, has_succeeded=has_succeeded)

    def start(work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: changed.set())
        return task

    try:
        while pending or not is_exhausted:
            has_capacity = window.running < window.limit and len(pending) < READ_AHEAD * window.limit
            if reading is None and has_capacity and not is_exhausted:
                reading = start(_next(source))  # A slow source must not hold back finished outputs.
            elif reading is not None and reading.done() and not is_exhausted:
                is_exhausted = reading.cancelled() or reading.exception() is not None or reading.result() is END
                if not is_exhausted:
                    pending.append(start(run(reading.result(), window.start())))
                    reading = None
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
