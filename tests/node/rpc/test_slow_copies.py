"""No deadline ends a request while a stage copies or loads a large KV cache."""

import asyncio

import pytest

from dsd_client.swarm.session import lane_link, prefix_lookup
from dsd_node.rpc import stage
from dsd_node.stage import scheduler
from dsd_node.stage.disk.cache import DiskPrefixCache
from testbed.simulation.world import simulated
from tests.conftest import eventually, swarm_of
from tests.node.stage.disk.restarts import Machines
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("sessions")

PROMPT = [1 + 7 * index % 90 for index in range(200)]
DEADLINE_SECONDS = max(stage.OPENING_SECONDS, lane_link.CALL_SECONDS, scheduler.STALL_SECONDS)
COPY_SECONDS = 1.5 * DEADLINE_SECONDS


@pytest.fixture(autouse=True)
def short_prompts_are_looked_up(monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)


@pytest.mark.parametrize("slow", [0, 1])
@simulated
async def test_a_running_and_an_opening_session_outlast_a_copy(target, slow, monkeypatch):
    monkeypatch.setattr(scheduler.Scheduler, "_copy_seconds", 60.0)
    async with (
        swarm_of(target, 2, keep_seconds=60.0) as swarm,
        swarm_client(swarm.addresses, str(target), "none", timeout=DEADLINE_SECONDS) as client,
    ):
        engine = swarm.nodes[slow].engine
        running = asyncio.create_task(client.generate(PROMPT[:20], max_new_tokens=60))
        await eventually(lambda: engine.frames_submitted > 2)
        async with engine.held_up():
            opening = asyncio.create_task(client.generate(PROMPT[:25], max_new_tokens=2))
            await asyncio.sleep(COPY_SECONDS)
            assert not running.done()
        await running
        target.greedy(PROMPT[:25], 2).assert_same((await opening).token_ids)
        assert [node.service.sessions.admitted for node in swarm.nodes] == [2, 2], "no session was opened again"


@simulated
async def test_a_close_behind_a_copy_still_reports_the_cached_answer(target):
    async with swarm_of(target, 1, keep_seconds=60.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        copying = swarm.nodes[0].engine.held_up()
        async with client.conversation(positions=100, speculation="blocking") as answers:
            async for _ in answers.ask(PROMPT[:20], max_new_tokens=8):
                pass
            await copying.__aenter__()
        turn = asyncio.create_task(client.generate([*PROMPT[:20], *answers.result.token_ids], max_new_tokens=1))
        await asyncio.sleep(COPY_SECONDS)
        await copying.__aexit__(None, None, None)
        assert (await turn).stats.cached_tokens == 27


@simulated
async def test_a_request_outlasts_a_slow_load_from_the_disk(target, tmp_path, monkeypatch):
    machines, load = Machines(target, [range(2), range(2, 4)], tmp_path), DiskPrefixCache.load

    async def slowly(disk, *arguments):
        await asyncio.sleep(COPY_SECONDS if disk._scheduler.span.starts else 0)
        await load(disk, *arguments)

    await machines.ask(PROMPT)
    monkeypatch.setattr(DiskPrefixCache, "load", slowly)
    assert (await machines.ask(PROMPT, timeout=DEADLINE_SECONDS)).stats.cached_tokens == len(PROMPT) - 1
    assert [node.service.sessions.admitted for node in machines.swarm.nodes] == [1, 1]
