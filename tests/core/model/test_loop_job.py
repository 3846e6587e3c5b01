"""Jobs of the compute thread that run on the event loop, and are suspended while they wait."""

import asyncio
import errno
import gc
import os
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from textwrap import dedent

import pytest

from dsd_core.model import compute_thread
from dsd_core.model.compute_thread import ComputeThread
from dsd_core.model.loop_job import in_thread, until_ready

PATIENCE = 30.0


class Pipe:
    def __init__(self):
        self.source, self.sink = os.pipe()
        os.set_blocking(self.source, False)

    def read(self):
        while True:
            try:
                return os.read(self.source, 10)
            except BlockingIOError:
                until_ready(self.source)

    def close(self):
        os.close(self.source)
        os.close(self.sink)


@pytest.fixture
def pipe():
    with closing(Pipe()) as opened:
        yield opened


@pytest.fixture
def thread():
    with closing(ComputeThread("jobs")) as started:
        yield started


def where():
    return threading.current_thread().name


async def test_a_job_begins_at_once_on_the_loop_which_runs_while_it_waits(thread, pipe):
    places = []
    result = thread.submit(lambda: (places.append(where()), pipe.read(), places.append(where()))[1], mostly_waits=True)
    assert places == [where()]
    await asyncio.sleep(0)
    assert not result.done()
    os.write(pipe.sink, b"reply")
    assert await result == b"reply"
    assert places == [where(), where()]


async def test_later_jobs_wait_for_one_on_the_loop(thread, pipe):
    order = []
    first = thread.submit(lambda: order.append(pipe.read()), mostly_waits=True)
    later = [thread.submit(lambda name=name: order.append(name), mostly_waits=name == "third") for name in ("second", "third")]
    await asyncio.sleep(0.01)
    assert order == []
    os.write(pipe.sink, b"first")
    await asyncio.gather(first, *later)
    assert order == [b"first", "second", "third"]


async def test_a_job_behind_another_runs_on_the_thread_and_the_next_returns_to_the_loop(thread, pipe):
    before = thread.submit(pipe.read)
    behind = thread.submit(where, mostly_waits=True)
    os.write(pipe.sink, b"go")
    assert await asyncio.gather(before, behind) == [b"go", "jobs"]
    assert await thread.submit(where, mostly_waits=True) == where()


async def test_where_pipes_cannot_be_polled_every_job_runs_on_the_thread(thread, monkeypatch):
    monkeypatch.setattr(compute_thread, "CAN_WAIT_FOR_PIPES", False)
    assert await thread.submit(lambda: (where(), in_thread(where)), mostly_waits=True) == ("jobs", "jobs")


async def test_a_part_that_blocks_runs_on_the_thread_while_the_loop_goes_on(thread):
    gate = threading.Event()
    result = thread.submit(lambda: (in_thread(lambda: (gate.wait(PATIENCE), where())), where()), mostly_waits=True)
    await asyncio.sleep(0)
    gate.set()
    assert await result == ((True, "jobs"), where())


@pytest.mark.parametrize("work", [lambda: 1 / 0, lambda: in_thread(lambda: 1 / 0)])
async def test_an_exception_reaches_the_caller_and_later_jobs_run(thread, work):
    with pytest.raises(ZeroDivisionError):
        await thread.submit(work, mostly_waits=True)
    assert await thread.submit(where, mostly_waits=True) == where()


@pytest.mark.parametrize("waits_in_thread", [False, True])
async def test_closing_finishes_the_suspended_job_and_cancels_the_rest(thread, pipe, waits_in_thread):
    running = thread.submit(lambda: in_thread(pipe.read) if waits_in_thread else pipe.read(), mostly_waits=True)
    queued = thread.submit(where)
    writer = threading.Timer(0.01, os.write, (pipe.sink, b"late"))
    writer.start()
    thread.close()
    writer.join()
    assert queued.cancelled()
    assert await running == b"late"


async def test_a_finished_job_is_garbage_collected(thread):
    class Work:
        def __call__(self):
            return in_thread(where)

    work = Work()
    reference = weakref.ref(work)
    await thread.submit(work, mostly_waits=True)
    del work
    gc.collect()
    assert reference() is None


async def test_a_job_still_waits_if_the_process_has_no_descriptor_left(thread, pipe, monkeypatch):
    def refuse(_):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(os, "dup", refuse)
        result = thread.submit(pipe.read, mostly_waits=True)
    os.write(pipe.sink, b"reply")
    assert await result == b"reply"


def test_jobs_may_come_from_one_event_loop_after_another(thread):
    async def place():
        return await thread.submit(where, mostly_waits=True)

    with ThreadPoolExecutor(1, "other") as other:
        assert [asyncio.run(place()), other.submit(asyncio.run, place()).result()] == [where(), "other_0"]


def test_a_job_with_a_deep_c_stack_does_not_crash_uvloop():
    program = """
        import asyncio, os, uvloop
        from dsd_core.model.compute_thread import ComputeThread
        from dsd_core.model.loop_job import until_ready

        def nested(depth, then):
            return next(map(nested, [depth - 1], [then])) if depth else then()

        async def main():
            (source, sink), thread = os.pipe(), ComputeThread("jobs")

            def wait():
                asyncio.get_running_loop().call_later(0.001, os.write, sink, b"x")
                until_ready(source)
                return os.read(source, 1)

            def job():
                return b"".join(nested(depth, wait) for depth in (0, 40, 0, 100, 0))

            for _ in range(10):
                assert await thread.submit(job, mostly_waits=True) == b"xxxxx"

        uvloop.run(main())
    """
    assert subprocess.run([sys.executable, "-c", dedent(program)], timeout=10 * PATIENCE).returncode == 0
