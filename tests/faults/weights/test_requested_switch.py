"""Switches that a gateway's requests cause among nodes in this process: failures and newcomers."""

import asyncio
import shutil
import socket
import time
from contextlib import AsyncExitStack, asynccontextmanager

import httpx

from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.config import AdmissionConfig, GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models import model_picker, waiting
from dsd_client.gateway.server import serve
from dsd_client.swarm.config import ClientConfig
from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.network.http_server import HttpServer, listen
from dsd_core.system.tasks import in_background
from dsd_core.wire.orders import asker_line
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_node.switching.requests import Step, allow_auto_switch
from tests.client.gateway.chat_visitor import visitor
from tests.client.gateway.scripted import events_in
from tests.conftest import eventually
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.weights.test_model_picker import APIS, answering, until_listed
from tests.node.placement.test_newcomers import ROUND_SECONDS
from tests.node.switching.swarm import LARGE, SMALL, started

__all__ = ["started"]

OTHER = "dsd-embedded-drafter:Q8_0"


@asynccontextmanager
async def gateway_of(swarm, paired=None, **config):
    """Yield an HTTP client for a gateway that follows `swarm`, whose founder lets requests switch.

    With the listener `paired`, it also serves paired devices there.
    """
    allow_auto_switch(swarm.directory / "desktop", True)
    client = ClientConfig([swarm.token], drafter="none")
    gateway = Gateway(None, GatewayConfig(**config), client)
    async with AsyncExitStack() as cleanup:
        first = await cleanup.enter_async_context(AsyncExitStack())
        cleanup.push_async_callback(gateway.router.pool.close)
        gateway.open(await waiting.open_default(client, first), first)
        await cleanup.enter_async_context(in_background(waiting.follow_models(client, gateway.picker, lambda: None)))
        await eventually(lambda: gateway.router.listing.order is not None)
        listener = cleanup.enter_context(listen("127.0.0.1", 0))
        state = AppState(gateway)
        await cleanup.enter_async_context(in_background(serve(state, listener)))
        if paired:
            server = HttpServer(create_app(state, "paired"), grace_seconds=1)
            cleanup.push_async_callback(asyncio.wait, [asyncio.create_task(server.serve([paired]))])
            cleanup.callback(setattr, server, "should_exit", True)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        yield await cleanup.enter_async_context(httpx.AsyncClient(base_url=url, timeout=90, trust_env=False))


async def test_a_failed_load_is_reported_in_every_api_and_the_old_model_serves_on(started, monkeypatch):
    failures, load = [], GgufRuntime.load

    def load_unless_last(runtime, layers, progress=None):
        if layers.stop == 8:
            failures.append(layers)
            raise OutOfCapacity("a game has taken the memory")
        return load(runtime, layers, progress)

    async with started(LARGE) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        monkeypatch.setattr(GgufRuntime, "load", load_unless_last)
        async with gateway_of(swarm) as http:
            for path in APIS:
                status, error = await answering(http, LARGE, path)
                assert (status, type(error)) == (503, str if path == "/api/chat" else dict)
                assert "a game has taken the memory" in str(error)
            assert [await answering(http, name) for name in (SMALL, None)] == [SMALL, SMALL]
        assert (len(failures), swarm.report.step) == (1, Step.DONE)


async def test_a_running_request_finishes_first_and_a_newcomer_downloads_nothing(started, monkeypatch):
    async with started(OTHER, others=()) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        await swarm.start("laptop")
        downloads, download, compute = [], GgufRuntime.download, LlamaSpan.compute
        monkeypatch.setattr(GgufRuntime, "download", lambda *given: (downloads.append(given[1]), download(*given))[1])
        async with gateway_of(swarm) as http:
            with monkeypatch.context() as slow:
                slow.setattr(LlamaSpan, "compute", lambda *given: (time.sleep(0.1), compute(*given))[1])
                body = {"model": SMALL, "prompt": "the", "max_tokens": 50, "stream": True, "logit_bias": {"50": 100}}
                async with http.stream("POST", "/v1/completions", json=body) as running:
                    switching = asyncio.create_task(answering(http, OTHER))
                    events = events_in([line async for line in running.aiter_lines()])
            assert (events[-1]["model"], events[-1]["dsd"]["new_tokens"]) == (SMALL, 50)
            assert await switching == OTHER
            assert swarm.loads("laptop") == [SMALL]
            assert set(downloads) == {range(*swarm.last_ready("desktop")["layers"])}
        assert (await swarm.use(OTHER)).step == Step.DONE
        await eventually(lambda: swarm.loads("laptop")[-1] == OTHER, seconds=30)


async def test_a_stream_that_is_queued_when_the_swarm_switches_gets_its_model_back(started, monkeypatch):
    async with started(OTHER, others=()) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        compute = LlamaSpan.compute
        monkeypatch.setattr(LlamaSpan, "compute", lambda *given: (time.sleep(0.1), compute(*given))[1])
        body = {"model": SMALL, "prompt": "the", "stream": True, "logit_bias": {"50": 100}}
        async with gateway_of(swarm, admission=AdmissionConfig(running=1)) as http, AsyncExitStack() as streams:
            long = http.stream("POST", "/v1/completions", json=body | {"max_tokens": 3000})
            running = await streams.enter_async_context(long)
            queued = await streams.enter_async_context(http.stream("POST", "/v1/completions", json=body | {"max_tokens": 2}))
            switching = asyncio.create_task(answering(http, OTHER))
            async with asyncio.timeout(90):
                while (await http.get("/ready")).is_success:  # noqa: ASYNC110
                    await asyncio.sleep(ROUND_SECONDS)
            await running.aclose()
            lines = [line async for line in queued.aiter_lines()]
            assert await switching == OTHER
        assert ": waiting: position 1 in the queue" in lines
        last = events_in(lines)[-1]
        assert (last.get("error"), last["model"], last["dsd"]["new_tokens"]) == (None, SMALL, 2)
        assert swarm.loads("desktop")[-2:] == [OTHER, SMALL]


