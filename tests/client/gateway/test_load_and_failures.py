"""The gateway under overload, client disconnects, swarm failures and shutdown."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import httpx
import openai as sdk
import pytest
import pytest_asyncio
from openai import AsyncOpenAI

from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine import generation
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.generation import CompletionGroup, GenerationRequest
from dsd_client.gateway.monitoring import readiness
from dsd_client.swarm.client import SwarmClient
from dsd_core.network.http_server import HttpServer
from dsd_node.limits.quotas import Limits
from testbed.simulation.world import simulated
from tests.client.gateway.conftest import ServedGateway, served
from tests.client.gateway.scripted import events_in
from tests.conftest import LAYERS, InProcessSwarm, TinyModel, eventually
from tests.swarm_client import swarm_client

LONG: dict[str, Any] = {"prompt": "question: how many shells", "max_tokens": 400, "temperature": 1.5, "seed": 1}


async def begun(openai: AsyncOpenAI, model: str, **asked: Any) -> Any:
    """A stream that has said something."""
    stream = await openai.completions.create(model=model, stream=True, **LONG | asked)
    await anext(stream)
    return stream


# -- leaving -----------------------------------------------------------------------------------------------------------


async def test_closing_a_stream_frees_the_stages_and_admission_slots(
    openai: AsyncOpenAI, served_gateway: ServedGateway, two_stages: InProcessSwarm, model: str
) -> None:
    stream = await begun(openai, model, n=3)
    assert two_stages.sessions > 0
    await stream.close()
    await two_stages.is_free()
    admission = served_gateway.gateway.admission
    await eventually(lambda: admission.running == admission.waiting == 0)


async def test_cancelling_a_non_streamed_request_frees_the_stages(
    openai: AsyncOpenAI, served_gateway: ServedGateway, two_stages: InProcessSwarm, model: str
) -> None:
    asking = asyncio.create_task(openai.completions.create(model=model, **LONG))
    await eventually(lambda: two_stages.sessions > 0)
    asking.cancel()
    await two_stages.is_free()
    await eventually(lambda: served_gateway.gateway.admission.running == 0)


STREAMS: dict[str, dict[str, Any]] = {
    "/v1/responses": {"input": "hi", "max_output_tokens": 400, "temperature": 1.5, "seed": 1},
    "/v1/messages": {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 400, "temperature": 1.5, "seed": 1},
}


@asynccontextmanager
async def in_mid_stream(gateway: ServedGateway, path: str) -> AsyncIterator[AsyncIterator[str]]:
    """Yield the remaining lines of a stream that has had its first delta."""
    async with (
        httpx.AsyncClient(base_url=gateway.url, timeout=30) as http,
        http.stream("POST", path, json={**STREAMS[path], "stream": True}) as response,
        aclosing(response.aiter_lines()) as lines,
    ):
        while "delta" not in await anext(lines):
            pass
        yield lines


@pytest.mark.parametrize("path", STREAMS)
async def test_a_disconnect_frees_the_stages_in_every_api(
    served_gateway: ServedGateway, two_stages: InProcessSwarm, path: str
) -> None:
    async with in_mid_stream(served_gateway, path):
        assert two_stages.sessions > 0
    await two_stages.is_free()
    await eventually(lambda: served_gateway.gateway.admission.running == 0)


class Impatient:
    """In place of a client: its answers wait until a moment, and from then on for ever."""

    target = SimpleNamespace(shape=SimpleNamespace(max_positions=8))

    def __init__(self, until: float) -> None:
        self.until = until
        self.is_asked = False

    @asynccontextmanager
    async def open_request(self, *_: Any, **__: Any) -> AsyncIterator[None]:
        self.is_asked = True
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self.until):
                await asyncio.sleep(60)
        await asyncio.sleep(60)
        yield


@simulated
async def test_cancellation_is_not_lost_when_it_coincides_with_an_inner_timeout(world) -> None:
    loop = asyncio.get_running_loop()
    moment, leave = loop.time() + 0.05, asyncio.Event()
    client, question = Impatient(moment), GenerationRequest([[1]], 1, 4, (), {})
    async with asyncio.timeout(2):
        async with CompletionGroup(client, Admission(AdmissionConfig()), question):  # type: ignore[arg-type]
            loop.call_at(moment - 1e-6, leave.set)
            loop.call_at(moment - 1e-3, world.skip, 2e-3)  # so that both are due in one turn of the loop
            await leave.wait()
    assert client.is_asked


# -- load --------------------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_a_full_admission_queue_returns_429_with_retry_after(client: SwarmClient, two_stages: InProcessSwarm) -> None:
    async with served(client, admission=AdmissionConfig(running=1, waiting=1)) as gateway, gateway.openai() as openai:
        running = await begun(openai, gateway.model)
        waiting = asyncio.create_task(openai.completions.create(model=gateway.model, **LONG | {"max_tokens": 4}))
        await eventually(lambda: gateway.gateway.admission.waiting == 1)
        for stream in (False, True):
            with pytest.raises(sdk.RateLimitError, match="try again later") as refused:
                await openai.completions.create(model=gateway.model, stream=stream, **LONG)
            assert 1 <= int(refused.value.response.headers["Retry-After"]) <= 60
        await running.close()
        assert (await waiting).usage.completion_tokens == 4
    await two_stages.is_free()


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("keys", [(), ("script", "page")], ids=["programs", "keys"])
async def test_a_batch_is_refused_untokenized_beyond_the_bound_and_another_caller_overtakes_it(client, keys, monkeypatch):
    async with served(client, admission=AdmissionConfig(running=1, waiting=8), api_keys=keys) as gateway:
        admission, answered = gateway.gateway.admission, []

        async def ask(sender):
            headers = {"x-api-key": sender} if keys else {"user-agent": sender}
            response = await http.post("/v1/completions", json=LONG | {"max_tokens": 1}, headers=headers)
            answered.append((sender, response.status_code))
            return response

        async with httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
            async with admission.turn():
                asking = [asyncio.create_task(ask("script")) for _ in range(9)]
                await eventually(lambda: admission.running + admission.waiting == 9)
                with monkeypatch.context() as patch:
                    patch.delattr(type(gateway.gateway), "prepare")
                    assert 1 <= int((await ask("script")).headers["Retry-After"]) <= 60
                asking.append(asyncio.create_task(ask("page")))
                await eventually(lambda: len(admission._queues) == 2)
            await asyncio.gather(*asking)
    assert sorted(answered) == [("page", 200), *[("script", 200)] * 9, ("script", 429)]
    assert answered.index(("page", 200)) == 2


@pytest.mark.faults("sessions")
async def test_a_node_with_a_full_queue_returns_429_with_retry_after(target: TinyModel, new_swarm: InProcessSwarm) -> None:
    node = await new_swarm.start(target, range(LAYERS), limits=Limits(kv_bytes=1 << 30, sessions=2, peer_share=1.0, waiting=2))
    async with (
        swarm_client([node.address], str(target), "none", timeout=0.5) as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        running = await begun(openai, gateway.model)
        waiting = asyncio.create_task(openai.completions.create(model=gateway.model, **LONG | {"max_tokens": 4}))
        await eventually(lambda: len(node.service._admission.queue.waiting) == 1)
        for stream in (False, True):
            with pytest.raises(sdk.RateLimitError, match="try again later") as refused:
                await openai.completions.create(model=gateway.model, stream=stream, **LONG)
            assert int(refused.value.response.headers["Retry-After"]) >= 1
        assert (gateway.gateway.admission.running, gateway.gateway.admission.waiting) == (1, 1)
        await running.close()
        assert (await waiting).usage.completion_tokens == 4


@pytest.mark.faults("sessions")
async def test_a_queued_stream_gets_its_position_and_keep_alives(client: SwarmClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dsd_client.gateway.engine.admission.POSITION_SECONDS", 0.1)
    monkeypatch.setattr(generation, "KEEP_ALIVE_SECONDS", 0.05)
    async with served(client, admission=AdmissionConfig(running=1)) as gateway, gateway.openai() as openai:
        running = await begun(openai, gateway.model)
        body = {"model": gateway.model, "stream": True, **LONG, "max_tokens": 2}
        async with (
            httpx.AsyncClient(base_url=gateway.url) as http,
            http.stream("POST", "/v1/completions", json=body) as response,
        ):
            lines = response.aiter_lines()
            assert response.status_code == 200
            position = await anext(line async for line in lines if line not in ("", ": keep-alive"))
            assert position == ": waiting: position 1 in the queue"
            assert [await anext(lines), await anext(lines)] == ["", ": keep-alive"]
            await running.close()
            assert [line async for line in lines][-2] == "data: [DONE]"


# -- loss --------------------------------------------------------------------------------------------------------------


@pytest_asyncio.fixture(loop_scope="session")
async def fragile(target: TinyModel, new_swarm: InProcessSwarm, monkeypatch) -> AsyncIterator[ServedGateway]:
    """A gateway whose only node can be killed. It hardly waits for the node's return."""
    monkeypatch.setattr("dsd_core.planning.absence.MAX_ABSENCE_SECONDS", 0.5)
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client([node.address], str(target), "none") as client, served(client) as gateway:
        yield gateway


