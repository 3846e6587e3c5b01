"""Tool calls and reasoning through OpenAI's client."""

import json
from collections.abc import AsyncIterator
from typing import Any

import openai as sdk
import pytest
import pytest_asyncio
from openai import AsyncOpenAI
from tokenizers import AddedToken

from dsd_engine.chat.tool_formats import TAGGED, detect_tool_format
from tests.client.gateway.conftest import served
from tests.conftest import build_model, build_tokenizer, save, swarm_of
from tests.swarm_client import swarm_client

TEMPLATE = """{% if tools %}{% for tool in tools %}{{ tool | tojson }}
{% endfor %}{% endif %}{% for m in messages %}[{{ m.role }}]{{ m.content }}{% for call in m.tool_calls or [] %}
<tool_call>
{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}
</tool_call>{% endfor %}
{% endfor %}{% if add_generation_prompt %}[assistant]{% if enable_thinking %}<think>
{% elif enable_thinking is defined %}<think></think>{% endif %}{% endif %}"""
TAGS = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
FIRST_TAG = 320
"""The first tag's token id, which is the vocabulary's size without the tags."""

HELLO: list[Any] = [{"role": "user", "content": "how many shells does mia have?"}]


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=[None, TEMPLATE], ids=["told", "template"])
async def openai(
    quiet: None, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AsyncOpenAI]:
    """Before a model with enough context for tools, whose template knows of them or has to be helped."""
    tokenizer = build_tokenizer()
    if request.param:
        tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in TAGS])
    tokenizer.chat_template = request.param
    own = detect_tool_format(tokenizer)
    assert (own and own.calls) == (TAGGED if request.param else None)
    roomy = save(
        build_model("qwen3", len(tokenizer), max_position_embeddings=4096), tokenizer, tmp_path_factory.mktemp("tools") / "tiny"
    )
    async with (
        swarm_of(roomy) as swarm,
        swarm_client(swarm.addresses, str(roomy), "ngram") as client,
        served(client, max_new_tokens=300, sampling={"temperature": 0.0}) as gateway,
        gateway.openai() as opened,
    ):
        yield opened


@pytest.fixture
def model() -> str:
    return "tiny"


def tool(name: str, parameters: Any = None, **more: Any) -> Any:
    return {"type": "function", "function": {"name": name, "description": f"It is {name}.", "parameters": parameters, **more}}


COUNT = tool(
    "count_shells",
    {
        "type": "object",
        "properties": {"owner": {"enum": ["mia", "tom"]}, "most": {"type": "integer", "minimum": 0, "maximum": 99}},
        "required": ["owner", "most"],
        "additionalProperties": False,
    },
)
STOP = tool("stop", {"type": "object", "properties": {}, "additionalProperties": False})
ONE_CALL: dict[str, Any] = {
    "tools": [COUNT, STOP],
    "parallel_tool_calls": False,
    "max_tokens": 150,
    "reasoning_effort": "none",
}


def assert_sound(arguments: str) -> None:
    said = json.loads(arguments)
    assert said["owner"] in ("mia", "tom")
    assert 0 <= said["most"] <= 99


@pytest.mark.faults("sessions")
async def test_a_required_or_named_tool_choice_yields_a_valid_call(openai: AsyncOpenAI, model: str) -> None:
    for choice in ("required", {"type": "function", "function": {"name": "count_shells"}}):
        said: Any = await openai.chat.completions.create(model=model, messages=HELLO, tool_choice=choice, **ONE_CALL)
        [called] = said.choices[0].message.tool_calls
        assert said.choices[0].finish_reason == "tool_calls"
        assert said.choices[0].message.content is None
        assert called.id.startswith("call_")
        if called.function.name == "count_shells":
            assert_sound(called.function.arguments)
        else:
            assert (choice, called.function.name, called.function.arguments) == ("required", "stop", "{}")


@pytest.mark.faults("sessions")
async def test_tool_choice_does_not_change_the_prompt_length(openai: AsyncOpenAI, model: str) -> None:
    """A changed prompt would miss the prefix cache."""
    choices: list[Any] = ["auto", "required", {"type": "function", "function": {"name": "stop"}}]
    asked: dict[str, Any] = {"model": model, "messages": HELLO, **ONE_CALL, "max_tokens": 1}
    said = [await openai.chat.completions.create(tool_choice=choice, **asked) for choice in choices]
    assert len({one.usage and one.usage.prompt_tokens for one in said}) == 1


@pytest.mark.faults("sessions")
async def test_allowed_tools_restricts_which_tool_is_called(openai: AsyncOpenAI, model: str) -> None:
    """The prompt still describes every tool."""
    named = [{"type": "function", "function": {"name": "stop"}}]
    choice: Any = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": named}}
    said: Any = await openai.chat.completions.create(model=model, messages=HELLO, tool_choice=choice, **ONE_CALL)
    assert [call.function.name for call in said.choices[0].message.tool_calls] == ["stop"]
    flat: Any = {"type": "allowed_tools", "mode": "required", "tools": [{"type": "function", "name": "stop"}]}
    tools: Any = [{"type": "function", **one["function"]} for one in (COUNT, STOP)]
    response: Any = await openai.responses.create(
        model=model, input=HELLO, tools=tools, tool_choice=flat, reasoning={"effort": "none"}
    )
    assert [item.name for item in response.output] == ["stop"]
    assert response.usage.input_tokens == said.usage.prompt_tokens


