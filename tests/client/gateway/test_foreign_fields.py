"""A field that vLLM or llama.cpp acts on is obeyed or refused by name, on every route."""

import json
import re

import httpx
import pytest
import pytest_asyncio

from dsd_client.gateway.openai.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.openai.routes import translate_chat, translate_completion
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.openai_responses.routes import translate_response
from dsd_client.gateway.openai_responses.store import ResponseStore
from dsd_client.gateway.protocol.unsupported import NEUTRAL_VALUES
from tests.client.gateway.conftest import served
from tests.conftest import build_model, build_tokenizer, save, swarm_of
from tests.swarm_client import swarm_client

CHAT, COMPLETIONS, RESPONSES = "/v1/chat/completions", "/v1/completions", "/v1/responses"
HELLO = [{"role": "user", "content": "hello"}]
BODIES = {CHAT: {"messages": HELLO}, COMPLETIONS: {"prompt": "hello"}, RESPONSES: {"input": HELLO}}
REQUESTS = {CHAT: ChatRequest, COMPLETIONS: CompletionRequest, RESPONSES: ResponseRequest}
TEMPLATE = """{% for m in messages %}[{{ m.role }}]{{ m.reasoning_content }}{{ m.content | trim }};{% endfor %}
{% if add_generation_prompt %}[assistant]{{ enable_thinking }}{{ reasoning_effort }}{% endif %}"""
CONTEXT = 512
SCHEMA = {"const": 47}
every_route = pytest.mark.parametrize("path", BODIES)
chat_routes = pytest.mark.parametrize("path", [CHAT, RESPONSES])


class Api:
    def __init__(self, http, gateway):
        self.http, self.gateway = http, gateway

    async def post(self, path, status=200, **fields):
        response = await self.http.post(path, json=BODIES[path] | fields)
        assert response.status_code == status, response.text
        return response.json()

    async def text(self, path, **fields):
        body = await self.post(path, **fields)
        if path == RESPONSES:
            return body["output"][-1]["content"][0]["text"]
        return body["choices"][0]["message"]["content"] if path == CHAT else body["choices"][0]["text"]

    async def refused(self, path, **fields):
        return (await self.post(path, 400, **fields))["error"]["param"]

    async def question(self, path, **fields):
        """Return what the gateway would ask of the swarm."""
        body = REQUESTS[path].model_validate(BODIES[path] | fields)
        if path == RESPONSES:
            return (await translate_response(self.gateway, ResponseStore(), body))[0]
        translate = translate_chat if path == CHAT else translate_completion
        return (await translate(self.gateway, body))[0]

    async def prompt(self, path, messages=HELLO, **fields):
        question = await self.question(path, **{"messages" if path == CHAT else "input": messages}, **fields)
        return self.gateway.client.target.tokenizer.decode(question.prompts[0])


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def api(quiet, tmp_path_factory):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(["<tool_call>"])
    tokenizer.chat_template = TEMPLATE
    weights = build_model("qwen3", len(tokenizer), max_position_embeddings=CONTEXT)
    model = save(weights, tokenizer, tmp_path_factory.mktemp("fields") / "tiny")
    async with (
        swarm_of(model, keep_seconds=600.0) as swarm,
        swarm_client(swarm.addresses, str(model), "none") as client,
        served(client, max_new_tokens=6, sampling={"seed": 1}) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=60) as http,
    ):
        yield Api(http, gateway.gateway)


@pytest.mark.faults("sessions")
@every_route
async def test_no_known_field_is_ignored_and_neutral_values_pass(api, path):
    known = {**NEUTRAL_VALUES, **REQUESTS[path].unsupported}
    for name, values in known.items():
        assert await api.refused(path, **{name: "something"}) == name
        for value in (None, *values) if name not in REQUESTS[path].model_fields else ():
            await api.question(path, **{name: value})
    await api.post(path, grammar="", min_tokens=0, typical_p=1.0, mirostat=0, mirostat_tau=5, repeat_last_n=64)


