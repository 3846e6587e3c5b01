"""Nodes of a private swarm, in this process, that follow their founder's orders."""

import asyncio
import shutil
import threading
import time
from dataclasses import replace
from unittest.mock import Mock

from dsd_core.errors import ModelNotFound, OutOfCapacity, StorageFull
from dsd_core.membership.orders import SwitchInfo
from dsd_core.network.access.founder import sign_order, verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.weights.gguf import span_files
from dsd_node.membership.gossip import Gossiper
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.switching import order_book
from dsd_node.switching.requests import CANCELLED_EXIT_CODE, Step, cancel, submit
from tests.conftest import eventually, time_limit
from tests.node.placement.test_newcomers import ROUND_SECONDS
from tests.node.switching.swarm import LARGE, MEMORY, PROMPT, SIZING, SMALL, started
from tests.swarm_client import swarm_client

__all__ = ["started"]


async def test_all_nodes_switch_and_switching_back_downloads_nothing(started, monkeypatch):
    async with started(LARGE) as swarm:
        before = await swarm.answer(LARGE)
        await swarm.forget_earlier_loads()
        assert (await swarm.use(SMALL)).step == Step.DONE
        assert await swarm.answer(SMALL)
        built = []
        monkeypatch.setattr(span_files._SpanBuilder, "_build", lambda builder: built.append(builder))
        assert (await swarm.use(LARGE)).detail == f"the swarm serves {LARGE}"
        assert await swarm.answer(LARGE) == before
        assert swarm.loads("desktop") == swarm.loads("laptop") == [LARGE, SMALL, LARGE]
    assert not built


async def test_the_old_model_serves_during_the_download_and_a_running_request_finishes(started, monkeypatch):
    may_download, download = threading.Event(), GgufRuntime.download
    monkeypatch.setattr("dsd_node.node.DRAIN_SECONDS", 0.0)
    monkeypatch.setattr("dsd_node.node.MOVE_DRAIN_SECONDS", 0.0)
    async with started(LARGE) as swarm, swarm_client([swarm.token], LARGE, "none") as client:
        monkeypatch.setattr(GgufRuntime, "download", lambda *given: may_download.wait(60) and download(*given))
        try:
            switching = asyncio.create_task(swarm.use(SMALL))
            await eventually(lambda: swarm.report and swarm.report.step == Step.DOWNLOADING)
            expected = await swarm.answer(LARGE, 40)
            may_compute, compute = threading.Event(), LlamaSpan.compute
            monkeypatch.setattr(LlamaSpan, "compute", lambda *given: (may_compute.wait(0.1), compute(*given))[1])
            running = asyncio.create_task(client.generate(PROMPT, max_new_tokens=40))
            await asyncio.sleep(1)
        finally:
            may_download.set()
        await eventually(lambda: swarm.report.step == Step.LOADING)
        await asyncio.sleep(3 * ROUND_SECONDS)
        assert not running.done()
        assert list((await running).token_ids) == expected
        may_compute.set()
        assert (await switching).step == Step.DONE


async def test_a_node_that_is_still_downloading_its_first_model_switches_too(started, monkeypatch):
    is_loading, load = threading.Event(), GgufRuntime.load

    def load_for_ever(runtime, layers, progress=None):
        for _ in range(6000 if runtime.shape.num_layers == 8 else 0):
            is_loading.set()
            progress(0, 1)
            time.sleep(0.01)
        return load(runtime, layers, progress)

    async with started(LARGE, others=()) as swarm:
        monkeypatch.setattr(GgufRuntime, "load", load_for_ever)
        joining = asyncio.create_task(swarm.start("laptop"))
        await eventually(is_loading.is_set, seconds=60)
        assert (await swarm.use(SMALL)).step == Step.DONE
        await joining
        assert [ready["model"] for ready in swarm.nodes.ready] == [LARGE, SMALL, SMALL]


async def test_a_later_request_for_the_present_model_cancels_a_switch(started, monkeypatch):
    has_stopped = threading.Event()

    def download_for_ever(runtime, layers, progress):
        try:
            for loaded in range(6000):
                progress(loaded, 6000)
                time.sleep(0.01)
        finally:
            has_stopped.set()

    async with started(others=()) as swarm:
        monkeypatch.setattr(GgufRuntime, "download", download_for_ever)
        submit(swarm.directory / "desktop", "dsd-embedded-drafter:Q8_0")
        await eventually(lambda: swarm.report.loaded_bytes > 0, seconds=60)
        assert (await swarm.use(SMALL)).step == Step.DONE
        await eventually(has_stopped.is_set)
        assert swarm.loads("desktop") == [SMALL]