async def test_losing_the_swarm_mid_stream_raises_a_server_error(fragile: ServedGateway, new_swarm: InProcessSwarm) -> None:
    async with fragile.openai() as openai:
        stream = await begun(openai, fragile.model)
        await new_swarm.nodes[0].kill()
        with pytest.raises(sdk.APIError, match="DSD is running") as lost:
            async for _ in stream:
                pass
        assert lost.value.type == "server_error"


async def test_a_failed_stream_ends_with_an_error_event_and_no_done(fragile: ServedGateway, new_swarm: InProcessSwarm) -> None:
    body = {"model": fragile.model, "stream": True, **LONG}
    async with (
        httpx.AsyncClient(base_url=fragile.url, timeout=30) as http,
        http.stream("POST", "/v1/completions", json=body) as response,
    ):
        lines = response.aiter_lines()
        await anext(lines)
        await new_swarm.nodes[0].kill()
        events = [line async for line in lines if line]
    assert "[DONE]" not in events[-1]
    error = json.loads(events[-1].removeprefix("data: "))["error"]
    assert error["code"] in ("peer_lost", "no_peers", "timed_out")


@pytest.mark.faults("sessions")
async def test_each_api_ends_a_failed_stream_with_its_own_error_format(
    fragile: ServedGateway, new_swarm: InProcessSwarm
) -> None:
    async with in_mid_stream(fragile, "/v1/responses") as responses, in_mid_stream(fragile, "/v1/messages") as messages:
        await new_swarm.nodes[0].kill()
        *_, error, failed = events_in([line async for line in responses])
        last = events_in([line async for line in messages])[-1]
    assert (error["type"], failed["type"], failed["response"]["status"]) == ("error", "response.failed", "failed")
    assert error["message"] == error["error"]["message"] == failed["response"]["error"]["message"]
    assert last["type"] == "error"
    assert last["error"]["type"] in ("overloaded_error", "timeout_error")


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("path", ["/v1/responses", "/v1/messages"])
async def test_typed_streams_say_why_they_have_stalled(fragile, new_swarm, monkeypatch, path):
    monkeypatch.setattr("dsd_client.swarm.session.driver.POLL_SECONDS", 0.01)
    monkeypatch.setattr("dsd_client.swarm.peers.peer_list.describe_outage", lambda *_: "laptop is gone")
    async with in_mid_stream(fragile, path) as lines:
        await new_swarm.nodes[0].kill()
        assert sum(['"dsd":{"waiting":"laptop is gone"}' in line async for line in lines]) == 1