@every_route
async def test_an_unsupported_or_conflicting_field_is_refused_by_name(api, path):
    for param, fields in [
        ("grammar", {"grammar": 'root ::= "a"'}),
        ("guided_regex", {"guided_regex": "a+"}),
        ("min_tokens", {"min_tokens": 4}),
        ("structured_outputs.choice", {"structured_outputs": {"choice": ["a"]}}),
        ("repeat_penalty", {"repetition_penalty": 1.2, "repeat_penalty": 1.1}),
        ("guided_json", {"json_schema": SCHEMA, "guided_json": {"const": 1}}),
        ("guided_json", {"guided_json": "{"}),
        ("guided_json", {"guided_json": {"type": "array", "uniqueItems": True}}),
        ("json_schema", {"json_schema": {"name": "a", "schema": SCHEMA}}),
    ]:
        assert await api.refused(path, **fields) == param
    bare = await api.refused(path, response_format={"type": "json_schema", "json_schema": SCHEMA})
    assert bare == ("response_format" if path == RESPONSES else "response_format.json_schema")


@pytest.mark.parametrize("path", [*BODIES, "/completion", "/v1/messages"])
async def test_a_front_ends_default_settings_pass(api, path):
    """SillyTavern sends the setting of every sampler, on or off, and a blank model until one is chosen."""
    on = {"temperature": 0.8, "top_k": 30, "top_p": 0.9, "min_p": 0.02, "repeat_penalty": 1.1, "repetition_penalty": 1.1}
    off = {"adaptive_target": -0.01, "dry_multiplier": 0, "xtc_probability": 0, "top_n_sigma": 0, "typical_p": 1, "mirostat": 0}
    blank = {"repeat_last_n": 0, "logit_bias": [], "grammar": "", "min_keep": 0, "min_tokens": 0, "length_penalty": 1}
    samplers = ["penalties", "dry", "top_k", "tfs_z", "typical_p", "xtc", "top_p", "min_p", "temperature", "adaptive_p"]
    prompt = {"/completion": {"prompt": "hello"}, "/v1/messages": {"messages": HELLO, "model": None}, **BODIES}[path]
    body = {"model": "", "max_tokens": 2, "samplers": samplers, **on, **off, **blank, **prompt}
    response = await api.http.post(path, json=body)
    assert response.status_code == 200, response.text


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
async def test_ignore_eos_gives_all_tokens_where_the_model_would_end(api, path):
    eager_to_end = {"logit_bias": [[token, 100] for token in api.gateway.client.target.end_tokens], "max_tokens": 9}
    found = []
    for ignore_eos in (False, True):
        answer = (await api.http.post(path, json={**BODIES[path], **eager_to_end, "ignore_eos": ignore_eos})).json()
        found.append((answer["choices"][0]["finish_reason"], answer["usage"]["completion_tokens"]))
    assert found == [("stop", 1), ("length", 9)]


async def test_ignore_eos_lets_a_schema_end_the_text(api):
    assert await api.text(COMPLETIONS, json_schema=SCHEMA, ignore_eos=True) == "47"


async def test_logit_bias_pairs_force_and_ban_tokens(api):
    a, b = (api.gateway.client.target.tokenizer.get_vocab()[letter] for letter in "ab")
    assert await api.text(COMPLETIONS, logit_bias=[[a, 100], [b, 50]]) == "aaaaaa"
    assert await api.text(COMPLETIONS, logit_bias=[[a, 100], [b, 50], [a, False]]) == "bbbbbb"
    for malformed in ([[a, True]], [["a", 1]], [[a]], [[a, 1, 1]], [[-1, 1]], [a], [[a, None]]):
        assert (await api.refused(COMPLETIONS, logit_bias=malformed)).startswith("logit_bias")


@every_route
async def test_a_schema_is_obeyed_under_each_name(api, path):
    beside = {"type": "json_object", "schema": SCHEMA}
    own = {"text": {"format": beside}} if path == RESPONSES else {"response_format": beside}
    for fields in (own, {"json_schema": SCHEMA}, {"guided_json": json.dumps(SCHEMA)}, {"structured_outputs": {"json": SCHEMA}}):
        assert await api.text(path, **fields) == "47"
    assert await api.refused(path, **own, guided_json={"const": 1}) == "guided_json"


@every_route
async def test_limits_and_sampling_are_obeyed(api, path):
    for fields in ({"n_predict": 3}, {"n_predict": 3, "max_tokens": 5}, {"n_predict": -1, "max_completion_tokens": 3}):
        assert (await api.question(path, **fields)).max_new_tokens == 3
    question = await api.question(path, repeat_penalty=1.3, top_k=7, seed=5, stop="x")
    sampling = question.options["sampling"]
    assert (sampling.repetition_penalty, sampling.top_k, sampling.seed, question.stop) == (1.3, 7, 5, ("x",))
    assert len({(await api.question(path, seed=-1)).options["sampling"].seed for _ in range(3)}) == 3


