"""Irregular message histories are accepted by every chat API and by the SDK."""

import json
import random

import pytest

from dsd_client.gateway.http.edge import MAX_BODY_BYTES
from dsd_client.processing.surrogates import replace_surrogates
from tests.client.chats import chat_answer
from tests.client.gateway.scripted import call

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
HALF = "\ud83d"
"""The first half of an emoji."""
HELLO = {"role": "user", "content": "hello"}


def note(medium, source="This message had"):
    return f"[{source} {medium}, which cannot be shown: this model reads only text.]"


def text(said):
    return {"type": "text", "text": said}


def user(*parts):
    return {"role": "user", "content": list(parts)}


def assistant(*parts):
    return {"role": "assistant", "content": list(parts)}


def calling(*arguments, **fields):
    return {"role": "assistant", "tool_calls": [{"function": {"name": "f", "arguments": each}, **fields} for each in arguments]}


def image(data="AAAA"):
    return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}


USE = {"type": "tool_use", "id": "c", "name": "f", "input": {}}
RESULT = {"type": "tool_result", "tool_use_id": "c", "content": "7"}
CALL_ITEM = {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"}
OUTPUT_ITEM = {"type": "function_call_output", "call_id": "c", "output": "7"}
CALLED = f"[assistant]{call('f')}"
HEARD = note("audio", "The tool returned")
NO_FILE = "[This message had a file, which cannot be shown: it was not sent in base64, and no URL or file id is opened.]"
ORPHAN = "[user][The result of an earlier tool call:]\n7"
BROKEN = '[assistant]<tool_call>\n{"name": "f", "arguments": "{\\"of"}\n</tool_call>'

HISTORIES = {
    CHAT: [
        ([user(text("See"), {"type": "image_url", "image_url": {"url": "x"}})], f"[user]See\n{note('an image')}"),
        ([user({"type": "input_audio"}, {"type": "file"})], f"[user]{note('audio')}\n{NO_FILE}"),
        ([user({"type": "input_text", "text": "a"}, {"text": "b"}, {"type": "new"})], "[user]a\nb"),
        ([{"role": "user", "content": None}, assistant(), user()], "[user][assistant][user]"),
        ([{"role": "tool", "tool_call_id": "c", "content": "7"}], ORPHAN),
        ([{"role": "function", "name": "f", "content": "7"}], ORPHAN),
        ([calling('{"of', id="c"), HELLO], f"{BROKEN}[user]hello"),
        ([calling(None, {"of": 1}), *[{"role": "tool", "content": "7"}] * 2], f"{CALLED}{call('f', of=1)}[tool]7[tool]7"),
        ([calling("{}", type="custom", custom={"name": "g", "input": "x"})], f"[assistant]{call('g', input='x')}"),
    ],
    MESSAGES: [
        ([user(text("See"), image(), text("Hi"))], f"[user]See\n{note('an image')}\nHi"),
        ([user({"type": "document", "source": {"type": "url", "url": "x"}})], f"[user]{NO_FILE}"),
        ([user({"type": "document", "source": {"type": "content", "content": [text("Sea.")]}})], "[user]Sea."),
        ([{"role": "system", "content": [{"type": "tool_addition"}, {"type": "tool_removal"}]}], ""),
        ([assistant({"type": "compaction", "content": "So far."}, {"type": "new"}), user()], "[assistant]So far.[user]"),
        ([user(RESULT)], ORPHAN),
        ([assistant(USE), HELLO], f"{CALLED}[user]hello"),
        ([assistant(USE, RESULT)], f"{CALLED}[tool]7"),
        ([assistant({**USE, "input": '{"of'}), user({**RESULT, "content": [{"type": "new"}]})], f"{BROKEN}[tool]"),
    ],
    RESPONSES: [
        ([user({"type": "input_image"}, {"type": "input_file"})], f"[user]{note('an image')}\n{NO_FILE}"),
        ([{"type": "compaction", "encrypted_content": "x"}, {"type": "new"}, {"role": "user", "content": None}], "[user]"),
        ([OUTPUT_ITEM], ORPHAN),
        ([{**CALL_ITEM, "arguments": '{"of'}, HELLO], f"{BROKEN}[user]hello"),
        ([CALL_ITEM, {**OUTPUT_ITEM, "output": {"sum": 7}}], f'{CALLED}[tool]{{"sum": 7}}'),
        ([CALL_ITEM, {**OUTPUT_ITEM, "output": [{"type": "audio"}]}], f"{CALLED}[tool]{HEARD}"),
    ],
}


async def post(scripted, path, status=200, **body):
    """Post a body with escapes for all but ASCII, as JavaScript writes a lone surrogate."""
    content = json.dumps({"max_tokens": 1, **body})
    response = await scripted.http.post(path, content=content, headers={"Content-Type": "application/json"})
    assert response.status_code == status, response.text
    return response.json()


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("path", HISTORIES)
async def test_irregular_histories_are_rendered_on_every_chat_api(scripted, path):
    for history, expected in HISTORIES[path]:
        await post(scripted, path, **{"input" if path == RESPONSES else "messages": [HELLO, *history]})
        assert scripted.prompt == f"[user]hello{expected}[assistant]"


async def test_the_sdk_renders_irregular_histories_as_the_gateway_does(scripted):
    for history, expected in HISTORIES[CHAT]:
        await chat_answer(scripted.client, [HELLO, *history], max_new_tokens=1)
        assert scripted.prompt == f"[user]hello{expected}[assistant]"


async def test_deeply_nested_call_arguments_are_accepted(scripted):
    for depth in (150, 600, 5000):
        await post(scripted, "/tokenize", messages=[HELLO, calling("[" * depth + "]" * depth)])


def requests_with(odd):
    """Return a request for each route that has the text `odd` wherever it can have free text."""
    schema = {"type": "object", "properties": {odd: {"const": odd}}}
    tool, arguments = {"name": "f", "description": odd}, json.dumps({odd: odd})
    said = {"role": "user", "content": odd}
    return {
        CHAT: {
            "messages": [said, {**calling(arguments, id=odd), "reasoning": odd}, {"role": "tool", "content": odd}],
            "tools": [{"type": "function", "function": {**tool, "parameters": schema}}],
            "chat_template_kwargs": {"at_once": odd},
            "stop": [odd],
        },
        MESSAGES: {
            "system": odd,
            "messages": [said, assistant({**USE, "input": {odd: odd}}), user({**RESULT, "content": odd})],
            "tools": [{**tool, "input_schema": schema}],
            "stop_sequences": [odd],
        },
        RESPONSES: {
            "instructions": odd,
            "input": [said, {**CALL_ITEM, "arguments": arguments}, {**OUTPUT_ITEM, "output": {odd: odd}}],
            "tools": [{"type": "function", **tool, "parameters": schema}],
            "text": {"format": {"type": "json_schema", "schema": schema}},
            "metadata": {odd: odd},
        },
        "/v1/completions": {"prompt": [odd], "stop": odd, "echo": True, "json_schema": schema},
        "/completion": {"prompt": odd},
        "/infill": {"input_prefix": odd, "input_suffix": odd, "input_extra": [{"filename": odd, "text": odd}]},
    }


@pytest.mark.parametrize("path", requests_with(""))
async def test_a_lone_surrogate_is_read_as_the_replacement_character(scripted, path):
    scripted.will_write()
    for odd in (f"a{HALF}", "a\ufffd"):
        await post(scripted, path, **requests_with(odd)[path])
    first, second = scripted.client.prompts
    assert first == second
    assert "a\ufffd" in first


async def test_the_sdk_replaces_lone_surrogates_in_a_chat(scripted):
    scripted.will_write()
    for odd in (f"a{HALF}", "a\ufffd"):
        fields = requests_with(odd)[CHAT]
        options = {"tools": fields["tools"], "template": fields["chat_template_kwargs"], "schema": {"const": odd}}
        await chat_answer(scripted.client, fields["messages"], stop=[odd], max_new_tokens=1, **options)
    first, second = scripted.client.prompts
    assert first == second


def test_only_lone_surrogates_are_replaced():
    rng = random.Random(0)
    for _ in range(300):
        given = "".join(rng.choices([HALF, "\ude42", "a", "é", "\ufeff", "🙂"], k=rng.randrange(8)))
        paired = given.replace(f"{HALF}\ude42", "🙂")
        assert replace_surrogates(given) == paired.replace(HALF, "\ufffd").replace("\ude42", "\ufffd")


@pytest.mark.faults("sessions")
async def test_pasted_images_do_not_count_towards_the_limit_on_text(scripted):
    data = "AB+/" * (MAX_BODY_BYTES // 7)
    url = f"data:image/png;base64,{data}"
    await post(scripted, MESSAGES, messages=[user(image(data), image(data))])
    await post(scripted, CHAT, messages=[user(*[{"type": "image_url", "image_url": {"url": url}}] * 2)])
    viewed = {**OUTPUT_ITEM, "output": [{"type": "input_image", "image_url": url}] * 4}
    stored = await post(scripted, RESPONSES, input=[HELLO, CALL_ITEM, viewed])
    assert (await scripted.http.get(f"{RESPONSES}/{stored['id']}")).status_code == 200
    await post(scripted, MESSAGES, 413, messages=[user(text(data), image(data), text(data))])


async def test_budget_markers_do_not_defeat_the_prefix_cache(scripted):
    question = {"role": "user", "content": "the quick brown fox " * 20}
    usages = []
    for left in ([900], [900, 850]):
        markers = [text(f"<total_tokens>{count} tokens left</total_tokens>") for count in left]
        messages = [question, *({"role": "system", "content": [marker]} for marker in markers)]
        usages.append((await post(scripted, MESSAGES, system=[text("Be brief."), *markers], messages=messages))["usage"])
        assert scripted.prompt == f"[system]Be brief.[user]{question['content']}[assistant]"
    assert usages[1]["cache_read_input_tokens"] > 0.8 * usages[0]["input_tokens"]


async def test_the_sdk_replaces_lone_surrogates_in_a_raw_prompt(client):
    expected = list(client.target.tokens("a\ufffd"))
    assert (await client.generate(f"a{HALF}", stop=[HALF], max_new_tokens=1)).stats.prompt_tokens == len(expected)
    assert [token.id for token in (await client.score(f"a{HALF}")).tokens] == expected