async def test_a_cancelled_switch_stops_the_gguf_download_on_every_machine_and_can_be_repeated(started, monkeypatch):
    reports, report_progress = [], span_files._SpanBuilder._report_progress

    def report_slowly(builder, nbytes):
        for _ in range(20):
            reports.append(builder)
            time.sleep(0.05)
            report_progress(builder, 0)
        report_progress(builder, nbytes)

    other = "dsd-embedded-drafter:Q8_0"
    async with started(SMALL) as swarm:
        with monkeypatch.context() as slow:
            slow.setattr(span_files._SpanBuilder, "_report_progress", report_slowly)
            submit(swarm.directory / "desktop", other)
            await eventually(lambda: reports and swarm.report.step == Step.DOWNLOADING, seconds=60)
            cancel(swarm.directory / "desktop")
            await eventually(lambda: swarm.report.has_ended, seconds=60)
            assert swarm.report.detail == f"the switch to {other} was cancelled"
            assert swarm.report.exit_code == CANCELLED_EXIT_CODE
            async with time_limit(10):
                while reports:
                    reports.clear()
                    await asyncio.sleep(1)
        assert await swarm.answer(SMALL)
        assert swarm.loads("desktop") == swarm.loads("laptop") == [SMALL]
        assert (await swarm.use(other)).step == Step.DONE


async def test_a_model_that_does_not_fit_or_exist_is_refused(started, monkeypatch):
    async with started(others=()) as swarm:
        report = await swarm.use(LARGE)
        plan = plan_serving(LARGE, "cpu", "auto", MEMORY, (), sizing=SIZING)
        needed = format_bytes(plan.size.span_bytes(range(6, 8)))
        assert f"its 1 machine holds 6 of the 8 layers, and the other 2 need {needed} more; " in report.detail
        assert report.exit_code == OutOfCapacity.exit_code
        assert (await swarm.use(str(swarm.directory / "missing.gguf"))).exit_code == ModelNotFound.exit_code
        with monkeypatch.context() as patch:
            patch.setattr("dsd_node.model_planner.plan_serving", Mock(side_effect=PermissionError("denied")))
            assert (await swarm.use(LARGE)).detail.startswith("PermissionError: denied; ")
        assert (await swarm.use(SMALL)).step == Step.DONE
        assert swarm.loads("desktop") == [SMALL]


async def test_a_full_disk_keeps_the_old_model(started, monkeypatch):
    async with started() as swarm:
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 10, 0))
            report = await swarm.use(LARGE)
        assert (report.step, report.exit_code) == (Step.FAILED, StorageFull.exit_code)
        assert report.detail.startswith(("on desktop: layers ", "on laptop: layers "))
        assert swarm.loads("desktop") == swarm.loads("laptop") == [SMALL]
        assert await swarm.answer(SMALL)
        assert (await swarm.use(LARGE)).step == Step.DONE


async def test_one_failed_load_returns_all_nodes_to_the_old_model(started, monkeypatch):
    failures, load = [], GgufRuntime.load

    def load_unless_last(runtime, layers, progress=None):
        if layers.stop == 8:
            failures.append(layers)
            raise OutOfCapacity("a game has taken the memory")
        return load(runtime, layers, progress)

    monkeypatch.setattr(GgufRuntime, "load", load_unless_last)
    async with started() as swarm:
        report = await swarm.use(LARGE)
        assert report.step == Step.FAILED
        assert report.detail.endswith(": a game has taken the memory")
        await eventually(lambda: swarm.loads("desktop")[1:][-1:] == swarm.loads("laptop")[1:][-1:] == [SMALL], seconds=30)
        assert await swarm.answer(SMALL)
    assert len(failures) == 1


async def test_an_offline_node_switches_on_return_and_one_with_an_explicit_model_does_not(started):
    other = "dsd-embedded-drafter"  # on the other backend
    async with started() as swarm:
        await swarm.start("server", model=SMALL)
        await swarm.stop("laptop")
        report = await swarm.use(other)
        assert report.detail.startswith(f"the swarm serves {other}; not on server ")
        await swarm.stop("desktop")
        await swarm.start("laptop")
        await eventually(lambda: swarm.loads("laptop")[-1] == other, seconds=30)
        assert swarm.loads("server") == [SMALL]


async def test_a_replayed_or_forged_order_changes_nothing_even_after_a_restart(started, monkeypatch):
    other, gossipers, pass_on = "dsd-embedded-drafter:Q8_0", [], Gossiper.pass_on
    monkeypatch.setattr(Gossiper, "pass_on", lambda *given: (gossipers.append(given[0]), pass_on(*given))[1])
    async with started() as swarm:
        await eventually((swarm.directory / "laptop" / order_book.FILE).exists)
        earlier = bytes.fromhex((swarm.directory / "laptop" / order_book.FILE).read_text())
        await swarm.start("guest", model=SMALL)
        guest, identity = gossipers[-1], Identity.load_or_create(swarm.directory / "guest")
        assert (await swarm.use(other)).step == Step.DONE
        await swarm.stop("desktop")
        await swarm.stop("laptop")
        later = replace(verified_order(earlier, JoinToken.decode(swarm.token).secret), sequence=2**60)
        guest.pass_on(earlier)
        await swarm.start("laptop")
        for signed in (earlier, sign_order(identity, later), sign_order(identity, replace(later, founder=identity.peer_id))):
            guest.pass_on(signed)
            await asyncio.sleep(5 * ROUND_SECONDS)
            laptop = next(each.record for each in guest.records if each.record.machine.name == "laptop")
            assert (laptop.holding.model, laptop.switch) == (other, SwitchInfo())
        assert swarm.loads("laptop") == [SMALL, other, other]
