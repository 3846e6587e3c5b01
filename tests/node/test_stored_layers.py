"""A node's layers stay on the disk while it needs them, and a wake that fails does not end it."""

import asyncio
import os
from contextlib import suppress
from types import SimpleNamespace

import grpc.aio
import pytest

from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.errors import DsdError, OutOfCapacity, Refused, StorageFull, UsageError
from dsd_core.network.status import LOADING
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.weights.disk import sweeping
from dsd_engine.weights.disk.stored_models import remove_model, root, stored_models
from dsd_engine.weights.gguf import span_files
from dsd_node import control, node
from dsd_node.rpc.stage import StageService
from dsd_node.span_watch import SpanWatch
from dsd_node.switching.requests import Step
from dsd_node.unloaded_stage import REFUSAL_SECONDS
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, eventually
from tests.node.conftest import open_raw
from tests.node.switching.swarm import LARGE, MEMORY, PROMPT, SMALL, started
from tests.swarm_client import swarm_client

__all__ = ["started"]

OTHER = "dsd-embedded-drafter:Q8_0"
UNLOADED = "the layers are unloaded until the next request"


def stored_files():
    return {path: path.stat().st_ino for path in span_files.root().rglob("*.gguf")}


def sweep():
    (root() / sweeping.STAMP_FILE).unlink(missing_ok=True)
    sweeping.sweep_if_due()


def in_use():
    return {model.name for model in stored_models() if model.is_in_use}


@pytest.fixture
def failures(monkeypatch):
    """While this list has an error, every load raises it."""
    errors, load = [], GgufRuntime.load

    def load_unless_failing(runtime, layers, progress=None):
        if errors:
            raise type(errors[0])(*errors[0].args)
        return load(runtime, layers, progress)

    monkeypatch.setattr(GgufRuntime, "load", load_unless_failing)
    return errors


async def unloaded(swarm, caplog, *machines):
    caplog.set_level("INFO", "dsd_node.node_status")
    for machine in machines:
        control.ask(swarm.directory / machine, control.Reload(MEMORY, {}, idle_unload_seconds=2.0))
    await eventually(lambda: caplog.messages.count(UNLOADED) >= len(machines), seconds=30)


@pytest.mark.faults("sessions")
async def test_no_sweep_deletes_the_layers_of_a_stopped_starting_or_unloaded_node(started, monkeypatch, caplog):
    monkeypatch.setattr(span_files, "MAX_IDLE_BYTES", 0)
    async with started(others=()) as swarm:
        files = stored_files()
        assert files
        await swarm.stop("desktop")
        assert not in_use()
        await asyncio.to_thread(sweep)
        assert stored_files() == files
        # Without its record, as after an upgrade, and with layers that are older than the limit.
        for path in (*(root() / "last-served").iterdir(), root() / sweeping.STAMP_FILE):
            path.unlink()
        for path in span_files.root().glob("*/*"):
            if path.suffix in (".lock", ".served"):
                os.utime(path, (0, 0))
        caplog.set_level("INFO")
        await swarm.start("desktop", idle_unload_seconds=0.5)
        await eventually(lambda: UNLOADED in caplog.messages and (root() / sweeping.STAMP_FILE).exists(), seconds=30)
        with pytest.raises(UsageError, match="in use"):
            remove_model(SMALL)
        assert (stored_files(), "deleted" in caplog.text) == (files, False)


@pytest.mark.faults("home")
async def test_the_layers_of_a_switch_are_in_use_until_it_has_loaded_and_the_old_ones_no_longer(started, monkeypatch):
    seen, drain = [], node.drain

    async def watching_drain(*arguments, **options):
        await asyncio.sleep(1)
        seen.append(in_use())
        await drain(*arguments, **options)

    async with started(others=()) as swarm:
        monkeypatch.setattr(node, "drain", watching_drain)
        assert (await swarm.use(OTHER)).step == Step.DONE
        assert (seen, in_use()) == ([{SMALL, OTHER}], {OTHER})
        assert remove_model(SMALL)


