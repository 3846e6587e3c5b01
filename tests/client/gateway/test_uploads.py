"""The page's uploads have the bounds of the APIs' bodies, and far larger ones are refused before they are parsed."""

import json
import random
from types import SimpleNamespace

import pytest

from dsd_client.chat.messages import InvalidRequest
from dsd_client.gateway.chats import bodies
from dsd_client.gateway.chats.browser_import import OldConversation
from dsd_client.gateway.protocol.bounds import LONG, MAX_DEPTH, USUAL, Bounds, ValueCounter

CHUNK_BYTES = 1 << 16
OUTPUT = {"text": "", "origins": []}


async def read(body, model=bodies.NewMessage, long_fields=()):
    content = body if isinstance(body, bytes) else json.dumps(body).encode()

    async def stream():
        for start in range(0, len(content), CHUNK_BYTES):
            yield content[start : start + CHUNK_BYTES]

    async with bodies.Uploads().read(SimpleNamespace(stream=stream), model, long_fields) as parsed:
        return parsed


def imported(**fields):
    turn = {"prompt": "a", "route": [], "content": OUTPUT, "reasoning": OUTPUT, "stats": {}} | fields
    return read({"version": 1, "id": "a", "updated": 1, "files": {}, "turns": [turn]}, OldConversation, ("turns",))


def separators(value):
    children = list(value.values()) if isinstance(value, dict) else value if isinstance(value, list) else None
    return 0 if children is None else max(1, len(children)) + sum(map(separators, children))


def test_the_counter_is_exact_whatever_the_strings_hold_and_wherever_the_chunks_end():
    draw = random.Random(0)

    def text():
        return "".join(draw.choices('\\",[{\né', k=draw.randrange(6)))

    def value(depth):
        items = [value(depth - 1) for _ in range(draw.randrange(4))] if depth else []
        return draw.choice([text(), items, {text(): item for item in items}])

    for _ in range(300):
        body = [value(3)]
        content, size = json.dumps(body, ensure_ascii=draw.random() < 0.5).encode(), draw.randint(1, 9)
        counter = ValueCounter(Bounds(items=0, values=separators(body)))
        for start in range(0, len(content), size):
            counter.feed(content[start : start + size])
        with pytest.raises(InvalidRequest, match="JSON values"):
            counter.feed(b",")


async def test_too_many_values_are_refused_before_any_is_parsed(monkeypatch):
    monkeypatch.setattr(bodies, "_parse", pytest.fail)
    with pytest.raises(InvalidRequest, match=f"more than {USUAL.values} JSON values"):
        await read(b'{"prompt": "a", "options": {}, "x": [%s0]}' % (b"[]," * USUAL.values))
    with pytest.raises(InvalidRequest, match=f"more than {LONG.values} JSON values"):
        await read(b'{"turns": [%s0]}' % (b"[]," * LONG.values), OldConversation, ("turns",))


async def test_a_prompt_may_have_any_number_of_commas():
    table = '"a",[1,' * USUAL.values
    assert (await read({"prompt": table, "options": {}})).prompt == table


async def test_no_other_encoding_hides_its_values():
    with pytest.raises(InvalidRequest, match="UTF-8"):
        await read(json.dumps({"prompt": "a", "options": {}}).encode("utf-16-le"))


async def test_only_the_origins_of_an_import_may_be_long():
    runs = [["bonus", 1]] * (USUAL.items + 1)
    assert len((await imported(content={"text": "a", "origins": runs})).turns[0].content.origins) == len(runs)
    with pytest.raises(InvalidRequest, match="stats has a list"):
        await imported(stats={"origins": runs})
    with pytest.raises(InvalidRequest, match="levels"):
        await imported(error={"a": json.loads("[" * MAX_DEPTH + "]" * MAX_DEPTH)})
