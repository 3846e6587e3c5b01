"""Streams that wait for their model: they get keep-alives, survive a switch, and fail in their API's format."""

import asyncio
import json

import pytest

from dsd_client.gateway.engine import generation
from dsd_client.gateway.engine.generation import CompletionGroup
from dsd_client.gateway.protocol.errors import NotReady
from tests.client.gateway.scripted import AT_ONCE, events_in

HELLO = [{"role": "user", "content": "hello"}]
CHAT, RESPONSES, MESSAGES, OLLAMA = "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"
BODIES = {
    CHAT: {"messages": HELLO, **AT_ONCE},
    RESPONSES: {"input": "hello", **AT_ONCE},
    MESSAGES: {"messages": HELLO, "max_tokens": 20},
    OLLAMA: {"messages": HELLO},
    "/completion": {"prompt": "hello"},
}


@pytest.fixture(autouse=True)
def quick_keep_alives(monkeypatch):
    monkeypatch.setattr(generation, "KEEP_ALIVE_SECONDS", 0.05)


async def stream_behind(scripted, path, released):
    """Set `released` once the stream has sent two lines, and return its events."""
    lines = []
    async with asyncio.timeout(20), scripted.http.stream("POST", path, json=BODIES[path] | {"stream": True}) as response:
        assert response.status_code == 200
        async for line in response.aiter_lines():
            lines += [line] if line else []
            if len(lines) == 2:
                released.set()
    return list(map(json.loads, lines)) if path == OLLAMA else events_in(lines)


@pytest.mark.parametrize("path", BODIES)
@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_stream_that_waits_for_a_switch_gets_keep_alives_and_then_its_outcome(scripted, monkeypatch, path, has_failed):
    picker, switched = scripted.gateway.gateway.picker, asyncio.Event()
    get = picker.get

    async def after_the_switch(name):
        await switched.wait()
        if has_failed:
            raise NotReady("a game has taken the memory")
        return await get(name)

    monkeypatch.setattr(picker, "get", after_the_switch)
    scripted.will_write(*([] if has_failed else ["7"]))
    events = await stream_behind(scripted, path, switched)
    if has_failed:
        last = events[-1]["response"] if path == RESPONSES else events[-1]
        assert (last["error"] if path == OLLAMA else last["error"]["message"]) == "a game has taken the memory"
        assert events[-1].get("type") == {RESPONSES: "response.failed", MESSAGES: "error"}.get(path)
    else:
        assert '"7"' in json.dumps(events)
        assert not any(event.get("error") for event in events)


@pytest.mark.parametrize("path", BODIES)
async def test_an_open_stream_that_a_switch_overtakes_before_its_start_goes_on(scripted, monkeypatch, path):
    left, attempts, complete = asyncio.Event(), [], CompletionGroup._complete

    async def overtaken_once(group, index):
        attempts.append(index)
        if len(attempts) == 1:
            await left.wait()
            raise group._request.model.retirement_error()
        return await complete(group, index)

    monkeypatch.setattr(CompletionGroup, "_complete", overtaken_once)
    monkeypatch.setattr(scripted.gateway.gateway.router, "was_replaced", lambda model: asyncio.sleep(0, True))
    scripted.will_write("7")
    events = await stream_behind(scripted, path, left)
    kinds = [event.get("type") for event in events]
    assert (len(attempts), '"7"' in json.dumps(events)) == (2, True)
    assert not any(event.get("error") for event in events)
    if path == MESSAGES:
        assert (kinds.count("message_start"), kinds[-1]) == (1, "message_stop")
    if path == RESPONSES:
        assert (kinds.count("response.created"), kinds[-1]) == (1, "response.completed")
        assert [event["sequence_number"] for event in events] == list(range(len(events)))
        assert events[0]["response"]["id"] == events[-1]["response"]["id"]
