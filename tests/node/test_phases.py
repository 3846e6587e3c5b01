"""A node's phases, and what it does in those that have no span."""

import asyncio
import signal
import time

import pytest

from dsd_core.cli.stop_signals import DRAIN_SECONDS
from dsd_core.errors import DsdError
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.v1.stage_pb2 import Load
from dsd_launcher.supervisor import STOP_HAND_OVER_SECONDS
from dsd_node import control
from dsd_node.limits.hours import Hours
from dsd_node.node_status import NodeStatus
from dsd_node.phase import NodePhase
from dsd_node.span_watch import WAKE_HOLD_SECONDS
from dsd_node.stage.disk.directory import DIRECTORY
from dsd_node.stage.disk.store import MAX_AGE_SECONDS, PrefixStore
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, MIB, SMALL, FakeModel
from testbed.simulation.world import simulated
from tests.node.stage.disk.test_store import save, text
from tests.node.test_pauses import minute_of_day

HOUR = 3600.0


@simulated
async def test_a_node_passes_through_its_phases_in_order(world, monkeypatch):
    seen = [NodePhase.STARTING]
    recorder = property(lambda _: seen[-1], lambda _, phase: seen.append(phase))
    monkeypatch.setattr(NodeStatus, "phase", recorder, raising=False)
    desk, other = world.add("desk"), FakeModel("sim/other")
    desk.start(SMALL, idle_unload_seconds=20)
    await world.until_served()
    world.switch(other)
    await world.until(lambda: desk.state == "unloaded")
    async with world.client() as client:
        assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == other.answer([1, 2], 4)
    await desk.stop()
    assert " ".join(phase.name for phase in seen) == (
        "STARTING SERVING DRAINING MOVING SERVING DRAINING MOVING UNLOADED WAKING SERVING LEAVING STOPPED"
    )


@pytest.mark.parametrize("case", ["serving", "unloaded", "off hours", "loading"])
@simulated
async def test_a_prompt_leaves_the_disk_after_its_week_in_every_phase(world, case):
    desk = world.add("desk", Computer(load_seconds=2 * MAX_AGE_SECONDS if case == "loading" else 2.0))
    desk.data_dir.mkdir(0o700, parents=True)
    save(PrefixStore(desk.data_dir, GIB, "an earlier span"), text(300))
    expires_at = time.monotonic() + MAX_AGE_SECONDS
    hours = Hours(frozenset({(minute_of_day() + 12 * 60) % (24 * 60)})) if case == "off hours" else None
    desk.start(SMALL, prefix_cache_disk_bytes=GIB, hours=hours, idle_unload_seconds=1.0 if case == "unloaded" else None)
    await asyncio.sleep(20)
    for now, files in ((expires_at - HOUR, 4), (expires_at + HOUR, 0)):
        world.skip(now - time.monotonic())
        await asyncio.sleep(5)
        assert desk.state == {"serving": "ready", "unloaded": "unloaded", "off hours": "paused"}.get(case, "loading")
        assert len(list((desk.data_dir / DIRECTORY).iterdir())) == files


@simulated
async def test_an_unloaded_public_node_gives_each_caller_the_context_that_it_had(world):
    desk = world.add("desk", Computer(memory=2600 * MIB))
    model = FakeModel("sim/long", token_bytes=16384)
    desk.start(model, layers="0:8", private=False, idle_unload_seconds=10)
    await world.until_served()
    async with world.client() as client:
        await client.generate([1, 2], max_new_tokens=4)
        await asyncio.sleep(3)
        known, strangers = await client.context_length(), await desk.describe()
        assert strangers.max_session_tokens < known < model.max_positions
        await world.until(lambda: desk.state == "unloaded")
        await asyncio.sleep(3)
        unloaded = await desk.describe()
        assert (await client.context_length(), unloaded.max_session_tokens) == (known, strangers.max_session_tokens)
        assert unloaded.load == strangers.load
        prompt = [7] * (known - 100)
        assert list((await client.generate(prompt, max_new_tokens=4)).token_ids) == model.answer(prompt, 4)


@simulated
async def test_an_unloaded_node_does_not_report_the_sessions_that_it_last_had(world):
    desk = world.add("desk")
    desk.start(SMALL, idle_unload_seconds=10)
    await world.until_served()
    free_tokens = (await desk.describe()).load.free_tokens
    async with world.client(keep=False) as client, client.conversation(positions=64) as conversation:
        assert [chunk async for chunk in conversation.ask([1, 2], max_new_tokens=4)]
        assert (await desk.describe()).load.sessions == 1
        await world.until(lambda: desk.state == "unloaded")
        await asyncio.sleep(3)
        assert (await desk.describe()).load == Load(free_tokens=free_tokens)


