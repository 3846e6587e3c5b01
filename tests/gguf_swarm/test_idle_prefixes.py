"""A conversation stays in llama.cpp's KV cache during a pause, and reaches the disk from there."""

import asyncio
import os
import signal
from collections import Counter

import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model import block_files
from dsd_node.stage.calibration import calibrate
from dsd_node.stage.disk import cache
from tests.node.stage.disk.restarts import Machines

PROMPT = [1 + 7 * index % 300 for index in range(300)]


@pytest.fixture
def machines(target, tmp_path, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    return Machines(target, [range(4)], tmp_path)


@pytest.mark.faults("gguf")
async def test_canaries_and_calibration_copy_nothing_but_notice_a_frozen_worker(machines, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.1)
    requests, ask = Counter(), WorkerProcess.ask

    def counted(worker, kind, *arrays, **fields):
        requests[kind] += 1
        return ask(worker, kind, *arrays, **fields)

    monkeypatch.setattr(WorkerProcess, "ask", counted)
    async with machines.running() as client:
        scheduler = machines.swarm.nodes[0].engine
        await client.generate(PROMPT, max_new_tokens=1)
        await machines.until_saved(len(PROMPT))
        requests.clear()
        await scheduler.canary()
        await calibrate(scheduler)
        assert (await client.generate([*PROMPT, 9], max_new_tokens=1)).stats.cached_tokens == len(PROMPT)
        assert not requests.keys() & {"swap out", "swap in", "resize", "read blocks"}
        worker = scheduler.span.context.worker.pid
        os.kill(worker, signal.SIGSTOP)
        canary = asyncio.create_task(scheduler.canary())
        _, late = await asyncio.wait([canary], timeout=0.3)
        os.kill(worker, signal.SIGKILL)
        assert late
        with pytest.raises(DsdError):
            await canary


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("displaced_by", ["a pass", "a larger KV cache", "an eviction"])
async def test_a_prefix_that_exceeds_host_memory_reaches_the_disk(machines, displaced_by, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 1000.0)
    monkeypatch.setattr(block_files, "available_bytes", lambda: 0)
    async with machines.running() as client:
        await client.generate(PROMPT, max_new_tokens=4)
        if displaced_by == "a larger KV cache":
            monkeypatch.setattr(LlamaSpan, "displaced_by", lambda span, _: span.pool.prefixes)
        if displaced_by != "an eviction":
            await client.generate([9, 8, 7], max_new_tokens=1)
    result = await machines.ask(PROMPT)
    assert result.stats.cached_tokens == len(PROMPT) - 1
    machines.model.greedy(PROMPT, 4).assert_same(result.token_ids)
