"""The parent's ends of a worker's pipes, read and written by a job on the event loop."""

import asyncio
import io
import os
import random
import signal
from contextlib import closing
from itertools import pairwise

import numpy as np
import pytest

from dsd_core.backends.llama_cpp.ipc.messages import Message, read, write
from dsd_core.backends.llama_cpp.ipc.pipes import ReplyPipe, RequestPipe
from dsd_core.backends.llama_cpp.ipc.process import WorkerProcess
from dsd_core.errors import PeerLost, TimedOut
from dsd_core.model.compute_thread import ComputeThread


@pytest.fixture
def thread():
    with closing(ComputeThread("pipes")) as started:
        yield started


@pytest.fixture
def ends():
    source, sink = os.pipe()
    with open(source, "rb") as reading, open(sink, "wb") as writing:
        yield reading, writing


def a_message(seed, most_rows):
    numbers = np.random.default_rng(seed)
    arrays = [numbers.standard_normal((numbers.integers(most_rows), 7), np.float32), np.empty((0, 3)), np.arange(seed)]
    return Message("computed", {"seed": seed} if seed % 2 else {}, arrays)


def encoded(message):
    write(stream := io.BytesIO(), message)
    return stream.getvalue()


@pytest.mark.parametrize("seed", range(8))
async def test_a_reply_in_any_parts_is_read_whole_and_never_blocks_the_loop(thread, ends, seed):
    reading, writing = ends
    whole, replies = encoded(a_message(seed, most_rows=50)), ReplyPipe(reading)
    cuts = [0, *sorted(random.Random(seed).sample(range(1, len(whole)), 12)), len(whole)]
    reply = thread.submit(lambda: read(replies), mostly_waits=True)
    for start, stop in pairwise(cuts):
        await asyncio.sleep(0.001)
        assert not reply.done()
        os.write(writing.fileno(), whole[start:stop])
    assert encoded(await reply) == whole


@pytest.mark.parametrize("missing_bytes", [1, 30, 1000])
async def test_half_a_reply_reads_as_none_once_the_writer_has_gone(thread, ends, missing_bytes):
    reading, writing = ends
    replies = ReplyPipe(reading)
    os.write(writing.fileno(), encoded(Message("computed", {}, [np.zeros(200)]))[:-missing_bytes])
    reply = thread.submit(lambda: read(replies), mostly_waits=True)
    await asyncio.sleep(0.001)
    assert not reply.done()
    writing.close()
    assert await reply is None


@pytest.mark.parametrize("seed", range(4))
async def test_requests_beyond_the_pipes_capacity_wait_for_the_reader_and_never_block_the_loop(thread, ends, seed):
    reading, writing = ends
    messages, requests = [a_message(seed + index, most_rows=40_000) for index in range(5)], RequestPipe(writing)
    written = thread.submit(lambda: [write(requests, message) for message in messages], mostly_waits=True)
    await asyncio.sleep(0.001)
    assert not written.done()
    for message in messages:
        assert encoded(await asyncio.to_thread(read, reading)) == encoded(message)
    await written


@pytest.mark.parametrize(
    ("fate", "error"),
    [("dies", PeerLost), ("is closed", PeerLost), pytest.param("hangs", TimedOut, marks=pytest.mark.faults("gguf"))],
)
async def test_a_failing_worker_ends_the_request_of_a_job_on_the_loop(thread, fate, error):
    with closing(WorkerProcess.start()) as worker:
        os.kill(worker.pid, signal.SIGSTOP)
        patience = 0.3 if fate == "hangs" else None
        reply = thread.submit(lambda: worker.ask("devices", np.zeros(1 << 20), patience=patience), mostly_waits=True)
        await asyncio.sleep(0)
        assert not reply.done()
        if fate == "dies":
            os.kill(worker.pid, signal.SIGKILL)
        elif fate == "is closed":
            worker.close()
        with pytest.raises(error):
            await reply
        assert worker.ended
