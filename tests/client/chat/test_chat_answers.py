"""`Client.chat` and `Client.stream_chat`: text, structured output and tool calls."""

import json
from collections.abc import AsyncIterator
from typing import Any, Literal

import pytest
import pytest_asyncio
from pydantic import BaseModel, Field

from dsd_client import Client, FinishReason
from dsd_client.conversation_options import MAX_NEW_TOKENS
from dsd_core.errors import UsageError
from tests.conftest import build_model, build_tokenizer, save, swarm_of

HELLO = [{"role": "user", "content": "how many shells does mia have?"}]


class Shells(BaseModel, extra="forbid"):
    owner: Literal["mia", "tom"]
    shells: int = Field(ge=0, le=99)


COUNT = {"type": "function", "function": {"name": "count", "parameters": Shells.model_json_schema()}}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(quiet: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Client]:
    """Of a model with room for tools in its prompt."""
    tokenizer = build_tokenizer()
    model = build_model("qwen3", len(tokenizer), max_position_embeddings=4096)
    roomy = save(model, tokenizer, tmp_path_factory.mktemp("chat") / "tiny")
    async with swarm_of(roomy) as swarm, Client(swarm.addresses, str(roomy), "ngram") as opened:
        yield opened


async def test_a_schema_yields_a_parsed_value_unless_the_output_is_truncated(client: Client) -> None:
    answer = await client.chat(HELLO, schema=Shells)
    assert isinstance(answer.value, Shells)
    assert Shells.model_validate_json(answer.text) == answer.value
    assert (await client.chat(HELLO, schema=Shells.model_json_schema())).value == answer.value.model_dump()
    cut_off = await client.chat(HELLO, schema=Shells, max_new_tokens=2)
    assert cut_off.value is None
    assert cut_off.result is not None
    assert cut_off.result.finish_reason is FinishReason.LENGTH


@pytest.mark.faults("core")
async def test_chat_output_may_exceed_the_default_max_new_tokens(client: Client) -> None:
    long = "shell " * 300
    answer = await client.chat(HELLO, schema={"const": long})
    assert answer.value == long
    assert answer.result is not None
    assert len(answer.result.tokens) > MAX_NEW_TOKENS


async def test_streamed_chunks_add_up_to_the_non_streamed_text(client: Client) -> None:
    whole = await client.chat(HELLO, max_new_tokens=12)
    chunks = [chunk async for chunk in client.stream_chat(HELLO, max_new_tokens=12)]
    assert len(chunks) > 2
    assert "".join(chunk.text for chunk in chunks) == chunks[-1].answer.text == whole.text != ""
    assert [chunk.answer.result is None for chunk in chunks] == [True] * (len(chunks) - 1) + [False]


async def test_a_required_tool_call_is_valid_and_its_result_can_be_sent_back(client: Client) -> None:
    answer = await client.chat(HELLO, tools=[COUNT], tool_choice="required")
    [call] = answer.calls
    assert call.name == "count"
    assert Shells.model_validate(call.values)
    result = {"role": "tool", "tool_call_id": call.id, "content": json.dumps(call.values)}
    assert (await client.chat([*HELLO, answer.message, result], tools=[COUNT], max_new_tokens=4)).result


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ({"messages": [{"role": "nobody", "content": "hi"}]}, "messages.0.role"),
        ({"messages": []}, "no messages"),
        ({"tools": [COUNT, COUNT]}, "two tools 'count'"),
        ({"schema": {"not": {"type": "null"}}}, "at #/not"),
        ({"schema": Shells, "grammar": "{}"}, "leave out grammar"),
    ],
)
async def test_invalid_chat_arguments_are_refused_with_the_reason(client: Client, asked: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        await client.chat(**{"messages": HELLO, **asked})
