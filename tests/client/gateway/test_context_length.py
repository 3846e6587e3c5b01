"""The context length is what the swarm can reserve: it is advertised, served in full, and enforced in tokens."""

import asyncio
import re
from contextlib import asynccontextmanager

import httpx
import pytest
import pytest_asyncio
from click.testing import CliRunner

from dsd_client.__main__ import cli
from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import OutOfCapacity, PromptTooLong
from dsd_node.limits.quotas import Limits
from tests.client.gateway.conftest import served
from tests.client.gateway.model_lists import chat_models
from tests.client.gateway.scripted import AT_ONCE, scripted_model
from tests.conftest import LAYERS, InProcessSwarm
from tests.swarm_client import swarm_client

SMALL, LARGE = 140, 350
"""Context lengths in tokens. The model's is 2,048."""
LONG = "the quick " * 200
MESSAGES = [{"role": "user", "content": LONG}]


@pytest.fixture(scope="module")
def coder(quiet, tmp_path_factory):
    return scripted_model(tmp_path_factory.mktemp("coder"))


async def start(swarm, model, context, layers=None):
    """Start a node on which a session can reserve `context` tokens."""
    node = await swarm.start(model, layers or range(LAYERS), Limits(peer_share=1.0))
    node.service._quotas.grant(node.engine.span.kv_bytes(context))
    node.service._quotas._known = Everyone()
    return node


class Everyone(dict):
    """Makes every peer a known one, so that the context length does not rise after the first request."""

    def __contains__(self, peer):
        return True

    def move_to_end(self, peer):
        pass


@asynccontextmanager
async def gateway_of(swarm, model, drafter="none", patience=0.5):
    async with (
        swarm_client(swarm.addresses, str(model), drafter, timeout=patience, audit=None) as client,
        served(client) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=60) as http,
    ):
        http.sdk = client
        yield http


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def small(coder):
    """A gateway that reserves slack for draft branches, before a pipeline whose second stage is the smaller one."""
    swarm = InProcessSwarm()
    await start(swarm, coder, LARGE, range(2))
    await start(swarm, coder, SMALL, range(2, LAYERS))
    async with gateway_of(swarm, coder, "ngram", patience=None) as http:
        yield http
    await swarm.stop()


async def advertised(http):
    return (await http.get("/v1/models")).json()["data"][0]["max_model_len"]


def complete(http, prompt_tokens, max_tokens=1, **fields):
    return http.post("/v1/completions", json={"prompt": [5] * prompt_tokens, "max_tokens": max_tokens, **fields})


async def test_every_route_advertises_the_context_length_of_the_smallest_stage(small):
    [model] = await chat_models(small)
    assert model == (await small.get(f"/v1/models/{model['id']}")).json()
    assert {model["max_model_len"], model["context_length"], model["max_input_tokens"], model["meta"]["n_ctx"]} == {SMALL}
    assert model["meta"]["n_ctx_train"] == small.sdk.target.shape.max_positions
    assert (await small.post("/tokenize", json={"content": "a"})).json()["max_model_len"] == SMALL
    assert (await small.get("/v1/dsd/swarm")).json()["context_length"] == SMALL


@pytest.mark.parametrize("max_tokens", [1, 500, 10**6])
async def test_a_prompt_of_the_advertised_length_less_one_is_served(small, max_tokens):
    assert (await complete(small, SMALL - 1, max_tokens)).json()["usage"]["total_tokens"] == SMALL


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"prompt": [5] * SMALL}),
        ("/v1/completions", {"prompt": [5] * (SMALL + 1), "echo": True, "logprobs": 1, "max_tokens": 0}),
        ("/v1/chat/completions", {"messages": MESSAGES}),
        ("/v1/responses", {"input": LONG}),
        ("/completion", {"prompt": LONG}),
        ("/v1/completions", {"prompt": LONG, "suffix": LONG}),
    ],
)
async def test_a_longer_prompt_is_refused_with_the_limit_in_tokens(small, path, body, stream):
    response = await small.post(path, json={**body, "stream": stream})
    assert (response.status_code, response.json()["error"]["code"]) == (400, "context_length_exceeded")
    assert f"maximum context length is {SMALL} tokens" in response.json()["error"]["message"]