@chat_routes
async def test_reasoning_settings_reach_the_template(api, path):
    assert (await api.prompt(path, enable_thinking=False)).endswith("[assistant]False")
    assert (await api.prompt(path, reasoning={"enabled": True})).endswith("[assistant]True")
    assert (await api.prompt(path, reasoning={"effort": "low"})).endswith("[assistant]Truelow")
    assert await api.refused(path, reasoning={"exclude": True}) == "reasoning.exclude"


async def test_past_reasoning_is_accepted_under_the_name_reasoning(api):
    assert "[assistant]Hm.Hi" in await api.prompt(CHAT, [*HELLO, {"role": "assistant", "reasoning": "Hm.", "content": "Hi"}])


@chat_routes
async def test_text_parts_are_joined_by_a_line_end(api, path):
    parts = [{"type": "text", "text": text} for text in ("sun", "flower")]
    assert await api.prompt(path, [{"role": "user", "content": parts}]) == "[user]sun\nflower;[assistant]"


@chat_routes
async def test_the_final_message_is_continued(api, path):
    begun = [*HELLO, {"role": "assistant", "content": "It is "}]
    assert await api.prompt(path, begun, continue_final_message=True) == "[user]hello;[assistant]It is "
    assert await api.prompt(path, add_generation_prompt=False) == "[user]hello;"
    sent = {"messages" if path == CHAT else "input": begun}
    for fields in ({}, {**sent, "add_generation_prompt": True}, {**sent, "guided_json": SCHEMA}):
        assert await api.refused(path, continue_final_message=True, **fields) == "continue_final_message"


@chat_routes
async def test_truncation_drops_the_oldest_turns(api, path):
    turns = [{"role": role, "content": f"turn {turn}"} for turn in range(40) for role in ("user", "assistant")]
    messages, name = [{"role": "system", "content": "be kind"}, *turns, *HELLO], "messages" if path == CHAT else "input"
    assert (await api.post(path, 400, **{name: messages}))["error"]["code"] == "context_length_exceeded"
    prompt = await api.prompt(path, messages, truncation="auto")
    assert re.match(r"\[system\]be kind;\[user\]turn [23]\d;", prompt)
    assert prompt.endswith("turn 39;[user]hello;[assistant]")
    usage = (await api.post(path, truncation="auto", **{name: messages}))["usage"]
    assert CONTEXT // 3 < usage["total_tokens"] <= CONTEXT
    await api.post(path, 400, truncation="auto", **{name: [{"role": "user", "content": "7 " * CONTEXT}]})


async def test_truncation_keeps_an_agents_task_and_whole_calls(api):
    items = list(HELLO)
    for step in range(12):
        items.append({"type": "function_call", "call_id": f"c{step}", "name": "f", "arguments": "{}"})
        items.append({"type": "function_call_output", "call_id": f"c{step}", "output": f"result {step}"})
    prompt = await api.prompt(RESPONSES, items, truncation="auto")
    assert prompt.startswith("[user]hello;[assistant]")
    assert "result 11" in prompt
    assert prompt.count("<tool_call>") == prompt.count("<tool_response>") < 12


@pytest.mark.faults("sessions")
async def test_tool_choice_none_hits_the_prefix_cache_and_makes_no_call(api):
    tag = api.gateway.client.target.tokenizer.get_vocab()["<tool_call>"]
    eager = {"tools": [{"type": "function", "function": {"name": "f"}}], "logit_bias": {str(tag): 100}}
    first = await api.post(CHAT, max_tokens=40, **eager)
    assert first["choices"][0]["message"]["tool_calls"]
    second = await api.post(CHAT, tool_choice="none", **eager)
    message, usage = second["choices"][0]["message"], second["usage"]
    assert not message.get("tool_calls")
    assert "<tool_call>" not in message["content"]
    assert usage["prompt_tokens"] == first["usage"]["prompt_tokens"]
    assert usage["prompt_tokens_details"]["cached_tokens"] > 0.9 * usage["prompt_tokens"]
    assert await api.text(CHAT, tool_choice="none", stop=message["content"][:1], **eager) == ""
