"""Reasoning is closed while the limit leaves room for an answer. The model is a random hybrid, which never closes its own."""

import asyncio
import json
from contextlib import asynccontextmanager

import httpx
import pytest
import pytest_asyncio

from dsd_client import SamplingParams
from dsd_client.processing.output.answer_reserve import CLOSED_REASONING, LIMIT_BEFORE_ANSWER, answer_reserve
from tests.client.chats import chat_answer, stream_chat
from tests.client.gateway.conftest import served
from tests.client.gateway.scripted import events_in
from tests.gguf_swarm.test_hybrid import computed, halves, hybrid  # noqa: F401 (fixtures)
from tests.swarm_client import swarm_client

TEMPLATE = (
    "Effort: {{ reasoning_effort | default('high') }}.{{ tools | tojson if tools }}{% for m in messages %}[{{ m.role }}]"
    "{% if m.role == 'assistant' %}<think>{{ m.reasoning_content | trim }}\n</think>{% endif %}{{ m.content }}"
    "{% endfor %}{% if add_generation_prompt %}[assistant]<think>{% endif %}"
)
"""A template that, like Qwen3.8's, begins with the effort, keeps reasoning, and writes a line break before the closing tag."""
HI = [{"role": "user", "content": "Hi"}]
CHAT, LIMIT = "/v1/chat/completions", 128
OLLAMA = {"think": True, "options": {"num_predict": LIMIT}}
APIS = {
    CHAT: ({"messages": HI, "max_tokens": LIMIT}, lambda body: body["choices"][0]["message"]["content"]),
    "/v1/responses": ({"input": "Hi", "max_output_tokens": LIMIT}, lambda body: body["output"][1]["content"][0]["text"]),
    "/v1/messages": (
        {"messages": HI, "max_tokens": LIMIT, "thinking": {"type": "adaptive"}},
        lambda body: body["content"][1]["text"],
    ),
    "/api/chat": ({"messages": HI, **OLLAMA}, lambda body: body["message"]["content"]),
    "/api/generate": ({"prompt": "Hi", **OLLAMA}, lambda body: body["response"]),
}
"""Each route's request, and how the answer is read from its response."""
NOTE = {"type": "object", "properties": {"n": {"enum": [5, 6]}}, "required": ["n"], "additionalProperties": False}
slow = pytest.mark.faults("gguf")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(halves, hybrid):  # noqa: F811
    async with swarm_client(halves.addresses, str(hybrid), "ngram", audit=None) as opened:
        opened.target.tokenizer.chat_template = TEMPLATE
        yield opened


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr("dsd_client.processing.output.answer_reserve.MIN_RESERVE", LIMIT // 4)


@asynccontextmanager
async def asking(client, **config):
    async with served(client, **config) as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=120) as http:

        async def ask(body, path=CHAT):
            return (await http.post(path, json={"stream": False, **body})).raise_for_status()

        yield ask


@pytest.mark.parametrize(("limit", "reserve"), [(1, 1), (60, 60), (257, 256), (1023, 256), (8248, 2062), (200_000, 4096)])
def test_the_reserve_is_a_quarter_of_the_limit_within_256_and_4096_tokens(limit, reserve):
    assert answer_reserve(limit) == reserve


@slow
@pytest.mark.parametrize("path", APIS)
async def test_every_api_gets_an_answer_and_is_told_why(client, low_limits, path):
    body, answer_in = APIS[path]
    async with asking(client) as ask:
        whole = (await ask(body, path)).json()
        lines = (await ask(body | {"stream": True}, path)).text.splitlines()
    assert LIMIT // 4 <= len(answer_in(whole)) <= LIMIT // 4 + 10  # Each character is a token.
    events = events_in(lines) or list(map(json.loads, lines))
    bodies = [event["response"] for event in events[-1:]] if path == "/v1/responses" else events
    last = [each["dsd"] for each in bodies if "dsd" in each][-1]
    for stats in whole["dsd"], last:
        assert (stats["reasoning_closed"], stats["warnings"], stats["new_tokens"]) == (True, [CLOSED_REASONING], LIMIT)


