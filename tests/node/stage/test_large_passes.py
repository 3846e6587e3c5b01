"""Stages with a high fixed cost per pass: merged frames, turns, and deadlines behind long passes."""

import asyncio
import threading
import time

import pytest

from dsd_client.swarm.session import lane_link, setup
from dsd_core.system.tasks import cancel_all
from dsd_node.rpc import stage as stage_service
from dsd_node.stage import outbox
from testbed.simulation.world import simulated
from tests.conftest import eventually, swarm_of
from tests.node.conftest import open_raw
from tests.swarm_client import swarm_client

PROMPT = [1 + 7 * index % 300 for index in range(400)]


class UploadingStage:
    """Tells a node that passes of 32 rows or more cost `fixed_seconds`, records its passes, and can hold the large ones."""

    def __init__(self, node, fixed_seconds, max_rows=512, seconds=0.0):
        """`seconds` is the virtual time that such a pass takes."""
        self._seconds = seconds
        self.passes, self.may_run = [], threading.Event()
        self.may_run.set()
        self._compute, costs = node.engine.span.compute, node.engine.prefill_costs
        node.engine.span.compute, node.engine.span.max_pass_rows = self._recorded, max_rows
        costs.add(8, 8 * fixed_seconds / 10)
        for rows in (64, 64, 256, 256):
            costs.add(rows, fixed_seconds * (1 + rows / 10_000))
        costs.add = lambda *_, **__: None

    def _recorded(self, batch):
        self.passes.append(rows := sum(len(frame.ids) for frame in batch))
        if rows >= 32:
            self.may_run.wait(20)
            time.sleep(self._seconds)
        return self._compute(batch)


@pytest.fixture
def small_frames(monkeypatch):
    """Frames of 16 rows on every hop, as with a very wide model."""
    monkeypatch.setattr(setup, "FRAME_BYTES", 1)
    monkeypatch.setattr(outbox, "PROMPT_FRAME_BYTES", 16 * 4 * 32)


@pytest.mark.parametrize("stages", [1, 2])
async def test_every_stage_merges_small_frames_into_one_pass(target, small_frames, stages):
    async with swarm_of(target, stages) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        uploading = [UploadingStage(node, 20.0) for node in swarm.nodes]
        result = await client.generate(PROMPT, max_new_tokens=4)
        await swarm.is_free()
        assert {node.engine.unsent_bytes.free - node.engine.queued_bytes.free for node in swarm.nodes} == {0}
    assert [stage.passes[0] for stage in uploading] == [len(PROMPT)] * stages
    target.greedy(PROMPT, 4).assert_same(result.token_ids)


async def test_a_cancelled_prompt_stops_after_the_running_pass(target, small_frames):
    async with swarm_of(target, 2) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        first, last = (UploadingStage(node, 20.0, max_rows=128) for node in swarm.nodes)
        first.may_run.clear()
        request = asyncio.create_task(client.generate(PROMPT, max_new_tokens=1))
        await eventually(lambda: first.passes)
        request.cancel()
        await eventually(lambda: swarm.sessions == 0)
        first.may_run.set()
        await cancel_all([request])
        await swarm.is_free()
    assert (first.passes, last.passes) == ([128], [])


async def test_large_passes_and_a_decoding_session_take_turns(target):
    async with swarm_of(target) as swarm, open_raw(swarm.nodes) as short, open_raw(swarm.nodes, capacity=400) as long:
        [node] = swarm.nodes
        stage = UploadingStage(node, 20.0, max_rows=128)
        await short.greedy([5], 2)
        stage.may_run.clear()
        await long.send_run(PROMPT[:256], 0)
        await eventually(lambda: 128 in stage.passes)
        await asyncio.sleep(0.5)
        stage.may_run.set()
        turn_began = time.monotonic()
        await short.send_run([7], 2, keep=2)
        await short.verdict()
        await long.verdict()
        assert time.monotonic() - turn_began >= 0.5
    assert [rows for rows in stage.passes if rows > 1] == [128, 128]
    assert stage.passes[-2] == 1


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("slow", [0, 1])
@simulated
async def test_sessions_open_and_outlast_their_deadlines_behind_a_long_pass(target, slow):
    async with (
        swarm_of(target, 2, keep_seconds=60.0) as swarm,
        swarm_client(swarm.addresses, str(target), "none", timeout=8.0) as client,
        swarm_client(swarm.addresses, str(target), "none") as newcomer,
    ):
        await newcomer.generate(PROMPT[:20], max_new_tokens=1)
        stage = UploadingStage(swarm.nodes[slow], 20.0, seconds=2 * max(stage_service.OPENING_SECONDS, lane_link.CALL_SECONDS))
        long = asyncio.create_task(client.generate(PROMPT[::-1], max_new_tokens=2))
        await eventually(lambda: stage.passes)
        short = asyncio.create_task(newcomer.generate(PROMPT[:25], max_new_tokens=2))
        results = await asyncio.gather(long, short)
    assert [result.stats.reroutes for result in results] == [0, 0]
    assert results[1].stats.cached_tokens == 20
    target.greedy(PROMPT[:25], 2).assert_same(results[1].token_ids)
