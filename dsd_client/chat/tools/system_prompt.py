"""Prompt-based tool calling: describes tools in the system message if the chat template does not render them."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dsd_engine.chat.python_calls import Pythonic
from dsd_engine.chat.tool_formats import TAGGED, CallFormat, NativeToolFormat

Message = Mapping[str, Any]

INTRODUCTION = """You may call these functions. Each line is the JSON description of one:
{tools}
To call one, write nothing but its name and its arguments, in this form:
{form}
{results}Where no function helps, simply answer."""
RESULTS = "The result then comes between <tool_response> and </tool_response>. "


def inline_tools(
    messages: Sequence[Message],
    tools: Sequence[Mapping[str, Any]],
    own: NativeToolFormat | None,
    *,
    calls_as_text: bool = False,
) -> list[dict[str, Any]]:
    """Write the tools, calls and results that the template would leave out into the messages' text. With `calls_as_text` that
    is done for all calls and results."""
    turns = [dict(message) for message in messages]
    if own is None or calls_as_text:
        turns = _joined([_as_text(message, own.calls if own else TAGGED) for message in messages])
    elif own.wants_text:
        turns = [_with_arguments(message, _as_json) for message in turns]
    elif not own.writes:
        turns = [_with_written_calls(message, own.calls) for message in turns]
    elif isinstance(pythonic := own.calls.arguments, Pythonic):
        turns = [_with_arguments(message, lambda arguments: pythonic.for_template(_by_name(arguments))) for message in turns]
    elif own.calls.arguments:
        turns = [_with_arguments(message, _by_name) for message in turns]
    if tools and not (own and own.describes):
        _describe_tools(turns, tools, own)
    return turns


def _describe_tools(turns: list[dict[str, Any]], tools: Sequence[Mapping[str, Any]], own: NativeToolFormat | None) -> None:
    if not (turns and turns[0]["role"] == "system"):
        turns.insert(0, {"role": "system", "content": ""})
    system, functions = turns[0], [tool["function"] for tool in tools]
    if own and own.tools_in_message:
        system["tools"] = json.dumps(functions, ensure_ascii=False)
        return
    lines = "\n".join(json.dumps(function, ensure_ascii=False) for function in functions)
    calls = own.calls if own else TAGGED
    form = calls.example("NAME", {"ARGUMENT": "VALUE"}) if calls.arguments else calls.written("NAME", "ARGUMENTS")
    introduction = INTRODUCTION.format(tools=lines, form=form, results="" if own else RESULTS)
    system["content"] = f"{system['content']}\n\n{introduction}".lstrip("\n")


def _as_text(message: Message, form: CallFormat) -> dict[str, Any]:
    """Rewrite tool calls as text and a tool result as a user message, so that the template needs no tool support."""
    if message["role"] == "tool":
        return {"role": "user", "content": f"<tool_response>\n{message.get('content') or ''}\n</tool_response>"}
    return _with_written_calls(message, form)


def _with_written_calls(message: Message, form: CallFormat) -> dict[str, Any]:
    """Return a copy of `message` with its tool calls written into its content."""
    content = str(message.get("content") or "")
    calls = [_written(call["function"], form) for call in message.get("tool_calls") or ()]
    if calls and form.last:
        calls = [form.first + form.between.join(call[len(form.first) : -len(form.last)] for call in calls) + form.last]
    others = {name: value for name, value in message.items() if name != "tool_calls"}
    return {**others, "content": "\n".join([*([content] if content or not calls else []), *calls])}


def _with_arguments(message: dict[str, Any], form: Callable[[Any], Any]) -> dict[str, Any]:
    calls = [
        {**call, "function": {**call["function"], "arguments": form(call["function"]["arguments"])}}
        for call in message.get("tool_calls") or ()
    ]
    return {**message, "tool_calls": calls} if calls else message


def _written(function: Mapping[str, Any], form: CallFormat) -> str:
    if form.arguments:
        return form.example(function["name"], _by_name(function["arguments"]))
    return form.written(function["name"], _as_json(function["arguments"]))


def _as_json(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def _by_name(arguments: Any) -> Mapping[str, Any]:
    """Return arguments as a mapping, for templates that iterate over them. A truncated call's raw string is wrapped in one."""
    return arguments if isinstance(arguments, Mapping) else {"arguments": arguments}


def _joined(messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Merge consecutive user messages, such as tool results, because many templates require alternating roles."""
    joined: list[dict[str, Any]] = []
    for message in messages:
        if joined and message["role"] == "user" == joined[-1]["role"]:
            joined[-1] = {"role": "user", "content": f"{joined[-1]['content']}\n{message['content']}"}
        else:
            joined.append(message)
    return joined
