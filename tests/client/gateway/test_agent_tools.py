"""The requests of coding agents to /v1/responses: namespaces, custom and hosted tools, and images in tool results."""

import json
import random
import time
from itertools import pairwise

import pytest

from dsd_client.chat.turn import TurnDelta
from dsd_client.gateway.engine import generation
from dsd_client.gateway.openai_responses import writer
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.processing.output.tool_calls.parser import partial_arguments
from tests.client.gateway.scripted import AT_ONCE, KEY, call

PATH = "/v1/responses"
HELLO = [{"role": "user", "content": "hello"}]
LIST = {"type": "function", "name": "list", "parameters": {"type": "object", "properties": {}}}
NOTES = {"type": "namespace", "name": "notes", "description": "My notes.", "tools": [LIST]}
PATCH = {"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "lark", "definition": "start: /.+/"}}
WEB = {"type": "web_search", "external_web_access": False}
NOTE = "[The tool returned an image, which cannot be shown: this model reads only text.]"


@pytest.mark.faults("sessions")
async def test_a_namespaced_call_round_trips_and_hits_the_prefix_cache(scripted):
    scripted.will_write(call("notes__list"), "7")
    fields = {"model": "tiny", "tools": [LIST, NOTES, WEB], "instructions": "List."}
    async with scripted.gateway.openai(KEY) as openai:
        async with openai.responses.stream(input=HELLO, **fields) as stream:
            first = await stream.get_final_response()
        [called] = first.output
        assert (called.type, called.namespace, called.name, called.arguments) == ("function_call", "notes", "list", "{}")
        result = {"type": "function_call_output", "call_id": called.call_id, "output": "7"}
        second = await openai.responses.create(input=[*HELLO, called.model_dump(), result], **fields)
    before, after = scripted.client.prompts
    assert '"name": "notes__list", "description": "My notes."' in before
    assert "web_search" not in before
    assert after == f"{before}{call('notes__list')}[tool]7[assistant]"
    assert second.usage.input_tokens_details.cached_tokens >= first.usage.input_tokens - 1


@pytest.mark.faults("sessions")
async def test_a_custom_tool_call_streams_its_input_as_plain_text(scripted):
    text = '+ "é"\n'
    scripted.will_write(call("patch", input=text), "7")
    events = await scripted.events(PATH, input=HELLO, tools=[PATCH])
    assert "start: /.+/" in scripted.prompt
    [item] = events[-1]["response"]["output"]
    assert (item["type"], item["name"], item["input"]) == ("custom_tool_call", "patch", text)
    deltas = [event["delta"] for event in events if event["type"] == "response.custom_tool_call_input.delta"]
    assert deltas == list(text)
    assert [event["input"] for event in events if event["type"] == "response.custom_tool_call_input.done"] == [text]
    result = {"type": "custom_tool_call_output", "call_id": item["call_id"], "output": "Done."}
    await scripted.post(PATH, input=[result], tools=[PATCH], previous_response_id=events[-1]["response"]["id"])
    assert scripted.prompt.endswith('"arguments": {"input": "+ \\"é\\"\\n"}}\n</tool_call>[tool]Done.[assistant]')


@pytest.mark.parametrize("is_ascii", [False, True])
def test_a_custom_tools_input_is_parsed_once_however_it_is_cut(is_ascii, monkeypatch):
    rng, parsed = random.Random(1), []
    monkeypatch.setattr(writer, "partial_arguments", lambda text: parsed.append(len(text)) or partial_arguments(text))
    text = "".join(rng.choices('abc ~u"\\\n\x01é🙂}', k=1000))
    arguments = json.dumps({"input": text}, ensure_ascii=is_ascii)
    cuts = sorted(rng.sample(range(len(arguments)), len(arguments) // 2))
    items = writer.OutputItemsWriter(ResponseRequest(input="hello"), "tiny", print)
    assert "".join(items._more_input(arguments[start:stop]) for start, stop in pairwise([0, *cuts, None])) == text
    assert max(parsed) < 200


def test_partial_arguments_only_ever_grow():
    rng = random.Random(1)
    for _ in range(200):
        text = "".join(rng.choices('a"\\\n\x01é🙂}', k=rng.randrange(8)))
        arguments = json.dumps({"input": text}, ensure_ascii=rng.random() < 0.5)
        seen = [partial_arguments(arguments[:end]).get("input", "") for end in range(len(arguments) + 1)]
        assert seen == sorted(seen, key=len)
        assert all(map(text.startswith, seen))
        assert seen[-1] == text


DIGIT = {"type": "custom", "name": "digit", "format": {"type": "grammar", "syntax": "regex", "definition": "4[7]"}}


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        ({"type": "function", "name": "list"}, {"name": "list", "namespace": None}),
        ({"type": "function", "name": "list", "namespace": "notes"}, {"name": "list", "namespace": "notes"}),
        ({"type": "allowed_tools", "mode": "required", "tools": [WEB, NOTES]}, {"namespace": "notes"}),
        ({"type": "custom", "name": "digit"}, {"input": "47"}),
    ],
)
async def test_tool_choice_names_any_kind_of_tool(scripted, choice, expected):
    scripted.will_write()
    [item] = (await scripted.post(PATH, input=HELLO, tools=[LIST, NOTES, DIGIT, WEB], tool_choice=choice, **AT_ONCE))["output"]
    assert {name: item.get(name) for name in expected} == expected


async def test_long_namespaced_tool_names_do_not_collide(scripted):
    tools = [{**NOTES, "name": letter + "n" * 127} for letter in "ab"]
    assert (await scripted.post(PATH, input=HELLO, tools=tools, max_output_tokens=1))["usage"]


async def test_items_of_hosted_tools_are_accepted(scripted):
    items = [
        *HELLO,
        {"type": "additional_tools", "tools": [NOTES]},
        {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": {"type": "search", "query": "sea"}},
        {"type": "local_shell_call", "call_id": "c", "action": {"command": ["ls"]}},
        {"type": "function_call_output", "call_id": "c", "output": "a.txt"},
        {"type": "computer_call", "call_id": "d", "action": {"type": "screenshot"}},
        {"type": "computer_call_output", "call_id": "d", "output": {"type": "computer_screenshot", "image_url": "x"}},
    ]
    await scripted.post(PATH, input=items, max_output_tokens=1)
    assert "notes__list" in scripted.prompt
    shell, computer = call("local_shell", command=["ls"]), call("computer", type="screenshot")
    assert scripted.prompt.endswith(f"[user]hello[assistant]{shell}[tool]a.txt[assistant]{computer}[tool]{NOTE}[assistant]")


async def test_a_tools_image_becomes_a_note(scripted):
    called = {"type": "function_call", "call_id": "c", "name": "view", "arguments": "{}"}
    output = {"type": "function_call_output", "call_id": "c", "output": [{"type": "input_image", "image_url": "data:,"}]}
    await scripted.post(PATH, input=[*HELLO, called, output], max_output_tokens=1)
    assert scripted.prompt.endswith(f"[tool]{NOTE}[assistant]")
    calls = {"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "view", "arguments": "{}"}}]}
    shown = {"role": "tool", "tool_call_id": "c", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}
    await scripted.post("/v1/chat/completions", messages=[*HELLO, calls, shown], max_tokens=1)
    assert scripted.client.prompts[-1] == scripted.client.prompts[-2]


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"input": [{"type": "custom_tool_call", "call_id": "x", "name": "a"}]}, "input.0.input"),
        ({"tools": [WEB], "tool_choice": "required"}, "tool_choice"),
        ({"tools": [LIST], "tool_choice": {"type": "custom", "name": "other"}}, "tool_choice"),
        ({"tools": [{**NOTES, "tools": [WEB]}]}, "tools.0.tools.0.type"),
        ({"tools": [{**NOTES, "tools": [{**LIST, "name": f"f{number}"} for number in range(1024)]}, LIST]}, "tools"),
    ],
)
async def test_an_error_names_the_field(scripted, fields, param):
    assert (await scripted.post(PATH, 400, **{"input": HELLO, **fields}))["error"]["param"] == param