async def two_slow_stages(world, unloaded):
    """Return two stages that take longer to load than to fall idle, once those that `unloaded` names have unloaded."""
    stages = {"first": world.add("first", Computer(load_seconds=40)), "last": world.add("last", Computer(load_seconds=90))}
    stages["first"].start(SMALL, layers="0:4")
    await world.until(lambda: stages["first"].served)
    stages["last"].start(SMALL, layers="4:8")
    await world.until_served()
    for names in (unloaded, stages.keys() - unloaded):
        for name in names:
            control.ask(stages[name].data_dir, control.Reload(None, idle_unload_seconds=10))
        await world.until(lambda: all(stages[name].state == "unloaded" for name in unloaded))
    await world.until(lambda: all(stages[name].state == "ready" for name in stages.keys() - unloaded))
    return stages.values()


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("unloaded", [{"first"}, {"last"}, {"first", "last"}], ids=lambda names: "+".join(sorted(names)))
@simulated
async def test_a_request_keeps_a_stage_loaded_while_it_waits_for_another(world, unloaded):
    stages = await two_slow_stages(world, unloaded)
    async with world.client() as client:
        async with asyncio.timeout(40 + 90 + 20):
            assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)
        await world.until(lambda: all(stage.state == "unloaded" for stage in stages), seconds=30)


@pytest.mark.faults("simulation")
@simulated
async def test_an_open_conversation_outwaits_its_timeout_for_stages_that_wake(world):
    stages = await two_slow_stages(world, set())
    async with world.client() as client, client.conversation(positions=64) as conversation:
        assert [chunk async for chunk in conversation.ask([1, 2], max_new_tokens=4)]
        await world.until(lambda: all(stage.state == "unloaded" for stage in stages))
        async with asyncio.timeout(40 + 90 + 20):
            chunks = [chunk async for chunk in conversation.ask([1, 2, 3], max_new_tokens=4)]
        assert [token.id for chunk in chunks for token in chunk.tokens] == SMALL.answer([1, 2, 3], 4)


async def converse(client):
    async with client.conversation(positions=64) as conversation:
        return [chunk async for chunk in conversation.ask([1, 2], max_new_tokens=4)]


CALLS = {
    "generate": lambda client: client.generate([1, 2], max_new_tokens=4),
    "conversation": converse,
    "score": lambda client: client.score([1, 2, 3, 4]),
}


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("call", CALLS)
@simulated
async def test_a_request_gives_up_on_a_stage_that_wakes_for_too_long(world, call):
    desk = world.add("desk", Computer(load_seconds=3 * MAX_ABSENCE_SECONDS))
    desk.start(SMALL, idle_unload_seconds=10)
    await world.until(lambda: desk.state == "unloaded", seconds=4 * MAX_ABSENCE_SECONDS)
    async with world.client() as client:
        began = time.monotonic()
        with pytest.raises(DsdError, match="still loading"):
            await CALLS[call](client)
    assert time.monotonic() - began == pytest.approx(MAX_ABSENCE_SECONDS, abs=5)


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("case", ["plain", "probes that name no request", "a silent third machine"])
@simulated
async def test_stages_wake_together_and_only_once_for_a_request(world, monkeypatch, case):
    stages = await two_slow_stages(world, {"first", "last"})
    if case == "probes that name no request":
        monkeypatch.setattr("dsd_node.rpc.stage.AWAITING_PROBE_SECONDS", 0.0)
    if case == "a silent third machine":  # Each round of probes waits for it.
        (third := world.add("third")).start(SMALL, layers="4:8")
        await world.until(lambda: third.served)
    async with world.client() as client:
        if case == "a silent third machine":
            third.freeze()
        loads = [len(stage.loads) for stage in stages]
        async with asyncio.timeout(90 + 30):
            assert list((await client.generate([1, 2], max_new_tokens=4)).token_ids) == SMALL.answer([1, 2], 4)
        assert [len(stage.loads) - 1 for stage in stages] == loads
        await world.until(lambda: all(stage.state == "unloaded" for stage in stages), seconds=30)


@simulated
async def test_a_woken_node_unloads_again_if_its_request_never_comes(world):
    desk = world.add("desk", Computer(load_seconds=20))
    desk.start(SMALL, idle_unload_seconds=10)
    await world.until(lambda: desk.state == "unloaded")
    async with world.client() as client:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.generate([1, 2], max_new_tokens=4), 10)
    await world.until(lambda: desk.state == "ready")
    await asyncio.sleep(60)
    assert desk.state == "ready"
    world.skip(WAKE_HOLD_SECONDS - 60)
    await world.until(lambda: desk.state == "unloaded", seconds=10)


@pytest.mark.parametrize("signals", [0, 1, 2])
@simulated
async def test_only_a_second_signal_cuts_the_drain_of_a_node_that_was_asked_to_leave(world, signals):
    desk = world.add("desk", Computer(layer_seconds=0.05))
    desk.start(SMALL)
    await world.until_served()
    async with world.client() as client:
        answer = asyncio.create_task(client.generate([1, 2], max_new_tokens=1000, speculation="off"))
        await world.until(lambda: desk.computed_rows > 4)
        control.ask(desk.data_dir, control.Leave(control.PAUSE_HAND_OVER_SECONDS))
        asked_at = time.monotonic()
        await asyncio.sleep(STOP_HAND_OVER_SECONDS)
        for _ in range(signals):
            desk.process.signal_handlers[signal.SIGTERM]()
        rows = 0
        while rows < desk.computed_rows:
            rows = desk.computed_rows
            await asyncio.sleep(1)
        assert time.monotonic() - asked_at == pytest.approx(STOP_HAND_OVER_SECONDS if signals == 2 else DRAIN_SECONDS, abs=3)
        await cancel_all([answer])
