"""Start, cancel and await groups of asyncio tasks."""

import asyncio
from collections.abc import AsyncIterator, Collection, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

Result = TypeVar("Result")


class TaskSet(set["asyncio.Task[None]"]):
    """A set that holds background tasks until they finish, because the event loop references them only weakly."""

    def start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.create_task(work)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def cancel_all(tasks: Collection["asyncio.Task[Result]"]) -> "list[Result | BaseException]":
    """Cancel `tasks`, wait for them to finish, and return the result or exception of each."""
    for task in tasks:
        task.cancel()
    return await asyncio.gather(*tasks, return_exceptions=True)


async def first_of(*work: Coroutine[Any, Any, Result]) -> Result:
    """Run coroutines concurrently until one finishes, cancel and await the rest, and return or raise its outcome."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(tasks)
    results = [task.result() for task in tasks if task in ended]  # If several finished together, an error wins.
    return results[0]


@asynccontextmanager
async def in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `work` for the duration of the block. If it fails, the block is cancelled and its error is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(work)
            yield
            task.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors.exceptions[0].__cause__


async def run_shielded(work: Coroutine[Any, Any, None]) -> None:
    """Await cleanup that must not be interrupted. Cancellation of the caller is deferred until `work` finishes."""
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
