"""Ollama's routes truncate a conversation and report the cut, and bound a burst of requests."""

import asyncio
import re

import httpx
import pytest

from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.http import backlog
from dsd_client.gateway.ollama.requests import GenerateRequest, OllamaChatRequest
from tests.client.gateway.scripted import CONTEXT
from tests.conftest import eventually

pytestmark = pytest.mark.asyncio(loop_scope="session")

TOKEN = "\x01"
"""A character that is always one token."""
ONE = {"stream": False, "options": {"num_predict": 1}}


async def prepared(scripted, kind=GenerateRequest, **fields):
    return await scripted.gateway.gateway.prepare(kind.model_validate(fields).as_inference(-1))


def turns(*lengths):
    return [{"role": ("user", "assistant")[index % 2], "content": TOKEN * length} for index, length in enumerate(lengths)]


@pytest.mark.parametrize(("options", "window"), [({}, 64), ({"repeat_last_n": 8}, 8), ({"repeat_last_n": -1}, 0)])
async def test_a_penalty_covers_64_tokens_by_default(scripted, options, window):
    request = await prepared(scripted, prompt="Hi", options={"repeat_penalty": 1.1} | options)
    assert request.options["sampling"].penalty_window == window


@pytest.mark.parametrize("completion", ["Nice.", "Nice.STOP more"])
async def test_a_context_carries_the_previous_turn_without_its_ending(scripted, completion):
    scripted.will_write(completion)
    first = await scripted.post("/api/generate", prompt="My boat is Heron.", stream=False, options={"stop": ["STOP"]})
    second = await scripted.post("/api/generate", prompt="Its name?", context=first["context"], **ONE)
    assert scripted.prompt.endswith("[user]My boat is Heron.[assistant]Nice.[user]Its name?[assistant]")
    assert "truncated" not in second["dsd"]
    assert "context" not in await scripted.post("/api/generate", prompt="Hi", raw=True, **ONE)


@pytest.mark.parametrize(
    ("lengths", "dropped"),
    [
        ((1820, 2, 9), 0),
        ((1990, 2, 9), 0),
        ((1820, 2, 9, 2, 9), 0),
        ((80,) * 21, 0),
        ((300, 300, 1820, 2, 9, 2, 9), 2),
        ((300, 1820, 9), 1),
        ((2100, 2, 9), 2),
    ],
)
async def test_a_document_stays_while_the_prompt_fits(scripted, lengths, dropped):
    request = await prepared(scripted, OllamaChatRequest, messages=turns(*lengths))
    assert request.truncated == ({"messages": dropped} if dropped else {})
    assert sum(lengths[dropped:]) < len(request.prompts[0]) < CONTEXT


@pytest.mark.parametrize("length", [CONTEXT, 20 * CONTEXT])
async def test_a_new_message_beyond_the_context_is_refused(scripted, length):
    text, call = TOKEN * length, {"function": {"name": "read", "arguments": {}}}
    called = [*turns(9), {"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": text}]
    histories = turns(length), turns(9, 9, length), called
    chats = [("/api/chat", {"messages": [*history, *question]}) for history in histories for question in ([], turns(9))]
    prompts = [("/api/generate", {"prompt": text, **fields}) for fields in ({}, {"raw": True}, {"context": [40] * 9})]
    for path, body in *chats, *prompts:
        error = (await scripted.post(path, 400, **body))["error"]
        assert re.match(rf"this model's maximum context length is {CONTEXT} tokens, but .*; shorten it", error)


async def test_all_new_messages_stay_and_old_turns_go(scripted):
    request = await prepared(scripted, OllamaChatRequest, messages=[*turns(900, 2, 1500), *turns(9)])
    assert request.truncated == {"messages": 2}
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "read", "arguments": {}}}]}
    step = [call, {"role": "tool", "content": TOKEN * 1200}]
    request = await prepared(scripted, OllamaChatRequest, messages=[*turns(9), *step, *step, *turns(9)])
    assert request.truncated == {"messages": 2}


@pytest.mark.parametrize("field", ["truncate", "shift"])
@pytest.mark.parametrize("body", [{"prompt": TOKEN * CONTEXT, "suffix": "!"}, {"prompt": "Hi", "context": [40] * CONTEXT}])
async def test_truncate_and_shift_forbid_cutting_an_infill_or_a_context(scripted, field, body):
    assert (await prepared(scripted, **body, **{field: True})).truncated["tokens"]
    assert str(CONTEXT) in (await scripted.post("/api/generate", 400, **body, **{field: False}))["error"]


async def test_only_truncate_forbids_dropping_old_turns(scripted):
    messages = turns(2100, 2, 9)
    assert (await prepared(scripted, OllamaChatRequest, messages=messages, shift=False)).truncated == {"messages": 2}
    assert str(CONTEXT) in (await scripted.post("/api/chat", 400, messages=messages, truncate=False))["error"]