@pytest.mark.faults("sessions")
async def test_a_wake_without_memory_refuses_the_request_and_a_later_one_works(started, failures, caplog):
    async with started(others=()) as swarm:
        expected = await swarm.answer(SMALL)
        await unloaded(swarm, caplog, "desktop")
        async with swarm_client([swarm.token], SMALL, "none") as client:
            failures.append(OutOfCapacity("layers 0:2 need 9 GiB, and 1 GiB is free", "serve fewer layers"))
            with pytest.raises(Refused) as refusal:
                await client.generate(PROMPT, max_new_tokens=8)
            assert str(refusal.value) == (
                "desktop cannot load the layers that it had unloaded while idle: layers 0:2 need 9 GiB, and 1 GiB is free; "
                "free memory on that machine, and ask again"
            )
            failures.clear()
            await asyncio.sleep(REFUSAL_SECONDS)
            assert list((await client.generate(PROMPT, max_new_tokens=8)).token_ids) == expected


@pytest.mark.faults("sessions")
async def test_a_request_that_queues_wakes_an_unloaded_node(started, caplog, monkeypatch):
    """A client that takes the stage for full joins its queue before it opens a session."""
    async with started(others=()) as swarm:
        expected = await swarm.answer(SMALL)
        await unloaded(swarm, caplog, "desktop")
        monkeypatch.setattr(LaneSource, "_must_queue", lambda *_: True)
        async with asyncio.timeout(30):
            assert await swarm.answer(SMALL) == expected


@simulated
async def test_a_node_stays_loaded_while_a_request_waits_for_its_kv_cache():
    current = SimpleNamespace(config=SimpleNamespace(idle_unload_seconds=0.01), as_move=lambda cause: cause)
    service = StageService.__new__(StageService)
    service.sessions, service._awaited_until = SimpleNamespace(admitted=0, has_arrivals=True, is_idle=lambda: True), 0.0
    loaded = SimpleNamespace(service=service, scheduler=SimpleNamespace(frames_submitted=0))
    watch = SpanWatch(loaded, current, presence=None, status=SimpleNamespace(problem=None), round_seconds=0.001)
    unloading = asyncio.create_task(watch._until_idle(was_woken=False))
    assert not (await asyncio.wait([unloading], timeout=0.2))[0]
    service.sessions.has_arrivals = False
    assert await unloading is node.Cause.IDLE


@pytest.mark.faults("home")
async def test_a_pipeline_survives_wakes_that_fail_on_a_full_disk(started, failures, caplog):
    async with started(LARGE) as swarm:
        expected = await swarm.answer(LARGE)
        await unloaded(swarm, caplog, "desktop", "laptop")
        failures.append(StorageFull("the layers cannot be stored", "free disk space"))
        for _ in range(2):
            with pytest.raises(Refused, match=r"top cannot load .*: the layers cannot be stored; free disk space$"):
                await swarm.answer(LARGE)
            await asyncio.sleep(REFUSAL_SECONDS)
        failures.clear()
        assert await swarm.answer(LARGE) == expected


@pytest.mark.faults("home")
async def test_an_unloaded_node_without_memory_survives_a_switch(started, failures, caplog):
    async with started(others=()) as swarm:
        expected = await swarm.answer(SMALL)
        await unloaded(swarm, caplog, "desktop")
        failures.append(OutOfCapacity("a game has taken the memory"))
        assert (await swarm.use(OTHER)).step == Step.FAILED
        failures.clear()
        assert await swarm.answer(SMALL) == expected
        await eventually(lambda: in_use() == {SMALL})


async def test_a_session_that_races_a_reload_is_told_to_wait(new_swarm, target):
    stage = await new_swarm.start(target, range(LAYERS))
    await stage.service.sessions.drain(reloads=True)
    with pytest.raises(grpc.aio.AioRpcError, match=LOADING):
        async with open_raw([stage], capacity=16):
            pass


@pytest.mark.faults("sessions")
async def test_where_spans_are_copied_a_move_leaves_no_second_copy_of_a_layer(started, monkeypatch):
    monkeypatch.setattr("dsd_engine.llama_cpp.runtime.can_stream", lambda: False)

    def stored_layers():
        with suppress(OSError, DsdError):  # deleted meanwhile
            names = (name for path in stored_files() for name, _ in span_files.tensors_in(path))
            return [name for name in names if name.endswith("attn_q.weight")]

    async with started(LARGE, others=()) as swarm:
        before = sorted(stored_layers())
        control.ask(swarm.directory / "desktop", control.Reload(MEMORY * 2 // 3))
        await eventually(lambda: len(swarm.loads("desktop")) == 2, seconds=60)
        assert len(range(*swarm.last_ready("desktop")["layers"])) < len(before)
        await eventually(lambda: (now := stored_layers()) and len(now) == len(set(now)) and set(now) >= set(before))
