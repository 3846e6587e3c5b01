"""A stream and a whole answer have the same reasoning and content, in every API."""

import json
import random

import httpx
import pytest

from tests.client.chats import stream_chat
from tests.client.gateway.conftest import served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm

__all__ = ["reasoner", "reasoning_swarm"]

pytestmark = pytest.mark.faults("sessions")

HI = [{"role": "user", "content": "Hi"}]
LIMIT = 99


def joined(items, *names):
    return tuple("".join(item.get(name) or "" for item in items) for name in names)


def read_chat(bodies):
    choices = [choice for body in bodies for choice in body["choices"]]
    return joined([choice.get("message") or choice["delta"] for choice in choices], "reasoning_content", "content")


def read_responses(bodies):
    parts = [{part["type"]: part["text"]} for body in bodies for item in body.get("output", ()) for part in item["content"]]
    deltas = [{body["type"].split(".")[1]: body["delta"]} for body in bodies if "delta" in body]
    return joined(parts + deltas, "reasoning_text", "output_text")


def read_messages(bodies):
    return joined([block for body in bodies for block in body.get("content") or [body.get("delta", {})]], "thinking", "text")


APIS = {
    "/v1/chat/completions": ({"messages": HI, "max_tokens": LIMIT}, read_chat),
    "/v1/responses": ({"input": "Hi", "max_output_tokens": LIMIT, "top_logprobs": 1}, read_responses),
    "/v1/messages": ({"messages": HI, "max_tokens": LIMIT, "thinking": {"type": "adaptive"}}, read_messages),
    "/api/chat": (
        {"messages": HI, "options": {"num_predict": LIMIT}},
        lambda bodies: joined([body["message"] for body in bodies], "thinking", "content"),
    ),
    "/api/generate": (
        {"prompt": "Hi", "options": {"num_predict": LIMIT}},
        lambda bodies: joined(bodies, "thinking", "response"),
    ),
}


async def answers_to(client, script):
    """Return the distinct pairs of reasoning and content that the APIs and the SDK make of one output."""
    client.script[:] = [script] * (2 * len(APIS) + 1)
    answers = set()
    async with served(client, reasoning=lambda: "2") as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
        for path, (body, read) in APIS.items():
            for stream in False, True:
                response = (await http.post(path, json=body | {"stream": stream})).raise_for_status()
                lines = (line.removeprefix("data: ") for line in response.text.split("\n"))
                answers.add(read([json.loads(line) for line in lines if line.startswith("{")]))
    chunks = [chunk async for chunk in stream_chat(client, HI, template={"reasoning_budget": 2}, max_new_tokens=LIMIT)]
    answers.add(("".join(chunk.thoughts for chunk in chunks), "".join(chunk.text for chunk in chunks)))
    return answers | {(chunks[-1].answer.thoughts, chunks[-1].answer.text)}


async def test_a_second_closing_tag_ends_the_reasoning(reasoner):
    closes = reasoner.target.tokenizer.get_vocab()["</think>"]
    assert await answers_to(reasoner, ["12", closes, "34\n", closes, "\n\nIda."]) == {("12\n34", "Ida.")}
    assert await answers_to(reasoner, ["12", closes, "\n\nIda."]) == {("12", "Ida.")}


async def test_an_answer_that_the_limit_cuts_ends_with_a_whole_character(reasoner):
    closes = reasoner.target.tokenizer.get_vocab()["</think>"]
    bytes_left = LIMIT - len("12") - 1 - len("7")
    assert await answers_to(reasoner, ["12", closes, "7" + "天" * LIMIT]) == {("12", "7" + "天" * (bytes_left // 3))}


@pytest.mark.parametrize("seed", range(4))
async def test_tags_and_white_space_in_any_order_give_one_answer(reasoner, seed):
    vocabulary = reasoner.target.tokenizer.get_vocab()
    pieces = [vocabulary["</think>"], vocabulary["<think>"], "\n", "\n\n", " ", "</thi", "7", "Ida.", "🐚"]
    assert len(await answers_to(reasoner, ["12", *random.Random(seed).choices(pieces, k=10)])) == 1
