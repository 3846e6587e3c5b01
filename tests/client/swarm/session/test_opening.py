"""Opening a session: the first frame does not wait for it, and a failed open releases its resources."""

import asyncio
import gc
import logging
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session import lane_link
from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.network.rpc import write_watchdog
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel, eventually, time_limit
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7]


def reserve_once_it_is_awaited(node: InProcessNode) -> None:
    reserve, find_session = node.engine.reserve, Mock(wraps=node.service._session)
    node.service._session = find_session

    async def reserve_later(slots: int) -> Any:
        await eventually(lambda: find_session.called)
        return await reserve(slots)

    node.engine.reserve = reserve_later  # type: ignore[method-assign]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("stages", [1, 2, 4])
@pytest.mark.parametrize("speculation", ["off", "streaming"])
@simulated
async def test_frames_are_streamed_before_the_session_has_opened(
    new_swarm: InProcessSwarm, target: TinyModel, drafter: TinyModel, stages: int, speculation: str, monkeypatch
) -> None:
    """The stages reserve memory only after the stream arrives, so a client that waited for the open would fail."""
    monkeypatch.setattr("dsd_node.rpc.promised_sessions.MAX_OPENING_WAIT_SECONDS", 600)  # A promise would end its wait.
    per_stage = LAYERS // stages
    for start in range(0, LAYERS, per_stage):
        reserve_once_it_is_awaited(await new_swarm.start(target, range(start, start + per_stage)))
    async with swarm_client(new_swarm.addresses, str(target), str(drafter)) as client:
        result = await client.generate(PROMPT, max_new_tokens=5, speculation=speculation)
        target.greedy(PROMPT, 5).assert_same(result.token_ids)
    await new_swarm.is_free()


@pytest.mark.faults("sessions")
async def test_a_pipeline_that_refuses_the_session_is_replaced(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    refused: list[InProcessNode] = []

    def refuse_first(node: InProcessNode) -> None:
        reserve = node.engine.reserve

        async def reserve_or_refuse(slots: int) -> Any:
            if not refused:
                refused.append(node)
                raise OutOfCapacity("no memory left")
            return await reserve(slots)

        node.engine.reserve = reserve_or_refuse  # type: ignore[method-assign]

    for _ in range(2):
        refuse_first(await new_swarm.start(target, range(LAYERS)))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        served = set[str]()
        async for chunk in client.stream(PROMPT, max_new_tokens=5):
            served.update(chunk.route)
    (other,) = [node for node in new_swarm.nodes if node not in refused]
    assert served == {other.address}
    await new_swarm.is_free()


@pytest.mark.faults("sessions")
async def test_each_retry_on_a_full_node_costs_one_describe_and_no_close(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Needless calls would take time from the sessions that the node is serving."""
    node, refusals, calls = await new_swarm.start(target, range(LAYERS)), 5, Counter[str]()
    reserve, describe, close = node.engine.reserve, Stage.at, lane_link.close_session

    async def reserve_in_the_end(slots: int) -> Any:
        calls["open"] += 1
        if calls["open"] <= refusals:
            raise OutOfCapacity("no memory left", retry_after=0.01)
        return await reserve(slots)

    async def counted_describe(*given: Any) -> Any:
        calls["describe"] += 1
        return await describe(*given)

    async def counted_close(channels: Any, *given: Any) -> Any:
        calls["close"] += len(channels)
        return await close(channels, *given)

    node.engine.reserve = reserve_in_the_end  # type: ignore[method-assign]
    monkeypatch.setattr(Stage, "at", counted_describe)
    monkeypatch.setattr(lane_link, "close_session", counted_close)
    async with swarm_client(new_swarm.addresses, str(target), "none", audit=None) as client:
        assert len((await client.generate(PROMPT, max_new_tokens=5)).token_ids) == 5
    assert calls == {"open": refusals + 1, "describe": refusals + 1, "close": 1}


async def test_cancellation_while_a_session_opens_leaks_nothing(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    reserve, asked, go_on = node.engine.reserve, asyncio.Event(), asyncio.Event()

    async def reserve_slowly(slots: int) -> Any:
        asked.set()
        await go_on.wait()
        return await reserve(slots)

    node.engine.reserve = reserve_slowly  # type: ignore[method-assign]
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        asking = asyncio.create_task(client.generate(PROMPT, max_new_tokens=5))
        await asked.wait()
        asking.cancel()
        await asyncio.wait([asking])
        go_on.set()
        await new_swarm.is_free()
        await eventually(lambda: not node.service._early_streams._awaited)
        assert len((await client.generate(PROMPT, max_new_tokens=5)).token_ids) == 5


async def test_a_failure_to_set_up_adaptive_acceptance_closes_the_lane_and_the_drafter(
    two_stages: InProcessSwarm, target: TinyModel
) -> None:
    closed: list[str] = []

    class Drafter:
        name = "ours"
        is_local, device = True, ""

        async def opened(self) -> None:
            pass

        async def propose(self, *_: Any, **__: Any) -> Any:
            raise UsageError("nothing comes to mind")

        async def close(self) -> None:
            closed.append(self.name)

    class Source:
        async def open(self, *_: Any) -> Drafter:
            return Drafter()

    async with swarm_client(two_stages.addresses, str(target), Source()) as client:
        with pytest.raises(UsageError, match="comes to mind"):
            await client.generate([5, 6], max_new_tokens=3, acceptance="adaptive")
    assert closed == ["ours"]
    await two_stages.is_free()


async def test_closing_a_stream_after_its_client_logs_nothing(
    two_stages: InProcessSwarm, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)  # The default, which an earlier test's command may have lowered.
    async with swarm_client(two_stages.addresses, str(target), "none") as client:
        answer = client.stream(PROMPT, max_new_tokens=20)
        await anext(answer)
    await answer.aclose()
    await two_stages.is_free()
    gc.collect()  # A task whose failure nobody heard says so when it goes.
    assert not caplog.records


@pytest.mark.parametrize("drafter", ["none", "ngram"])
async def test_a_closed_client_fails_running_and_new_requests(
    two_stages: InProcessSwarm, target: TinyModel, drafter: str
) -> None:
    async with swarm_client(two_stages.addresses, str(target), drafter) as client:
        answer = client.stream(PROMPT, max_new_tokens=200)
        await anext(answer)
    async with time_limit(10):
        with pytest.raises(UsageError, match="the client is closed"):
            async for _ in answer:
                pass
        with pytest.raises(UsageError, match="the client is closed"):
            await client.generate(PROMPT, max_new_tokens=1)


async def test_a_channel_that_is_closed_under_a_side_call_does_not_cancel_the_caller(monkeypatch):
    async def cut_off(request, timeout):  # noqa: ASYNC109
        raise asyncio.CancelledError

    monkeypatch.setattr(lane_link, "stage_stub", lambda channel: SimpleNamespace(CloseSession=cut_off))
    monkeypatch.setattr(write_watchdog, "stage_stub", lambda channel: SimpleNamespace(CheckProgress=cut_off))
    assert await lane_link.close_session([object()], b"session") == [0]
    assert not (await write_watchdog.WriteWatchdog(object(), b"session", 1.0).check_progress()).advancing