async def test_only_the_owners_page_and_apps_switch_and_the_swarm_says_who_has(started):
    async def page_error(url, headers, **options):
        async with visitor(url, **headers) as page:
            chat = await page.send("Hello", options={"model": OTHER, "max_tokens": 2, **options})
            return (await page.ended(chat))["turns"][-1]["error"]

    async def view(client, **headers):
        return (await client.get("/v1/dsd/swarm", headers=headers)).json()

    paired_key, owners_key = {"Authorization": "Bearer paired"}, {"X-DSD-Owner-Key": "owner"}
    machine = socket.gethostname().partition(".")[0]
    async with started(OTHER, others=()) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        with listen("127.0.0.1", 0) as paired:
            phones_url = f"http://127.0.0.1:{paired.getsockname()[1]}"
            async with (
                gateway_of(swarm, paired, owner_key=lambda: "owner") as http,
                httpx.AsyncClient(base_url=phones_url, headers=paired_key, timeout=90, trust_env=False) as phone,
            ):
                url = str(http.base_url).rstrip("/")
                await until_listed(http, {SMALL: "loaded", OTHER: "unloaded"})
                await until_listed(phone, {SMALL: "loaded"})
                views = [await view(http), await view(phone), await view(http, **{"Sec-Fetch-Site": "same-origin"})]
                assert [each["stored_models"] for each in views] == [[OTHER], [], []]
                assert views[0]["switched_by"] == "the owner, on the founder"
                for each, key in (url, {}), (phones_url, paired_key):
                    assert "only the owner may switch" in str(await page_error(each, key, may_switch=True))
                for path in APIS:
                    status, error = await answering(phone, OTHER, path)
                    assert (status, "only the owner may switch" in str(error)) == (404, True)
                assert "confirm a switch" in str(await page_error(url, owners_key))
                assert (await answering(phone, SMALL), swarm.loads("desktop")) == (SMALL, [OTHER, SMALL])

                assert not await page_error(url, owners_key, may_switch=True)
                assert (await view(http))["switched_by"] == asker_line(f"the page on {machine}")
                http.headers["User-Agent"] = "Editor/1.0 (Linux)"
                assert await answering(http, SMALL) == SMALL
                assert (await view(http))["switched_by"] == asker_line(f"Editor/1.0 on {machine}")
                assert swarm.loads("desktop") == [OTHER, SMALL, OTHER, SMALL]


async def test_without_the_founder_no_stored_model_is_listed_and_a_request_for_one_says_why(started, monkeypatch):
    async with started(OTHER) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        async with gateway_of(swarm) as http:
            await until_listed(http, {SMALL: "loaded", OTHER: "unloaded"})
            monkeypatch.setattr(model_picker, "ABSENCE_SECONDS", 1.0)
            await swarm.stop("desktop")
            await until_listed(http, {SMALL: "loaded"})
            async with asyncio.timeout(30):  # The gateway's peer list may still have the founder.
                while (refusal := await answering(http, OTHER))[0] == 503:  # noqa: ASYNC110
                    await asyncio.sleep(ROUND_SECONDS)
            assert refusal[0] == 404
            assert "created the swarm is off" in refusal[1]["message"]


async def test_a_copy_of_the_served_file_is_accepted_and_an_edit_that_the_fingerprint_misses_is_not(started, tmp_path):
    served = write("llama", tmp_path / "served.gguf", chat=True)
    copy, edit = (shutil.copy(served, tmp_path / name) for name in ("copy.gguf", "edit.gguf"))
    tensor = read_header(LocalFile.open(edit)).tensors["token_embd.weight"]
    with edit.open("r+b") as file:
        file.seek(tensor.start + tensor.nbytes - 4)
        file.write(b"\1\2\3\4")
    async with started(str(served)) as swarm:
        refused = await swarm.use(str(edit))
        assert (refused.exit_code, "differs too little" in refused.detail) == (UsageError.exit_code, True)
        assert (await swarm.use(str(copy))).detail == f"the swarm serves {copy}"
        assert await swarm.answer(str(copy))


async def test_counting_tokens_and_invalid_requests_switch_nothing(started):
    hello = [{"role": "user", "content": "Hello"}]
    requests = [
        ("/tokenize", {"content": "Hello"}, 200),
        ("/detokenize", {"tokens": [50]}, 200),
        ("/v1/messages/count_tokens", {"messages": hello}, 200),
        ("/v1/completions", {"prompt": [5] * 50_000}, 400),
        ("/v1/completions", {"prompt": [10**8]}, 400),
        ("/v1/chat/completions", {"messages": hello * 10_000}, 400),
    ]
    async with started(LARGE) as swarm:
        assert (await swarm.use(SMALL)).step == Step.DONE
        async with gateway_of(swarm) as http:
            for path, body, status in requests:
                response = await http.post(path, json={"model": LARGE, **body})
                assert response.status_code == status, response.text
            assert (await http.get("/tokenizer_info", params={"model": LARGE})).json()["eos_token"]
            assert [await answering(http, name) for name in (None, LARGE, None)] == [SMALL, LARGE, LARGE]