@slow
@pytest.mark.parametrize("speculation", ["off", "blocking", "streaming"])
async def test_a_hybrid_prefills_nothing_again_in_this_turn_or_the_next(client, hybrid, computed, speculation):  # noqa: F811
    chat = [{"role": "user", "content": f"{speculation}: " + "Which ferry? " * 20}]
    reply = None
    async for chunk in stream_chat(client, chat, max_new_tokens=1024, speculation=speculation):
        if reply is None:
            computed.clear()
        reply = chunk.answer
    stats = reply.result.stats
    assert (stats.reasoning_closed, reply.warnings, stats.new_tokens) == (True, (CLOSED_REASONING,), 1024)
    assert 256 <= len(reply.text) <= 266
    after_closing = computed[next(index for index, position in enumerate(computed) if position > stats.prompt_tokens + 740) :]
    assert min(after_closing) > stats.prompt_tokens + 700

    chat += [{"role": "assistant", "content": reply.text, "reasoning_content": reply.thoughts}, *HI]
    later = await chat_answer(client, chat, max_new_tokens=1, speculation=speculation)
    assert later.result.stats.cached_tokens >= stats.prompt_tokens + 1020


@slow
@pytest.mark.parametrize("path", APIS)
async def test_a_small_limit_is_all_for_the_answer(client, path):
    body, _ = APIS[path]
    async with asking(client) as ask:
        await ask(body, path)
        again = (await ask(body, path)).json()
    assert "reasoning_content" not in str(again)
    assert "'thinking'" not in str(again)
    assert (again["dsd"]["warnings"], again["dsd"]["new_tokens"]) == ([CLOSED_REASONING], LIMIT)


@slow
@pytest.mark.parametrize("speculation", ["off", "streaming"])
async def test_the_answer_to_a_small_limit_continues_an_empty_block_of_reasoning(client, speculation):
    chat, closing = [{"role": "user", "content": "A title? " * 20}], client.target.encode("\n</think>")
    prompt = client.target.encode(f"Effort: high.[user]{chat[0]['content']}[assistant]<think>")
    options = {"speculation": speculation, "sampling": SamplingParams(temperature=1.0, seed=5)}
    expected = await client.generate([*prompt, *closing], max_new_tokens=60 - len(closing), **options)
    answer = await chat_answer(client, chat, max_new_tokens=60, **options)
    assert (list(answer.result.token_ids), answer.thoughts) == ([*closing, *expected.token_ids], "")
    assert [token.id for token in answer.result.tokens if token.is_forced] == closing
    assert answer.result.stats.cached_tokens <= answer.result.stats.prompt_tokens == len(prompt)


@slow
async def test_a_limit_without_room_for_the_closing_tag_says_why_the_answer_is_empty(client):
    answer = await chat_answer(client, HI, max_new_tokens=2)
    assert (answer.text, answer.warnings, answer.result.stats.new_tokens) == ("", (LIMIT_BEFORE_ANSWER,), 2)
    async with asking(client) as ask:
        assert (await ask({"messages": HI, "max_tokens": 2})).json()["dsd"]["warnings"] == [LIMIT_BEFORE_ANSWER]
        assert "warnings" not in (await ask({"messages": HI, "max_tokens": 0}, "/v1/messages")).json()["dsd"]


@slow
@pytest.mark.parametrize("free", [150, 1100])
async def test_the_end_of_the_context_is_a_limit_too(client, free):
    context = await client.context_length()
    async with asking(client) as ask:
        messages = [{"role": "user", "content": "7" * (context - free)}]
        whole = (await ask({"messages": messages, "reasoning_budget_tokens": context - 1})).json()
    assert (whole["dsd"]["reasoning_closed"], whole["usage"]["total_tokens"]) == (True, context)
    assert len(whole["choices"][0]["message"]["content"]) >= whole["usage"]["completion_tokens"] // 4