async def test_an_infill_far_beyond_the_context_is_cut_too(scripted):
    request = await prepared(scripted, prompt=TOKEN * 20 * CONTEXT, suffix="!")
    assert len(request.prompts[0]) == CONTEXT * 7 // 8


@pytest.mark.parametrize(("before", "after"), [(3000, 3000), (600, 3000), (3000, 600), (0, 3000)])
async def test_an_infill_beyond_the_context_keeps_both_sides_of_the_cursor(scripted, before, after):
    request = await prepared(scripted, prompt=f"import a{TOKEN * before}def f(", suffix=f"):{TOKEN * after}")
    kept = scripted.client.target.tokenizer.decode(request.prompts[0])
    assert kept.replace(TOKEN, "").endswith("<|fim_prefix|>import adef f(<|fim_suffix|>):<|fim_middle|>")
    assert (len(request.prompts[0]), request.truncated) == (CONTEXT * 7 // 8, {"tokens": before + after - kept.count(TOKEN)})


async def test_a_full_context_is_halved_and_the_question_stays(scripted):
    request = await prepared(scripted, prompt="Its name?", context=[40] * CONTEXT)
    assert scripted.client.target.tokenizer.decode(request.prompts[0]).endswith("[user]Its name?[assistant]")
    assert 0.5 * CONTEXT < request.truncated["tokens"] < 0.55 * CONTEXT


@pytest.mark.parametrize(
    ("path", "body", "kind", "count"),
    [
        ("/api/chat", {"messages": turns(2100, 2, 9)}, "messages", 2),
        ("/api/generate", {"prompt": "Hi", "images": ["AAAA"]}, "images", 1),
        ("/v1/chat/completions", {"messages": turns(2100, 2, 9), "truncation": "auto"}, "messages", 2),
        ("/v1/responses", {"input": turns(2100, 2, 9), "truncation": "auto"}, "messages", 2),
        ("/infill", {"input_prefix": "a", "input_suffix": "", "input_extra": [{"text": TOKEN * 2100}]}, "files", 1),
    ],
)
async def test_a_cut_is_reported_in_the_response_and_the_log(scripted, caplog, path, body, kind, count):
    assert (await scripted.post(path, **body, **ONE, max_tokens=1))["dsd"]["truncated"] == {kind: count}
    assert f"does not see {count} of its {kind}" in caplog.text


async def test_a_format_after_an_answer_begins_a_new_turn(scripted):
    await scripted.post("/api/chat", messages=turns(1, 2), format="json", **ONE)
    assert scripted.prompt.endswith(f"[assistant]{TOKEN * 2}[assistant]")


async def test_an_empty_suffix_fills_in_the_middle_if_the_model_can(scripted, served_gateway):
    await scripted.post("/api/generate", prompt="a", suffix="", **ONE)
    assert scripted.prompt.endswith("<|fim_prefix|>a<|fim_suffix|><|fim_middle|>")
    requests = (GenerateRequest.model_validate({"prompt": "a", "suffix": suffix}).as_inference(1) for suffix in ("", None))
    empty, absent = [await served_gateway.gateway.prepare(request) for request in requests]
    assert empty.prompts == absent.prompts


async def test_a_continued_response_counts_with_its_stored_conversation(scripted, monkeypatch):
    stored = await scripted.http.post("/v1/responses", json={"input": TOKEN * 10, "max_output_tokens": 16})
    monkeypatch.setattr(backlog, "MIN_BACKLOG_REQUESTS", 0)
    monkeypatch.setattr(backlog, "MAX_BACKLOG_BYTES", 200)
    for previous, status in ((None, 200), (stored.json()["id"], 429)):
        response = await scripted.http.post("/v1/responses/input_tokens", json={"input": "a", "previous_response_id": previous})
        assert response.status_code == status


@pytest.mark.faults("sessions")
async def test_a_burst_waits_until_its_bodies_reach_the_bound(scripted, monkeypatch):
    gateway, body = scripted.gateway.gateway, b'{"prompt": "a", "raw": true}'
    monkeypatch.setattr(gateway, "admission", Admission(AdmissionConfig(running=0)))
    monkeypatch.setattr(backlog, "MAX_BACKLOG_BYTES", 120 * len(body))
    options = {"base_url": scripted.gateway.url, "headers": scripted.http.headers, "limits": httpx.Limits(), "timeout": 60}
    async with httpx.AsyncClient(**options) as http:

        async def send():
            return await http.send(http.build_request("POST", "/api/generate", content=body), stream=True)

        streams = await asyncio.gather(*(send() for _ in range(120)))
        assert ({each.status_code for each in streams}, gateway.admission.waiting) == ({200}, 120)
        streams.append(refused := await send())
        assert (refused.status_code, "Retry-After" in refused.headers) == (429, True)
        await asyncio.gather(*(each.aclose() for each in streams))
    await eventually(lambda: gateway.admission.waiting == 0)
    await scripted.post("/tokenize", content="a")
