"""Long and oversized requests hold up neither other requests nor the gateway's shutdown."""

import asyncio
import threading

import httpx
import pytest

from dsd_client.chat import messages
from dsd_client.gateway.engine import long_requests
from dsd_client.gateway.engine.long_requests import MAX_SHORT_CHARACTERS, SerialQueue
from dsd_client.gateway.http import large_bodies
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import OutOfCapacity
from tests.client.gateway.conftest import served
from tests.conftest import eventually

HUGE = "word " * 700_000
LONG = "slow " * MAX_SHORT_CHARACTERS
SHORT = {"prompt": "the quick", "max_tokens": 1}


def user(text):
    return [{"role": "user", "content": text}]


@pytest.fixture
def encoded(monkeypatch):
    """The texts that reach the tokenizer. Those that say "slow" block it until the test ends."""
    texts, release, encode = [], threading.Event(), TargetModel.encode

    def watched(self, text, **options):
        texts.append(text)
        if "slow" in text:
            release.wait(60)
        return encode(self, text, **options)

    monkeypatch.setattr(TargetModel, "encode", watched)
    yield texts
    release.set()


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"prompt": HUGE}),
        ("/completion", {"prompt": HUGE}),
        ("/v1/chat/completions", {"messages": user(HUGE)}),
        ("/v1/chat/completions", {"messages": [*user("Hi"), {"role": "assistant", "content": HUGE}, *user("Go on")]}),
        ("/v1/chat/completions", {"messages": user("word " * 200) * 3000}),
        ("/v1/chat/completions", {"messages": user("<|end|>" * 400_000)}),
        ("/v1/responses", {"input": HUGE, "truncation": "auto"}),
        ("/v1/messages", {"messages": user(HUGE), "max_tokens": 1}),
    ],
    ids=["raw", "llama.cpp", "user", "assistant", "many messages", "control tokens", "truncated", "anthropic"],
)
async def test_an_oversized_prompt_is_refused_after_tokenizing_its_start(served_gateway, encoded, path, body):
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
        response = await http.post(path, json=body)
    assert response.status_code == 400
    assert "context_length_exceeded" in response.text or "prompt is too long" in response.text
    assert sum(map(len, encoded)) < 40_000


async def test_an_oversized_old_turn_is_truncated_without_tokenizing_it(served_gateway, encoded):
    turns = [*user(HUGE), {"role": "assistant", "content": "Yes."}, *user("Go on")]
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
        response = await http.post("/v1/responses", json={"input": turns, "truncation": "auto", "max_output_tokens": 16})
    assert response.status_code == 200
    assert sum(map(len, encoded)) < 40_000


@pytest.mark.faults("sessions")
async def test_tokens_beyond_the_context_are_still_counted_exactly(served_gateway, client):
    text = "word " * MAX_SHORT_CHARACTERS
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
        tokens = (await http.post("/tokenize", json={"content": text})).json()["tokens"]
        counted = (await http.post("/v1/messages/count_tokens", json={"messages": user(text)})).json()["input_tokens"]
    assert tokens == client.target.encode(text, add_special_tokens=False)
    assert len(tokens) - 5 < counted < len(tokens) + 30


@pytest.mark.faults("sessions")
async def test_a_chat_far_beyond_the_context_is_tokenized_once_for_its_count(served_gateway, encoded):
    text = "once " * MAX_SHORT_CHARACTERS
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
        assert (await http.post("/v1/messages/count_tokens", json={"messages": user(text)})).status_code == 200
    assert sum(each.count("once") for each in encoded) == MAX_SHORT_CHARACTERS


@pytest.mark.faults("sessions")
async def test_a_short_request_overtakes_queued_long_ones_and_shutdown_refuses_them(client, encoded):
    async with served(client) as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
        waiting = [asyncio.create_task(http.post("/v1/completions", json={"prompt": LONG})) for _ in range(40)]
        await eventually(lambda: gateway.gateway._queues.long._jobs == len(waiting))
        assert (await http.post("/v1/completions", json=SHORT)).status_code == 200
        assert not any(request.done() for request in waiting)
        gateway.gateway.stop()
        responses = await asyncio.gather(*waiting)
    assert {(response.status_code, "told to stop" in response.text) for response in responses} == {(503, True)}


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("path", "field"), [("/v1/chat/completions", "messages"), ("/v1/messages", "messages"), ("/v1/responses", "input")]
)
async def test_a_large_history_is_validated_off_the_event_loop_with_the_same_errors(served_gateway, monkeypatch, path, field):
    threads, replace = set(), messages.replace_surrogates

    def watched(value):
        if value == "marked":
            threads.add(threading.current_thread())
        return replace(value)

    monkeypatch.setattr(messages, "replace_surrogates", watched)
    history, broken = user("marked") * 6000, [{"role": "user", "content": 5}]
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:
        too_long = await http.post(path, json={field: history, "max_tokens": 1})
        small, large = [await http.post(path, json={field: broken + rest, "max_tokens": 1}) for rest in ([], history)]
    assert "context_length_exceeded" in too_long.text or "prompt is too long" in too_long.text
    assert threads
    assert threading.current_thread() not in threads
    assert (large.status_code, large.json()) == (400, small.json())


async def test_more_messages_than_tokens_of_context_are_refused_before_validation(served_gateway, monkeypatch):
    monkeypatch.setattr(large_bodies, "MIN_COUNTED_MESSAGES", 1)
    broken = [{"role": "user", "content": 5}]
    async with httpx.AsyncClient(base_url=served_gateway.url, timeout=60) as http:

        async def error(history, path="/v1/chat/completions", **fields):
            return (await http.post(path, json={"messages": broken + history, **fields})).json()["error"]

        assert (await error(user("a") * 6000))["code"] == "context_length_exceeded"
        assert (await error(user(" ") * 6000))["code"] == "invalid_value"
        assert (await error(user("a") * 6000, truncation="auto"))["code"] == "invalid_value"
        assert (await error(user("a") * 6000, "/tokenize"))["code"] == "invalid_value"


async def test_a_full_queue_refuses_with_a_retry_delay(monkeypatch):
    monkeypatch.setattr(long_requests, "MAX_WAITING", 1)
    queue, release = SerialQueue(), asyncio.Event()
    first = asyncio.create_task(queue.run(release.wait))
    await asyncio.sleep(0)
    with pytest.raises(OutOfCapacity) as refusal:
        await queue.run(release.wait)
    assert refusal.value.retry_after > 0
    release.set()
    assert await first
    assert await queue.run(release.wait)
