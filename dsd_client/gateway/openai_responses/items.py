"""The input items of /v1/responses, and their conversion to chat messages."""

import json
import re
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, Tag, TypeAdapter

from dsd_client.chat.messages import Body, Text, TextOnly, by_type, media_as_notes
from dsd_client.gateway.inference import MAX_TOOLS
from dsd_client.gateway.openai_responses.tools import CUSTOM_INPUT, Tool, function_name

HOSTED_ITEM = r"^([a-z_]+_call|[a-z_]+_output|mcp_[a-z_]+|program)$"
"""Matches the types of the items that hosted tools leave in a conversation."""


class TextItemPart(Body):
    type: Annotated[Literal["input_text", "output_text", "text", "refusal"], TextOnly]
    text: Text = ""
    refusal: Text = ""


class MessageItem(Body):
    type: Literal["message"] = "message"
    id: Text | None = None
    role: Literal["system", "developer", "user", "assistant"]
    content: Text | list[TextItemPart]

    @property
    def text(self) -> str:
        content = self.content
        return content if isinstance(content, str) else "\n".join(part.text or part.refusal for part in content)


class CallItem(Body):
    type: Literal["function_call"]
    id: Text | None = None
    call_id: Text
    name: Text
    namespace: Text | None = None
    arguments: Text = Field(description="JSON.")


class CustomCallItem(Body):
    type: Literal["custom_tool_call"]
    id: Text | None = None
    call_id: Text
    name: Text
    namespace: Text | None = None
    input: Text

    @property
    def arguments(self) -> str:
        return json.dumps({CUSTOM_INPUT: self.input})


class OutputItem(Body):
    type: Literal["function_call_output", "custom_tool_call_output"]
    id: Text | None = None
    call_id: Text
    output: Text | Annotated[list[TextItemPart], BeforeValidator(media_as_notes)] | None = None

    @property
    def text(self) -> str:
        output = self.output or ""
        return output if isinstance(output, str) else "\n".join(part.text for part in output)


class ThoughtPart(Body):
    type: Text
    text: Text


class ReasoningItem(Body):
    type: Literal["reasoning"]
    id: Text | None = None
    content: list[ThoughtPart] | None = None
    summary: list[ThoughtPart] | None = None

    @property
    def text(self) -> str:
        return "\n".join(part.text for part in self.content or self.summary or ())


class ToolsItem(Body):
    """Tools that were added in the course of the conversation."""

    type: Literal["additional_tools", "tool_search_output"]
    id: Text | None = None
    tools: Annotated[list[Tool], Field(max_length=MAX_TOOLS)]


class Reference(Body):
    """A reference to a stored item from an earlier request or response."""

    type: Literal["item_reference"]
    id: Text


_ITEMS: dict[str, type[Body]] = {
    "function_call": CallItem,
    "custom_tool_call": CustomCallItem,
    "function_call_output": OutputItem,
    "custom_tool_call_output": OutputItem,
    "reasoning": ReasoningItem,
    "additional_tools": ToolsItem,
    "tool_search_output": ToolsItem,
    "item_reference": Reference,
}


class HostedItem(Body):
    """A call or result of a hosted tool. Those that the client ran, such as a shell's, have a `call_id` and reach the model."""

    type: str = Field(pattern=HOSTED_ITEM, json_schema_extra={"not": {"enum": list(_ITEMS)}})
    id: Text | None = None
    call_id: Text | None = None
    action: Any = None
    operation: Any = None
    output: Any = None

    @property
    def text(self) -> str:
        parts = media_as_notes(self.output if isinstance(self.output, list) else [self.output or ""])
        texts = (part.get("text", part) if isinstance(part, dict) else part for part in parts)
        return "\n".join(text if isinstance(text, str) else json.dumps(text, ensure_ascii=False) for text in texts)


Item = MessageItem | CallItem | CustomCallItem | OutputItem | ReasoningItem | ToolsItem | HostedItem
InputItem = Annotated[
    Annotated[MessageItem, Tag("MessageItem")]
    | Annotated[CallItem, Tag("CallItem")]
    | Annotated[CustomCallItem, Tag("CustomCallItem")]
    | Annotated[OutputItem, Tag("OutputItem")]
    | Annotated[ReasoningItem, Tag("ReasoningItem")]
    | Annotated[ToolsItem, Tag("ToolsItem")]
    | Annotated[HostedItem, Tag("HostedItem")]
    | Annotated[Reference, Tag("Reference")],
    by_type(lambda kind: _ITEMS.get(kind, HostedItem if re.match(HOSTED_ITEM, kind) else MessageItem)),
]

_OUTPUT = TypeAdapter(list[Item])


def read_items(output: Sequence[dict[str, Any]]) -> Sequence[Item]:
    """Parse a response's output into input items, as if a client had sent them back."""
    return _OUTPUT.validate_python(output)


def as_messages(items: Sequence[Item]) -> list[dict[str, Any]]:
    """Convert items to chat messages, merging an assistant's consecutive reasoning, text and tool calls into one message."""
    messages: list[dict[str, Any]] = []
    for item in items:
        match item:
            case MessageItem() if item.role == "assistant":
                _assistant(messages, "content")["content"] = item.text
            case MessageItem():
                messages.append({"role": item.role, "content": item.text})
            case OutputItem() | HostedItem() if is_result(item):
                messages.append({"role": "tool", "tool_call_id": item.call_id, "content": item.text})
            case CallItem() | CustomCallItem():
                _add_call(messages, item.call_id, function_name(item.name, item.namespace), item.arguments)
            case HostedItem() if item.call_id and item.type.endswith("_call") and item.type != "tool_search_call":
                arguments = json.dumps(item.action or item.operation or {})
                _add_call(messages, item.call_id, item.type.removesuffix("_call"), arguments)
            case ReasoningItem() if item.text:
                _assistant(messages, "reasoning_content", "content", "tool_calls")["reasoning_content"] = item.text
    return messages


def is_result(item: Item) -> bool:
    """Return whether `item` becomes a tool message."""
    return isinstance(item, OutputItem) or (
        isinstance(item, HostedItem) and item.type.endswith("_call_output") and item.call_id is not None
    )


def _add_call(messages: list[dict[str, Any]], call_id: str, name: str, arguments: str) -> None:
    call = {"id": call_id, "function": {"name": name, "arguments": arguments}}
    _assistant(messages).setdefault("tool_calls", []).append(call)


def _assistant(messages: list[dict[str, Any]], *without: str) -> dict[str, Any]:
    """Return the last message if it is the assistant's and has none of the fields `without`; otherwise append a new one."""
    if not (messages and messages[-1]["role"] == "assistant") or any(name in messages[-1] for name in without):
        messages.append({"role": "assistant"})
    return messages[-1]
