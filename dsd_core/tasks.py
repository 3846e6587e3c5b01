"""Tasks that are kept, cancelled and waited for together."""

import asyncio
from collections.abc import Collection, Coroutine
from typing import Any, TypeVar

Result = TypeVar("Result")


class TaskSet(set["asyncio.Task[None]"]):
    """Tasks under way that nobody awaits on the spot: the event loop alone would not keep them. Each leaves as it ends."""

    def start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.create_task(work)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def cancel_all(tasks: Collection["asyncio.Task[Result]"]) -> "list[Result | BaseException]":
    """Cancel them and wait until they have ended. Returns what each gave or raised."""
    for task in tasks:
        task.cancel()
    return await asyncio.gather(*tasks, return_exceptions=True)


async def first_of(*work: Coroutine[Any, Any, Result]) -> Result:
    """Run them together until one has ended; stop the others and wait for them. Returns or raises what the first one did."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(tasks)
    results = [task.result() for task in tasks if task in ended]  # of several that ended at once an error counts
    return results[0]


async def to_the_end(work: Coroutine[Any, Any, None]) -> None:
    """Await what a cancellation must not cut short, as giving back what was taken. Whoever is cancelled meanwhile is cancelled
    then."""
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