@pytest.mark.parametrize("stream", [False, True])
async def test_the_messages_api_states_the_excess_as_anthropic_does(small, stream):
    response = await small.post("/v1/messages", json={"messages": MESSAGES, "max_tokens": 1, "stream": stream})
    message = response.json()["error"]["message"]
    length, limit = re.fullmatch(r"prompt is too long: (\d+) tokens > (\d+) maximum; shorten it, or run .*", message).groups()
    counted = (await small.post("/v1/messages/count_tokens", json={"messages": MESSAGES})).json()["input_tokens"]
    assert (response.status_code, int(limit)) == (400, SMALL)
    assert SMALL < int(length) == counted


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/api/chat"])
@pytest.mark.parametrize(("text", "would_fit"), [(LONG, True), (20 * LONG, False)], ids=["within the model's", "beyond it"])
async def test_a_refusal_names_a_setting_only_if_the_model_has_that_context(small, path, text, would_fit):
    body = {"model": "", "messages": [{"role": "user", "content": text}], "max_tokens": 1, "truncate": False}
    response = await small.post(path, json=body)
    assert (response.status_code, f" {SMALL} " in response.text) == (400, True)
    assert ("`dsd up --context-length 2048`" in response.text) == would_fit


async def test_a_request_that_may_lose_only_reasoning_is_refused_like_any_other(small, monkeypatch):
    monkeypatch.setattr("dsd_client.processing.prompt_length.PIECE_CHARACTERS", 256)
    body = {"messages": [{"role": "user", "content": LONG}], "max_tokens": 1}
    usual = await small.post("/v1/chat/completions", json=body)
    of_the_page = await small.post("/v1/chat/completions", json=body | {"truncation": "reasoning"})
    assert of_the_page.json() == usual.json()
    assert "dsd up --context-length" in of_the_page.json()["error"]["longer_context"]


async def test_the_sdks_refusal_names_the_setting(small):
    with pytest.raises(PromptTooLong, match=rf"^[^\n]* to {SMALL}; [^\n]*`dsd up --context-length 2048`[^\n]*$"):
        await small.sdk.generate(LONG, max_new_tokens=1)


async def test_truncation_and_infill_cut_to_the_swarms_context(small):
    turns = [{"role": role, "content": "the quick"} for _ in range(40) for role in ("user", "assistant")][:-1]
    chat = await small.post("/v1/chat/completions", json={"messages": turns, "truncation": "auto", "max_tokens": 1, **AT_ONCE})
    assert SMALL // 3 < chat.json()["usage"]["prompt_tokens"] < SMALL
    files = [{"filename": "a", "text": "the quick"}] * 100
    infill = await small.post("/infill", json={"input_prefix": "a", "input_suffix": "b", "input_extra": files, "n_predict": 1})
    assert SMALL // 2 < infill.json()["tokens_evaluated"] < SMALL


async def test_prompt_too_long_is_also_out_of_capacity_in_the_sdk(small):
    assert await small.sdk.context_length() == SMALL
    assert await small.sdk.default_max_tokens(SMALL - 20) == 20
    for request in (small.sdk.generate([5] * SMALL, max_new_tokens=1), small.sdk.score([5] * (SMALL + 1))):
        with pytest.raises(PromptTooLong, match=f"limits the context length to {SMALL};") as refused:
            await request
        assert isinstance(refused.value, OutOfCapacity)
        assert (refused.value.exit_code, refused.value.retry_after, refused.value.limit) == (15, None, SMALL)