@pytest.mark.faults("sessions")
async def test_a_streamed_call_has_one_name_one_id_and_valid_arguments(openai: AsyncOpenAI, model: str) -> None:
    choice: Any = {"type": "function", "function": {"name": "count_shells"}}
    stream: Any = await openai.chat.completions.create(
        model=model, messages=HELLO, tool_choice=choice, stream=True, **ONE_CALL
    )
    chunks = [chunk.choices[0] async for chunk in stream]
    parts = [part for chunk in chunks for part in chunk.delta.tool_calls or ()]
    assert [part.function.name for part in parts if part.function.name] == ["count_shells"]
    assert len({part.id for part in parts if part.id}) == 1
    assert {part.index for part in parts} == {0}
    assert_sound("".join(part.function.arguments or "" for part in parts))
    assert "".join(chunk.delta.content or "" for chunk in chunks) == ""
    assert chunks[-1].finish_reason == "tool_calls"


@pytest.mark.faults("sessions")
async def test_a_call_round_trips_through_the_responses_api(openai: AsyncOpenAI, model: str) -> None:
    tools: Any = [{"type": "function", **COUNT["function"]}]
    asked: dict[str, Any] = {"model": model, "tools": tools, "tool_choice": "required", "reasoning": {"effort": "none"}}
    async with openai.responses.stream(input=HELLO, **asked) as stream:
        kinds = [event.type async for event in stream]
        [called] = (await stream.get_final_response()).output
    assert called.type == "function_call"
    assert_sound(called.arguments)
    assert kinds.count("response.function_call_arguments.done") == 1
    result: Any = {"type": "function_call_output", "call_id": called.call_id, "output": "7"}
    history: Any = [*HELLO, called.model_dump(exclude={"parsed_arguments"}), result]
    said = await openai.responses.create(model=model, input=history, max_output_tokens=4)
    assert said.output_text


def biased(tag: str, bias: int) -> dict[str, Any]:
    """Makes a model write it that would not of its own will."""
    return {"logit_bias": {str(FIRST_TAG + TAGS.index(tag)): bias}}


@pytest.mark.parametrize("openai", [TEMPLATE], indirect=True)
async def test_a_call_that_the_model_starts_unforced_is_parsed(openai: AsyncOpenAI, model: str) -> None:
    said: Any = await openai.chat.completions.create(model=model, messages=HELLO, **ONE_CALL, **biased("<tool_call>", 100))
    [called] = said.choices[0].message.tool_calls
    assert (called.function.name, said.choices[0].finish_reason) in (("stop", "tool_calls"), ("count_shells", "tool_calls"))


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("openai", [TEMPLATE], indirect=True)
async def test_reasoning_is_returned_separately_from_the_content(openai: AsyncOpenAI, model: str) -> None:
    """The template opens the reasoning, and the schema applies only after it."""
    schema = {"type": "json_schema", "json_schema": {"name": "owner", "schema": {"enum": ["mia", "tom"]}}}
    asked: dict[str, Any] = {"model": model, "messages": HELLO, "temperature": 1, "seed": 4, **biased("</think>", 5)}
    for more in ({"extra_body": {"chat_template_kwargs": {"enable_thinking": True}}}, {"reasoning_effort": "high"}):
        said: Any = await openai.chat.completions.create(response_format=schema, **asked, **more)
        message = said.choices[0].message
        assert json.loads(message.content) in ("mia", "tom")
        assert message.reasoning_content
        assert "think>" not in message.reasoning_content
        assert 0 < said.usage.completion_tokens_details.reasoning_tokens < said.usage.completion_tokens
        stream: Any = await openai.chat.completions.create(response_format=schema, stream=True, **asked, **more)
        deltas = [chunk.choices[0].delta async for chunk in stream]
        assert "".join(delta.content or "" for delta in deltas) == message.content
        thoughts = "".join(getattr(delta, "reasoning_content", None) or "" for delta in deltas)
        assert thoughts == message.reasoning_content
    said = await openai.chat.completions.create(response_format=schema, reasoning_effort="none", **asked)
    assert not hasattr(said.choices[0].message, "reasoning_content")
    effort: Any = {"reasoning": {"effort": "high", "max_tokens": -1}, "max_output_tokens": 60}
    response = await openai.responses.create(model=model, input=HELLO, **effort)
    assert response.output[0].type == "reasoning"
    assert response.usage is not None
    assert 0 < response.usage.output_tokens_details.reasoning_tokens <= 60


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("openai", [TEMPLATE], indirect=True)
async def test_the_gateways_token_limit_applies_unless_the_request_sets_one(openai: AsyncOpenAI, model: str) -> None:
    endless: dict[str, Any] = {"model": model, "messages": HELLO, "logit_bias": {"0": -100, str(FIRST_TAG + 1): -100}}
    for more, expected in (({}, 300), ({"max_tokens": 9}, 9)):
        said: Any = await openai.chat.completions.create(**endless, **more)
        assert (said.usage.completion_tokens, said.choices[0].finish_reason) == (expected, "length")


