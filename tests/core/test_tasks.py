"""Tasks are kept until they end, and none outlives who cancels it."""

import asyncio

import pytest

from dsd_core.tasks import TaskSet, cancel_all, run_shielded


async def test_a_set_keeps_what_is_under_way() -> None:
    tasks, go = TaskSet(), asyncio.Event()

    async def work() -> None:
        await go.wait()

    started = tasks.start(work())
    assert tasks == {started}
    go.set()
    await started
    await asyncio.sleep(0)
    assert not tasks


async def test_cancelling_waits_for_what_is_still_put_in_order() -> None:
    order = []

    async def untidy() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            order.append("tidied")

    async def done() -> str:
        return "done"

    tasks = [asyncio.create_task(untidy()), asyncio.create_task(done())]
    await asyncio.sleep(0)
    cancelled, given = await cancel_all(tasks)
    assert isinstance(cancelled, asyncio.CancelledError)
    assert given == "done"
    assert order == ["tidied"]


async def test_what_goes_to_the_end_does_so_before_its_caller_is_cancelled() -> None:
    order, go = [], asyncio.Event()

    async def work() -> None:
        await go.wait()
        order.append("ended")

    caller = asyncio.create_task(run_shielded(work()))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.sleep(0)
    go.set()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert order == ["ended"]
