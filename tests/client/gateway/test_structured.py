"""Structured output through `response_format`: JSON with or without a schema."""

import asyncio
import json
import threading
from typing import Any

import httpx
import openai as sdk
import pytest
from openai import AsyncOpenAI
from pydantic import BaseModel, Field

from dsd_engine.grammar import grammars
from dsd_engine.grammar.matcher import Matcher
from tests.client.gateway.conftest import ServedGateway
from tests.conftest import InProcessSwarm

HELLO: list[Any] = [{"role": "user", "content": "how many shells does mia have?"}]
SHELLS: dict[str, Any] = {
    "type": "object",
    "properties": {"shells": {"type": "integer", "maximum": 99, "minimum": 0}},
    "required": ["shells"],
    "additionalProperties": False,
}


class Shells(BaseModel):
    owner: str = Field(pattern="^(mia|tom)$")
    shells: int = Field(ge=0, le=99)


def schema_format(schema: Any) -> Any:
    return {"type": "json_schema", "json_schema": {"name": "shells", "schema": schema, "strict": True}}


async def test_the_output_is_json_that_matches_the_schema(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.chat.completions.create(model=model, messages=HELLO, response_format=schema_format(SHELLS))
    assert said.choices[0].finish_reason == "stop"
    assert 0 <= json.loads(said.choices[0].message.content or "")["shells"] <= 99


async def test_openai_parses_a_pydantic_model(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.chat.completions.parse(model=model, messages=HELLO, response_format=Shells)
    assert isinstance(said.choices[0].message.parsed, Shells)


async def test_json_object_output_starts_with_a_brace(openai: AsyncOpenAI, model: str) -> None:
    """The output may reach max_tokens, so only its start is checked."""
    said = await openai.chat.completions.create(
        model=model, messages=HELLO, response_format={"type": "json_object"}, max_tokens=12
    )
    assert (said.choices[0].message.content or "").startswith("{")
    assert said.choices[0].finish_reason in ("stop", "length")


async def test_truncated_structured_output_has_finish_reason_length(openai: AsyncOpenAI, model: str) -> None:
    endless = schema_format({"type": "array", "items": {"const": 7}, "minItems": 99})
    said = await openai.chat.completions.create(model=model, messages=HELLO, response_format=endless, max_tokens=20)
    assert said.choices[0].finish_reason == "length"
    assert (said.choices[0].message.content or "").startswith("[7, 7, 7")


async def test_a_disconnect_during_a_tool_call_frees_the_stages(
    openai: AsyncOpenAI, model: str, served_gateway: ServedGateway, two_stages: InProcessSwarm
) -> None:
    numbers = {"type": "array", "items": {"type": "integer"}, "minItems": 999}
    endless = {"type": "object", "properties": {"a": numbers}, "required": ["a"]}
    tools: Any = [{"type": "function", "function": {"name": "a", "parameters": endless}}]
    stream: Any = await openai.chat.completions.create(
        model=model, messages=HELLO, tools=tools, tool_choice="required", stream=True, max_tokens=-1
    )
    async for chunk in stream:
        if chunk.choices[0].delta.tool_calls:
            break
    assert two_stages.sessions > 0
    await stream.close()
    await two_stages.is_free()


async def test_compiling_a_schema_does_not_block_other_requests(
    served_gateway: ServedGateway, openai: AsyncOpenAI, model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, go_on = Matcher, threading.Event()

    def read_slowly(*given: Any) -> Matcher:
        assert go_on.wait(30)
        return read(*given)

    monkeypatch.setattr(grammars, "Matcher", read_slowly)
    new = schema_format({"const": "nobody has asked for this"})
    asking = asyncio.create_task(
        openai.chat.completions.create(model=model, messages=HELLO, response_format=new, max_tokens=1)
    )
    try:
        assert (await openai.completions.create(model=model, prompt="the", max_tokens=1)).choices
        assert not asking.done()
    finally:
        go_on.set()
    await asking


@pytest.mark.parametrize(
    ("schema", "why"),
    [
        ({"$ref": "#"}, "allows nothing"),
        ({"type": "object", "properties": {"a": {"not": {"type": "null"}}}}, 'at #/properties/a/not'),
        ({"type": "strin"}, "at #/type: there is no such type"),
        ({"enum": []}, "allows nothing"),
        ({"type": "integer", "multipleOf": 1_000_003}, "multipleOf is too large"),
        ({"enum": ["x" * 1000 + str(number) for number in range(1000)]}, "over the limit"),
    ],
)
async def test_a_schema_that_cannot_be_obeyed_is_refused_by_name(
    served_gateway: ServedGateway, openai: AsyncOpenAI, model: str, schema: Any, why: str
) -> None:
    with pytest.raises(sdk.BadRequestError) as refused:
        await openai.chat.completions.create(model=model, messages=HELLO, response_format=schema_format(schema))
    assert refused.value.param == "response_format"
    assert why in refused.value.message


async def test_json_schema_format_without_a_schema_is_refused(served_gateway: ServedGateway, model: str) -> None:
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        body = {"model": model, "messages": HELLO, "response_format": {"type": "json_schema"}}
        response = await http.post("/v1/chat/completions", json=body)
    assert response.status_code == 400
    assert response.json()["error"]["param"] == "response_format"