async def test_input_tokens_counts_the_prompt(scripted):
    fields = {"input": HELLO, "tools": [NOTES], "max_output_tokens": 1}
    counted = await scripted.post(f"{PATH}/input_tokens", **fields)
    assert counted["input_tokens"] == (await scripted.post(PATH, **fields))["usage"]["input_tokens"]


@pytest.mark.parametrize(
    ("path", "fields", "expected"),
    [
        (PATH, {"input": "hi", "max_output_tokens": 1}, ["response.created", *["response.in_progress"] * 3]),
        ("/v1/messages", {"messages": HELLO, "max_tokens": 1}, ["message_start", "ping", "ping"]),
    ],
)
async def test_keep_alive_events_arrive_while_a_stage_is_busy(scripted, monkeypatch, path, fields, expected):
    monkeypatch.setattr(generation, "KEEP_ALIVE_SECONDS", 0.02)
    kinds = []
    async with (
        scripted.swarm.nodes[0].engine.held_up(),
        scripted.http.stream("POST", path, json={**fields, "stream": True}) as response,
    ):
        async for line in response.aiter_lines():
            kinds += [line.removeprefix("event: ")] if line.startswith("event: ") else []
            if len(kinds) == len(expected):
                break
    assert kinds == expected


async def test_keep_alive_events_arrive_while_tokens_yield_nothing_to_write(scripted, monkeypatch):
    monkeypatch.setattr(generation, "KEEP_ALIVE_SECONDS", 0.05)
    parse, silences = TurnDelta.parse, []

    def slowly(chunk, parser):
        if not (delta := parse(chunk, parser)).parts:
            silences.append(time.sleep(0.03))  # Meanwhile further tokens queue up, so the gateway never waits for one.
        return delta

    monkeypatch.setattr(TurnDelta, "parse", slowly)
    scripted.will_write("a" + "\n" * 12 + "b")  # Newlines are held back, since a call may follow.
    events = await scripted.events(PATH, input="hi", tools=[LIST], **AT_ONCE)
    kinds = [event["type"] for event in events]
    assert silences
    assert kinds[kinds.index("response.output_text.delta") :].count("response.in_progress") >= len(silences) // 2
