"""`Client.chat` and `Client.stream_chat`: text, structured output and tool calls."""

import json
import pickle
from collections.abc import AsyncIterator, Callable
from typing import Any, Literal

import pytest
import pytest_asyncio
from pydantic import BaseModel, Field, PydanticUserError, ValidationError, field_validator

from dsd_client import Call, FinishReason, SamplingParams, image_part
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS
from dsd_core.errors import UsageError
from tests.client.chats import chat_answer, stream_chat
from tests.conftest import build_model, build_tokenizer, save, swarm_of
from tests.swarm_client import swarm_client

HELLO = [{"role": "user", "content": "how many shells does mia have?"}]


class Shells(BaseModel, extra="forbid"):
    owner: Literal["mia", "tom"]
    shells: int = Field(ge=0, le=99)


COUNT = {"type": "function", "function": {"name": "count", "parameters": Shells.model_json_schema()}}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(quiet: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SwarmClient]:
    """Yield a client of a model whose context is long enough for tools."""
    tokenizer = build_tokenizer()
    model = build_model("qwen3", len(tokenizer), max_position_embeddings=4096)
    roomy = save(model, tokenizer, tmp_path_factory.mktemp("chat") / "tiny")
    async with swarm_of(roomy) as swarm, swarm_client(swarm.addresses, str(roomy), "ngram") as opened:
        yield opened


async def test_a_schema_yields_a_parsed_value_unless_the_output_is_truncated(client: SwarmClient) -> None:
    answer = await chat_answer(client, HELLO, schema=Shells)
    assert isinstance(answer.value, Shells)
    assert Shells.model_validate_json(answer.text) == answer.value
    assert (await chat_answer(client, HELLO, schema=Shells.model_json_schema())).value == answer.value.model_dump()
    cut_off = await chat_answer(client, HELLO, schema=Shells, max_new_tokens=2)
    assert cut_off.value is None
    assert cut_off.result is not None
    assert cut_off.result.finish_reason is FinishReason.LENGTH


@pytest.mark.parametrize(("raised", "caught"), [(ValueError, ValidationError), (KeyError, KeyError)])
async def test_a_failed_validator_raises_a_usage_error_with_the_text_and_its_own_class(client, raised, caught):
    class Checked(Shells):
        @field_validator("shells")
        @classmethod
        def refuse(cls, shells):
            raise raised("too few")

    with pytest.raises(caught, match=r"^the answer does not validate \(.*too few.*\); ask again[^\n]*$") as failure:
        await chat_answer(client, HELLO, schema=Checked)
    error = failure.value
    assert (isinstance(error, UsageError), error.code) == (True, "usage_error")
    assert Shells.model_validate_json(error.text)
    assert (str(copy := pickle.loads(pickle.dumps(error))), copy.text) == (str(error), error.text)
    assert caught is KeyError or [fault["loc"] for fault in error.errors()] == [("shells",)]


class Unwritable(BaseModel):
    function: Callable[[], int]


async def ask(client, prompt):
    async with client.conversation(positions=64) as answers:
        await anext(answers.ask(prompt, max_new_tokens=1))


SET_TOOL = {"type": "function", "function": {"name": "count", "parameters": {"a": {1}}}}
ESCAPES = {
    "truncated call": (json.JSONDecodeError, lambda _: Call("1", "count", "{").values),
    "model of a chat": (PydanticUserError, lambda client: chat_answer(client, HELLO, schema=Unwritable)),
    "model of a raw prompt": (PydanticUserError, lambda client: client.generate("mia", schema=Unwritable)),
    "tool": (TypeError, lambda client: chat_answer(client, HELLO, tools=[SET_TOOL])),
    "template": (TypeError, lambda client: chat_answer(client, HELLO, template={1: 2})),
    "caller": (UnicodeEncodeError, lambda client: client.generate("mia", caller="\ud800")),
    "top_k": (ValueError, lambda client: client.generate("mia", top_k=2**32)),
    "score": (TypeError, lambda client: client.score("mia has", start=None)),
    "positions": (TypeError, lambda client: client.conversation(positions=None).__aenter__()),
    "ask": (OverflowError, lambda client: ask(client, [-1])),
    "sampling": (TypeError, lambda _: SamplingParams(temperature=None)),
    "image": (TypeError, lambda _: image_part(None)),
    "trust": (TypeError, lambda _: swarm_client("127.0.0.1:1", trust=1)),
}


@pytest.mark.parametrize("name", ESCAPES)
async def test_an_error_of_a_callers_value_is_a_usage_error_and_keeps_its_class(client, name):
    kind, call = ESCAPES[name]
    with pytest.raises(kind) as failure:
        await call(client)
    assert (isinstance(failure.value, UsageError), "\n" in str(failure.value)) == (True, False)


def test_a_tools_result_that_json_cannot_hold_is_sent_as_python_writes_it():
    assert Call("1", "read", "{}").reply(b"\xff")["content"] == repr(b"\xff")


@pytest.mark.faults("core")
async def test_chat_output_may_exceed_the_default_max_new_tokens(client: SwarmClient) -> None:
    long = "shell " * 300
    answer = await chat_answer(client, HELLO, schema={"const": long})
    assert answer.value == long
    assert answer.result is not None
    assert len(answer.result.tokens) > MAX_NEW_TOKENS


async def test_streamed_chunks_add_up_to_the_non_streamed_text(client: SwarmClient) -> None:
    whole = await chat_answer(client, HELLO, max_new_tokens=12)
    chunks = [chunk async for chunk in stream_chat(client, HELLO, max_new_tokens=12)]
    assert len(chunks) > 2
    assert "".join(chunk.text for chunk in chunks) == chunks[-1].answer.text == whole.text != ""
    assert [chunk.answer.result is None for chunk in chunks] == [True] * (len(chunks) - 1) + [False]


async def test_a_required_tool_call_is_valid_and_its_result_can_be_sent_back(client: SwarmClient) -> None:
    answer = await chat_answer(client, HELLO, tools=[COUNT], tool_choice="required")
    [call] = answer.calls
    assert call.name == "count"
    assert Shells.model_validate(call.values)
    result = {"role": "tool", "tool_call_id": call.id, "content": json.dumps(call.values)}
    assert (await chat_answer(client, [*HELLO, answer.message, result], tools=[COUNT], max_new_tokens=4)).result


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
async def test_invalid_chat_arguments_are_refused_with_the_reason(client: SwarmClient, asked: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        await chat_answer(client, **{"messages": HELLO, **asked})