@slow
@pytest.mark.parametrize("fields", [{"max_tokens": 200}, {"max_tokens": 300}, {"max_tokens": 300, "thinking_token_budget": 99}])
async def test_a_schema_and_a_call_are_valid_after_closed_reasoning(client, fields):
    body = {"messages": HI, **fields}
    tools = [{"type": "function", "function": {"name": "note", "parameters": NOTE}}]
    shaped = {"type": "json_schema", "json_schema": {"name": "note", "schema": NOTE}}
    async with asking(client) as ask:
        answer = (await ask(body | {"response_format": shaped})).json()
        called = (await ask(body | {"tools": tools, "tool_choice": "required"})).json()
        free = (await ask(body | {"tools": tools})).json()
    assert [each["dsd"]["reasoning_closed"] for each in (answer, called, free)] == [True] * 3
    assert [each["choices"][0]["finish_reason"] for each in (answer, called)] == ["stop", "tool_calls"]
    assert json.loads(answer["choices"][0]["message"]["content"])["n"] in (5, 6)
    assert json.loads(called["choices"][0]["message"]["tool_calls"][0]["function"]["arguments"])["n"] in (5, 6)
    assert free["choices"][0]["message"]["content"]


@slow
@pytest.mark.parametrize(
    ("path", "fields", "is_closed"),
    [
        (CHAT, {"reasoning_budget_tokens": -1}, False),
        (CHAT, {"reasoning": {"max_tokens": 500}}, True),
        (CHAT, {"reasoning": {"max_tokens": 5}}, False),
        (CHAT, {"chat_template_kwargs": {"reasoning_budget": -1}}, False),
        (CHAT, {"ignore_eos": True}, False),
        (CHAT, {"n": 2, "logprobs": True, "presence_penalty": 1, "stop": ["never"]}, True),
        (CHAT, {"messages": [*HI, {"role": "assistant", "reasoning_content": "Hm"}], "continue_final_message": True}, True),
        ("/v1/messages", {"thinking": {"type": "enabled", "budget_tokens": 500}}, True),
        ("/v1/messages", {"thinking": None}, True),
    ],
)
@pytest.mark.parametrize("default", [None, "500"])
async def test_only_minus_one_and_ignore_eos_lift_the_reserve(client, low_limits, default, path, fields, is_closed):
    async with asking(client, reasoning=lambda: default) as ask:
        assert (await ask(APIS[path][0] | fields, path)).json()["dsd"]["reasoning_closed"] == is_closed


@slow
async def test_an_answer_that_has_begun_keeps_its_tokens_and_statistics(client, hybrid, monkeypatch):  # noqa: F811
    monkeypatch.setattr(client.target.tokenizer, "chat_template", TEMPLATE.replace("[assistant]<think>", "[assistant]"))
    today = (await chat_answer(client, HI, max_new_tokens=LIMIT, speculation="off", template={"reasoning_budget": -1})).result
    crossing = (await chat_answer(client, HI, max_new_tokens=LIMIT, speculation="off")).result
    assert (crossing.token_ids, crossing.finish_reason) == (today.token_ids, today.finish_reason)
    assert (crossing.stats.prompt_tokens, crossing.stats.reasoning_closed) == (today.stats.prompt_tokens, False)


@slow
async def test_leaving_the_stream_after_the_closing_tag_ends_the_request(client, halves, low_limits):  # noqa: F811
    stream = stream_chat(client, HI, max_new_tokens=4 * LIMIT)
    while not (await anext(stream)).text:
        pass
    await stream.aclose()
    assert (await asyncio.wait_for(chat_answer(client, HI, max_new_tokens=LIMIT), 60)).text


@slow
async def test_a_miss_after_a_change_of_effort_names_the_effort(client):
    chat = [{"role": "user", "content": " ".join(map(str, range(150)))}]
    async with asking(client) as ask:
        await ask({"messages": chat, "max_tokens": 1, "reasoning_effort": "low"})
        changed = (await ask({"messages": chat, "max_tokens": 1, "reasoning_effort": "medium"})).json()["dsd"]
    assert (changed["cache_miss"], changed["cache_note"]) == ("settings_changed", "the reasoning effort changed")
    assert (changed["cached_tokens"], changed["prompt_changed_at"] <= len("Effort: ") + 1) == (0, True)