async def test_a_request_probes_each_stage_once(small, monkeypatch):
    probes, at = [], Stage.at
    monkeypatch.setattr(Stage, "at", lambda *given: probes.append(given[0]) or at(*given))
    monkeypatch.setattr("dsd_client.swarm.peers.roster.PEER_CACHE_SECONDS", 600.0)
    small.sdk._swarm.invalidate_pipelines()
    assert (await complete(small, 5, temperature=1.0, min_p=0.1, presence_penalty=0.5)).status_code == 200
    assert len(probes) == len(set(probes)) == 2


@pytest.mark.parametrize("name", ["", " "])
async def test_a_blank_model_name_counts_as_absent(small, name):
    assert (await complete(small, 1, model=name)).status_code == 200


@pytest.mark.faults("sessions")
async def test_the_context_follows_the_largest_pipeline(new_swarm, coder, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.peers.roster.PEER_CACHE_SECONDS", 0.0)
    fast, slow = await start(new_swarm, coder, SMALL), await start(new_swarm, coder, 0)
    monkeypatch.setattr(Stage, "offer", property(lambda stage, offer=Stage.offer.fget: _slowed(offer(stage), stage, slow)))
    async with gateway_of(new_swarm, coder) as http:
        assert await advertised(http) == SMALL
        slow.service._quotas.grant(slow.engine.span.kv_bytes(LARGE))
        assert await advertised(http) == LARGE
        for length, node in ((SMALL - 1, fast), (LARGE - 1, slow)):
            assert {chunk.route async for chunk in http.sdk.stream([5] * length, max_new_tokens=1)} == {(node.address,)}
        await slow.kill()
        assert await advertised(http) == LARGE, "an agent must not compact its history for a reboot"
        assert [(await complete(http, length)).status_code for length in (1, SMALL, LARGE)] == [200, 503, 400]
        monkeypatch.setattr("dsd_core.planning.absence.MAX_ABSENCE_SECONDS", 0.5)
        monkeypatch.setattr("dsd_client.swarm.peers.context_length.is_worth_waiting", lambda seconds: True)
        await asyncio.sleep(0.5)
        assert await advertised(http) == SMALL
        assert [(await complete(http, length)).status_code for length in (SMALL, LARGE)] == [503, 400]
        await fast.kill()
        assert await advertised(http) == SMALL
        assert (await complete(http, 1)).status_code == 503


def _slowed(offer, stage, slow):
    return type(offer)(offer.span, seconds=5.0 * (stage.peer == slow.peer))


async def test_the_chat_command_answers_what_fits_and_never_advises_resending(new_swarm, coder, tmp_path):
    node = await start(new_swarm, coder, SMALL)
    arguments = ["chat", "--join", node.address, "--model", str(coder), "--drafter", "none", "--data-dir", str(tmp_path)]
    done = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=f"{LONG}\nhello\n/stats\n{LONG}\n")
    assert done.exit_code == PromptTooLong.exit_code
    assert re.search(rf"context length is {SMALL} tokens.*\[\d+ tokens in.*conversation is full", done.stderr, re.DOTALL)
    assert "Resend" not in done.stderr
    assert "`dsd up --context-length 2048`" in " ".join(done.stderr.partition("conversation is full")[2].split())


@pytest.mark.faults("sessions")
async def test_only_a_temporary_refusal_is_a_429(new_swarm, coder, monkeypatch):
    monkeypatch.setattr("dsd_node.limits.admission.QUIET_SECONDS", 0.0)
    node = await start(new_swarm, coder, LARGE)

    async def refuse(tokens):
        raise OutOfCapacity("no memory left")

    async with gateway_of(new_swarm, coder) as http:
        async with http.sdk.conversation(positions=8):
            node.engine.reserve = refuse
            beside_another = await complete(http, 1)
        await new_swarm.is_free()
        alone = await complete(http, 1)
    assert (beside_another.status_code, beside_another.headers["Retry-After"], alone.status_code) == (429, "30", 503)