async def test_ready_fails_and_health_passes_when_the_swarm_is_gone(
    fragile: ServedGateway, new_swarm: InProcessSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with httpx.AsyncClient(base_url=fragile.url, timeout=30) as http:
        assert (await http.get("/ready")).json() == {"status": "ready"}
        await new_swarm.nodes[0].kill()
        monkeypatch.setattr(readiness, "FRESH_SECONDS", 0.0)
        refused = await http.get("/ready")
        assert refused.status_code in (503, 504)
        assert refused.json()["error"]["type"] == "server_error"
        assert (await http.get("/health")).status_code == 200
        async with fragile.openai() as openai:
            with pytest.raises(sdk.InternalServerError):
                await openai.completions.create(model=fragile.model, **LONG)


@pytest.mark.faults("sessions")
async def test_shutdown_ends_a_running_stream_with_an_error(
    client: SwarmClient, two_stages: InProcessSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dsd_client.gateway.server.GRACE_SECONDS", 0)
    # The error still needs time to be sent.
    monkeypatch.setattr("dsd_client.gateway.server.HttpServer", lambda app, grace_seconds: HttpServer(app, grace_seconds=10))
    lost: Exception | None = None
    async with served(client) as gateway:
        openai = gateway.openai()
        stream = await begun(openai, gateway.model)
    try:
        async for _ in stream:
            pass
    except sdk.APIError as error:
        lost = error
    assert "told to stop" in str(lost)
    await openai.close()
    await two_stages.is_free()


# -- figures -----------------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_metrics_count_requests_and_tokens(client: SwarmClient) -> None:
    async with served(client) as gateway, gateway.openai() as openai:
        for _ in range(2):
            await openai.completions.create(model=gateway.model, prompt="the", max_tokens=5, temperature=1.5, seed=1)
        async with httpx.AsyncClient(base_url=gateway.url) as http:
            await http.get("/nowhere")
            text = (await http.get("/metrics")).text
    figures = {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in text.splitlines() if line[0] != "#"}
    assert figures['dsd_gateway_requests_total{path="/v1/completions",status="200"}'] == 2
    assert figures['dsd_gateway_requests_total{path="other",status="404"}'] == 1
    assert sum(value for name, value in figures.items() if name.startswith("dsd_gateway_new_tokens_total")) == 10
    assert figures["dsd_gateway_seconds_to_first_token_count"] == 2
    assert figures["dsd_gateway_running_answers"] == figures["dsd_gateway_waiting_answers"] == 0
