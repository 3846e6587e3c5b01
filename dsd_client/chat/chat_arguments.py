"""Reads the messages, tools and tool choice of the SDK's chats. What does not fit raises UsageError."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeAlias

from pydantic import TypeAdapter, ValidationError

from dsd_client.chat.messages import FunctionTool, Message
from dsd_client.chat.request import ToolChoice
from dsd_client.chat.tools.functions import PythonTool, tool_name
from dsd_client.processing.message_types import MessageObject
from dsd_core.errors import UsageError

ChatMessage: TypeAlias = Mapping[str, Any] | MessageObject
Tool: TypeAlias = Mapping[str, Any] | Callable[..., Any]

_MESSAGES, _TOOLS = TypeAdapter(list[Message]), TypeAdapter(list[FunctionTool])


def message_dicts(messages: str | Iterable[ChatMessage]) -> list[Any]:
    """Return a string as a user's message, and message objects as dicts. `read_messages` checks their fields."""
    if isinstance(messages, str):
        return [{"role": "user", "content": messages}]
    listed = _listed(messages, "messages", '[{"role": "user", "content": "..."}], or a string')
    return [each.model_dump(exclude_none=True) if hasattr(each, "model_dump") else each for each in listed]


def read_messages(messages: Iterable[ChatMessage]) -> list[Message]:
    read: list[Message] = _validated(_MESSAGES, message_dicts(messages), "messages")
    return read


def read_tools(tools: Iterable[Tool] | None, tool_choice: str | Tool | None) -> tuple[ToolChoice, dict[str, PythonTool]]:
    """Return the tools with the choice among them, and those that are Python functions by their names."""
    listed = [PythonTool(each) if callable(each) else each for each in _listed(tools or (), "tools", "[function]")]
    functions = {each.name: each for each in listed if isinstance(each, PythonTool)}
    defined = _validated(_TOOLS, [each.definition if isinstance(each, PythonTool) else each for each in listed], "tools")
    match tool_choice:
        case None | str():
            return ToolChoice.of(defined, tool_choice), functions
        case {"type": "allowed_tools", **rest}:
            match rest.get("allowed_tools", rest):
                case {"mode": "auto" | "required" as mode, "tools": [*allowed]}:
                    return ToolChoice.of(defined, mode).only([_name_of(each) for each in allowed]), functions
    return ToolChoice.of(defined, "required").only([_name_of(tool_choice)]), functions


def _name_of(tool: Any) -> str:
    """Return the name of a chosen tool: a function, or an object of OpenAI's Chat Completions or Responses."""
    match tool:
        case {"type": "function", "function": {"name": str(name)}} | {"type": "function", "name": str(name)}:
            return name
        case _ if callable(tool):
            return tool_name(tool)
    forms = '"auto", "none", "required", a name, a function, or {"type": "function", "function": {"name": ...}}'
    raise UsageError("tool_choice names no tool", f"it must be {forms}")


def _listed(given: Any, name: str, example: str) -> list[Any]:
    if isinstance(given, str | bytes | Mapping) or not isinstance(given, Iterable):
        raise UsageError(f"{name} is of type {type(given).__name__}", f"it must be a list, such as {example}")
    return list(given)


def _validated(adapter: TypeAdapter[Any], given: list[Any], name: str) -> Any:
    try:
        return adapter.validate_python(given)
    except ValidationError as error:
        first = error.errors(include_input=False, include_url=False)[0]
        place = ".".join(map(str, (name, *first["loc"])))
        raise UsageError(f"{place}: {first['msg']}", f"write {name} as OpenAI's API takes them") from None
