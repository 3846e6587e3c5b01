"""The workers' link, and the release of a waiting worker, with the sockets of this system."""

import asyncio
import time
from contextlib import closing

import pytest

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.link.handle import LinkHandle
from tests.engine.llama_cpp.link.linked import link, two_workers
from tests.faults.windows.smoke.programs import eventually

LONGER_THAN_THE_TEST = 3600.0


async def waiting(worker, wait):
    task = asyncio.create_task(asyncio.to_thread(worker.links.receive, 1, wait, time.monotonic() + LONGER_THAN_THE_TEST))
    await asyncio.to_thread(eventually, worker.links._links[1].in_use.locked)
    return asyncio.wait_for(task, 60)


def test_a_released_wait_ends_and_the_next_gets_a_large_message():
    async def check():
        async with two_workers() as (one, other):
            released = await waiting(other, 1)
            other.handle.release(1)
            assert await released is None
            received, message = await waiting(other, 2), bytes(range(256)) * 1024
            assert one.links.send(1, message)
            assert await received == message

    asyncio.run(check())


@pytest.mark.parametrize("killed", ["the other worker", "its own node"])
def test_a_worker_process_links_and_a_death_ends_the_wait(killed):
    async def check():
        handle = LinkHandle()
        async with two_workers(linked=False) as (here, _):
            with closing(WorkerProcess.start()) as handle.worker:
                await link(handle, here.handle)
                ended = await waiting(here, 1)
                handle.worker.close() if killed == "the other worker" else here.hang_up()
                assert await ended is None
                await asyncio.to_thread(eventually, lambda: not handle.is_up(1))

    asyncio.run(check())