async def test_a_plain_question_is_answered_despite_an_unenforceable_tool(openai: AsyncOpenAI, model: str) -> None:
    """Front ends send their tools with every request, even those whose schemas cannot be enforced."""
    odd = {"type": "object", "properties": {"tags": {"type": "array", "uniqueItems": True}}}
    tools = [tool("a", odd), tool("b"), STOP]
    for stream in (False, True):
        said: Any = await openai.chat.completions.create(
            model=model, messages=HELLO, tools=tools, max_tokens=12, stream=stream
        )
        texts = [chunk.choices[0].delta.content or "" async for chunk in said] if stream else [said.choices[0].message.content]
        assert "".join(texts)


@pytest.mark.faults("sessions")
async def test_a_history_with_calls_is_accepted_with_or_without_tools(openai: AsyncOpenAI, model: str) -> None:
    function = {"name": "count_shells", "arguments": '{"owner": "mia", "most": 9}'}
    call = {"id": "call_1", "type": "function", "function": function}
    for content in ({"content": None}, {}, {"content": ""}):
        messages: Any = [
            *HELLO,
            {"role": "assistant", "tool_calls": [call], **content},
            {"role": "tool", "tool_call_id": "call_1", "content": "7"},
        ]
        for tools in ({"tools": [COUNT]}, {}):
            said: Any = await openai.chat.completions.create(model=model, messages=messages, max_tokens=4, **tools)
            assert said.usage.completion_tokens


async def test_an_unsatisfiable_tool_schema_is_refused_only_in_strict_mode(openai: AsyncOpenAI, model: str) -> None:
    circular = {"$ref": "#/$defs/A", "$defs": {"A": {"$ref": "#/$defs/B"}, "B": {"$ref": "#/$defs/A"}}}
    asked: dict[str, Any] = {"messages": HELLO, "tool_choice": "required", "reasoning_effort": "none", "max_tokens": 150}
    said: Any = await openai.chat.completions.create(model=model, tools=[tool("a", circular)], **asked)
    assert said.choices[0].message.tool_calls[0].function.name == "a"
    with pytest.raises(sdk.BadRequestError, match="the tool a: the schema allows nothing"):
        await openai.chat.completions.create(model=model, tools=[tool("a", circular, strict=True)], **asked)


async def test_an_empty_tool_result_is_accepted_in_every_form(openai: AsyncOpenAI, model: str) -> None:
    function = {"name": "stop", "arguments": "{}"}
    called = {"role": "assistant", "tool_calls": [{"id": "call_1", "type": "function", "function": function}]}
    results: list[dict[str, Any]] = [{"content": ""}, {"content": None}, {}, {"content": []}]
    prompts = set()
    for result in results:
        messages: Any = [*HELLO, called, {"role": "tool", "tool_call_id": "call_1", **result}]
        said = await openai.chat.completions.create(model=model, messages=messages, max_tokens=1)
        prompts.add(said.usage and said.usage.prompt_tokens)
        output = {"output": result["content"]} if "content" in result else {}
        items: Any = [
            *HELLO,
            {"type": "function_call", "call_id": "call_1", **function},
            {"type": "function_call_output", "call_id": "call_1", **output},
        ]
        response = await openai.responses.create(model=model, input=items, max_output_tokens=1)
        prompts.add(response.usage and response.usage.input_tokens)
    assert len(prompts) == 1


@pytest.mark.parametrize(
    ("asked", "param", "why"),
    [
        ({"tools": [STOP, STOP]}, "tools", "two tools 'stop'"),
        ({"tools": [STOP], "tool_choice": {"type": "function", "function": {"name": "go"}}}, "tool_choice", "no tool 'go'"),
        ({"tool_choice": "required"}, "tool_choice", "there are no tools"),
        (
            {"tools": [STOP], "tool_choice": {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": []}}},
            "tool_choice",
            "no tool is allowed",
        ),
        ({"tools": [tool("a", {"not": {"type": "null"}}, strict=True)]}, "tools", "the tool a: .*at #/not"),
        ({"tools": [tool("a b")]}, "tools.0.function.name", "pattern"),
    ],
)
async def test_an_invalid_tool_field_is_refused_by_name(
    openai: AsyncOpenAI, model: str, asked: Any, param: str, why: str
) -> None:
    with pytest.raises(sdk.BadRequestError, match=why) as refused:
        await openai.chat.completions.create(**{"model": model, "messages": HELLO, "max_tokens": 4, **asked})
    assert refused.value.param == param
