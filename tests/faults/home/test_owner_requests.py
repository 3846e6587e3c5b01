"""A running node applies new settings, leaves, and frees its memory while idle."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import replace

import httpx
import psutil

from dsd_core.errors import DsdError, OutOfCapacity, UsageError
from dsd_core.system.tasks import in_background
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_node import control
from dsd_node.commands.health import require_healthy
from dsd_node.control import Leave, Reload, Step
from tests.client.gateway.conftest import served
from tests.conftest import eventually
from tests.node.switching.swarm import LARGE, MEMORY, SMALL, started
from tests.swarm_client import swarm_client

__all__ = ["started"]


async def ask(swarm, request, machine="desktop"):
    control.ask(swarm.directory / machine, request)
    await eventually(lambda: swarm.loads(machine) and control.read_report(swarm.directory / machine).has_ended, seconds=60)
    return control.read_report(swarm.directory / machine)


def running_workers():
    """Count the llama.cpp workers of this process."""
    return sum("dsd_engine.llama_cpp.worker" in cmdline_of(child) for child in psutil.Process().children())


def cmdline_of(process):
    with suppress(psutil.Error):
        return process.cmdline()
    return []


async def test_new_settings_apply_by_a_reload_for_which_requests_wait(started, monkeypatch):
    granted = []
    monkeypatch.setattr("dsd_node.span_services.warn_of_short_context", lambda *given, **_: granted.append(given[1]))
    async with started(others=()) as swarm:
        before = await swarm.answer(SMALL)
        asking = asyncio.create_task(ask(swarm, Reload(2 * MEMORY, {"context_length": 512})))
        await eventually(lambda: (report := control.read_report(swarm.directory / "desktop")) and report.step == Step.LOADING)
        assert await swarm.answer(SMALL) == before
        assert (await asking).step == Step.DONE
        assert granted[1].total > granted[0].total
        assert (await ask(swarm, Reload(2 * MEMORY, {"context_length": 512}, 3600.0))).step == Step.DONE
        assert swarm.loads("desktop") == [SMALL, SMALL], "the last request needed no reload"


async def test_settings_that_would_stop_the_model_or_do_not_load_leave_the_old_ones(started, monkeypatch):
    failures, load = [OutOfCapacity("a game has taken the memory")], GgufRuntime.load

    def load_unless_failing(runtime, layers, progress=None):
        if failures:
            raise failures.pop()
        return load(runtime, layers, progress)

    async with started(LARGE) as swarm:
        await swarm.answer(LARGE)
        await swarm.forget_earlier_loads()
        refusal = await ask(swarm, Reload(MEMORY // 3))
        assert refusal.exit_code == OutOfCapacity.exit_code
        assert "of the 8 layers, and the " in refusal.detail
        assert (await ask(swarm, Reload(MEMORY, {"no_such_field": 1}))).exit_code == UsageError.exit_code
        assert swarm.loads("desktop") == [LARGE]
        monkeypatch.setattr(GgufRuntime, "load", load_unless_failing)
        assert (await ask(swarm, Reload(MEMORY + 1))).detail == "a game has taken the memory"
        assert await swarm.answer(LARGE)


async def test_a_node_serves_on_while_it_downloads_what_new_settings_add_to_the_same_layers(started, monkeypatch):
    has_arrived, download = threading.Event(), GgufRuntime.download

    def download_slowly(runtime, layers, progress=None):
        while not has_arrived.wait(0.01):
            progress(1, 2)
        return download(runtime, layers, progress)

    async with started(others=()) as swarm:
        before = await swarm.answer(SMALL)
        monkeypatch.setattr(GgufRuntime, "download", download_slowly)
        asking = asyncio.create_task(ask(swarm, Reload(2 * MEMORY)))
        try:
            await eventually(lambda: (report := control.read_report(swarm.directory / "desktop")) and report.total_bytes == 2)
            assert await swarm.answer(SMALL) == before
        finally:
            has_arrived.set()
        assert (await asking).step == Step.DONE


async def test_with_less_memory_a_node_takes_fewer_layers_and_its_peer_the_rest(started):
    async with started(LARGE, others=()) as swarm:
        await swarm.start("laptop", memory=MEMORY * 5 // 4)
        before = await swarm.answer(LARGE)
        assert (await ask(swarm, Reload(MEMORY * 2 // 3), "laptop")).step == Step.DONE
        assert await swarm.answer(LARGE) == before


async def test_a_request_from_before_a_restart_is_not_applied(started, tmp_path):
    report = control.ask(tmp_path / "desktop", Reload(2 * MEMORY))
    control.write_report(tmp_path / "desktop", replace(report, step=Step.LOADING))
    async with started(others=()) as swarm:
        await eventually(lambda: control.read_report(tmp_path / "desktop").has_ended)
        assert control.read_report(tmp_path / "desktop").exit_code == DsdError.exit_code
        assert swarm.loads("desktop") == [SMALL]


async def test_a_node_exits_when_asked_to_leave(started):
    async with started(others=()) as swarm:
        control.ask(swarm.directory / "desktop", Leave(0))
        await asyncio.wait_for(swarm.nodes.running[0], 30)
        assert control.read_report(swarm.directory / "desktop").step == Step.DONE


async def test_no_request_fails_while_a_leaving_node_hands_over(started, caplog):
    caplog.set_level("INFO", "dsd_node.placement.hand_over")
    async with started(LARGE, others=("laptop", "server")) as swarm:
        expected = await swarm.answer(LARGE)
        spare = swarm.last_ready("server")
        index, name = (1, "laptop") if spare["layers"][0] == 0 else (0, "desktop")  # whose layers no other has
        leaving, swarm.token = swarm.nodes.running[index], spare["join"]
        control.ask(swarm.directory / name, Leave(120))
        async with asyncio.timeout(120):
            while not leaving.done():
                assert await swarm.answer(LARGE) == expected
        assert await swarm.answer(LARGE) == expected
    assert "handing this node's layers over" in caplog.text


async def test_idle_nodes_unload_keep_their_places_and_reload_for_the_next_request(started):
    others = running_workers()
    async with started(LARGE) as swarm, swarm_client([swarm.token], LARGE, "none") as client:
        before = await swarm.answer(LARGE)
        await swarm.forget_earlier_loads()
        layers = [ready["layers"] for ready in swarm.nodes.ready]
        for machine in ("desktop", "laptop"):
            await ask(swarm, Reload(MEMORY, {}, idle_unload_seconds=3.0), machine)
        await eventually(lambda: running_workers() == others, seconds=30)
        await asyncio.sleep(2)
        assert await client.context_length()
        await require_healthy(swarm.token, insecure_loopback=False, join=())
        assert (running_workers(), len(swarm.nodes.ready)) == (others, 2), "looking at the swarm wakes nobody"
        assert await swarm.answer(LARGE) == before
        assert swarm.loads("desktop") == [LARGE, LARGE]
        assert sorted(ready["layers"] for ready in swarm.nodes.ready[2:4]) == sorted(layers)


async def test_an_unloaded_node_follows_a_switch(started):
    other = "dsd-embedded-drafter:Q8_0"
    workers = running_workers()
    async with started(others=()) as swarm:
        await ask(swarm, Reload(MEMORY, {}, idle_unload_seconds=2.0))
        await eventually(lambda: running_workers() == workers, seconds=30)
        assert (await swarm.use(other)).step == Step.DONE
        assert await swarm.answer(other)


async def test_polling_readiness_neither_keeps_layers_loaded_nor_reloads_them(started, monkeypatch):
    monkeypatch.setattr("dsd_client.gateway.monitoring.readiness.FRESH_SECONDS", 0.0)
    workers, statuses = running_workers(), set()
    async with (
        started(others=()) as swarm,
        swarm_client([swarm.token], SMALL, "none") as client,
        served(client) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=30) as http,
    ):

        async def poll():
            while True:
                statuses.add((await http.get("/ready")).status_code)
                await asyncio.sleep(0.1)

        await ask(swarm, Reload(MEMORY, {}, idle_unload_seconds=3.0))
        async with in_background(poll()):
            await eventually(lambda: running_workers() == workers, seconds=30)
            await asyncio.sleep(2)
            assert (running_workers(), len(swarm.nodes.ready)) == (workers, 1)
            assert await swarm.answer(SMALL)
    assert statuses == {200}
