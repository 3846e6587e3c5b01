"""Tasks are referenced until they finish, and cancellation waits for them."""

import asyncio

import pytest

from dsd_core.system.tasks import TaskSet, cancel_all, run_shielded
from testbed.simulation.world import simulated


async def test_a_task_set_holds_a_task_until_it_finishes() -> None:
    tasks, go = TaskSet(), asyncio.Event()

    async def work() -> None:
        await go.wait()

    started = tasks.start(work())
    assert tasks == {started}
    go.set()
    await started
    await asyncio.sleep(0)
    assert not tasks


@simulated
async def test_cancel_all_waits_for_cleanup_and_returns_each_result() -> None:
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


async def test_shielded_work_finishes_before_its_cancelled_caller_returns() -> None:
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
