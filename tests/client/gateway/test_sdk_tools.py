"""The SDK's chats take Python functions and OpenAI's objects, and stream tool calls. The model is scripted."""

from contextlib import aclosing

import httpx
import pytest
from openai.types.chat import ChatCompletionMessage
from pydantic import BaseModel

from dsd_client import UsageError
from dsd_client.chat.chat_arguments import read_tools
from dsd_client.chat.tools.functions import PythonTool
from tests.client.chats import chat_answer, stream_chat
from tests.client.gateway.scripted import call

QUESTION = [{"role": "user", "content": "where?"}]


class Place(BaseModel):
    sea: str


def weather(place: Place, days: int = 1) -> dict:
    """Tell the weather at sea."""
    return {"sea": place.sea, "calm days": days}


async def tide(sea: str) -> str:
    return f"low in {sea}"


def test_a_functions_signature_and_docstring_become_its_definition():
    function = PythonTool(weather).definition["function"]
    assert (function["name"], function["description"]) == ("weather", "Tell the weather at sea.")
    assert function["parameters"]["required"] == ["place"]
    assert function["parameters"]["properties"]["days"] == {"default": 1, "type": "integer"}
    assert function["parameters"]["$defs"]["Place"]["required"] == ["sea"]


@pytest.mark.faults("sessions")
async def test_streamed_calls_add_up_and_run_their_functions(scripted):
    scripted.will_write(call("weather", place={"sea": "the north sea"}, days=2) + "\n" + call("tide", sea="x"), "calm")
    chunks = [chunk async for chunk in stream_chat(scripted.client, QUESTION, tools=[weather, tide])]
    deltas, answer = [delta for chunk in chunks for delta in chunk.calls], chunks[-1].answer
    first, second = answer.calls
    for index, made in enumerate(answer.calls):
        own = [delta for delta in deltas if delta.index == index]
        assert "".join(delta.arguments for delta in own) == made.arguments
        assert {(delta.id, delta.name) for delta in own} == {(made.id, made.name)}
    assert len(deltas) > 4
    assert (first.run(), await second.run()) == ({"sea": "the north sea", "calm days": 2}, "low in x")
    said = ChatCompletionMessage.model_validate(answer.message)
    replies = [first.reply(first.run()), second.reply("low")]
    assert (await chat_answer(scripted.client, [*QUESTION, said, *replies], tools=[weather, tide])).text == "calm"
    assert '[tool]{"sea":"the north sea","calm days":2}' in scripted.prompt
    assert call("tide", sea="x") in scripted.prompt


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    "choice",
    [
        "tide",
        tide,
        {"type": "function", "function": {"name": "tide"}},
        {"type": "function", "name": "tide"},
        {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [{"type": "function", "name": "tide"}]}},
    ],
)
async def test_every_form_of_tool_choice_forces_the_chosen_tool(scripted, choice):
    scripted.will_write()
    chunks = stream_chat(scripted.client, QUESTION, tools=[weather, tide], tool_choice=choice, template={"at_once": True})
    async with aclosing(chunks):
        chunk = await anext(chunk async for chunk in chunks if chunk.calls)
    assert chunk.calls[0].name == "tide"


def unnamed(*values: int): ...


def unknown(client: httpx.Client): ...


@pytest.mark.parametrize(
    ("tools", "choice", "cause"),
    [
        ([lambda: 1], None, "defined with def"),
        ([unnamed], None, "passed by its name"),
        ([unknown], None, "has no JSON Schema"),
        (tide, None, "must be a list"),
        ([7], None, "tools.0"),
        ([tide], {"type": "function"}, "tool_choice names no tool"),
        ([tide], 7, "tool_choice names no tool"),
        ([tide], weather, "weather"),
    ],
)
def test_wrong_tools_raise_usage_error(tools, choice, cause):
    with pytest.raises(UsageError, match=cause):
        read_tools(tools, choice)


@pytest.mark.parametrize("arguments", ['{"sea": 7}', '{"sea": "x', "{}", '{"sea": "x", "other": 1}'])
def test_arguments_that_do_not_fit_never_reach_the_function(arguments):
    with pytest.raises(UsageError, match="does not fit"):
        PythonTool(tide).run(arguments)
