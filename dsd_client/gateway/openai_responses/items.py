"""The input items of /v1/responses, and their conversion to chat messages."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, Tag, TypeAdapter, field_validator

from dsd_client.chat.documents.parts import document_in
from dsd_client.chat.messages import CUSTOM_INPUT, MISPLACED, Body, ForeignPart, MessageBody, Text, by_type, other_than, text_of
from dsd_client.gateway.openai.fields import Reasoning
from dsd_client.gateway.openai_responses.text_options import TextOptions
from dsd_client.gateway.openai_responses.tools import Tool, function_name
from dsd_client.gateway.protocol.content import Content, content_of
from dsd_client.gateway.protocol.inference import MAX_TOOLS
from dsd_client.gateway.protocol.unsupported import refusal
from dsd_client.processing.images.files import DROPPED
from dsd_client.processing.images.parts import image_in


class TextItemPart(ForeignPart):
    """A part of a message: text, a refusal, or media."""

    type: Text = "input_text"
    text: Text | None = None
    refusal: Text | None = None

    def shown(self, *, is_result: bool = False) -> str | None:
        return super().shown(is_result=is_result) or self.refusal


class MessageItem(MessageBody):
    type: Literal["message"] = "message"
    id: Text | None = None
    role: Literal["system", "developer", "user", "assistant"]
    content: Text | list[TextItemPart] | None

    @property
    def text(self) -> str:
        return text_of(self.content, image_reason="" if self.role == "user" else MISPLACED)


class CallItem(Body):
    type: Literal["function_call"]
    id: Text | None = None
    call_id: Text
    name: Text
    namespace: Text | None = None
    arguments: Any = Field(None, description="JSON, in a string or as it is.")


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


def _read_output(output: Any) -> str | list[TextItemPart]:
    """Return a tool's output as text, or as parts if it has images or files. Other media become notes, and the rest JSON."""
    parts = []
    given: list[Any] = output if isinstance(output, list) else ["" if output is None else output]
    for part in given:
        is_typed = isinstance(part, dict) and isinstance(part.get("type"), str)
        if is_typed and (url := image_in(part)) is not None:
            parts.append(TextItemPart(type="input_image", image_url=url))
        elif is_typed and (file := document_in(part)):
            parts.append(TextItemPart(type="input_file").model_copy(update={"document": file}))
        else:
            shown = ForeignPart.model_validate(part).shown(is_result=True) if is_typed else part
            parts.append(TextItemPart(text=shown if isinstance(shown, str) else json.dumps(part, ensure_ascii=False)))
    has_media = any(part.image is not None or part.document for part in parts)
    return parts if has_media else "\n".join(part.text or "" for part in parts)


ToolOutput = Annotated[Any, AfterValidator(_read_output), Field(description="Text, content parts, or any other JSON.")]
"""A tool's output. It is converted at once, so that a stored response holds no media that the model cannot read."""


class OutputItem(Body):
    type: Literal["function_call_output", "custom_tool_call_output"]
    id: Text | None = None
    call_id: Text | None = None
    output: ToolOutput = ""


class ThoughtPart(Body):
    type: Text
    text: Text = ""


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


class ConfigurationItem(Body):
    """Settings that replace those of the request and of earlier such items."""

    type: Literal["configuration_update"]
    id: Text | None = None
    reasoning: Reasoning | None = None
    text: TextOptions | None = None


class Reference(Body):
    """A reference to a stored item from an earlier request or response."""

    type: Literal["item_reference"]
    id: Text


_ITEMS: dict[str, type[Body]] = {
    "message": MessageItem,
    "function_call": CallItem,
    "custom_tool_call": CustomCallItem,
    "function_call_output": OutputItem,
    "custom_tool_call_output": OutputItem,
    "reasoning": ReasoningItem,
    "additional_tools": ToolsItem,
    "tool_search_output": ToolsItem,
    "configuration_update": ConfigurationItem,
    "item_reference": Reference,
}


class HostedItem(Body):
    """Any other item, such as a hosted tool's call or an encrypted compaction.

    It is skipped, unless it is a call or result with a `call_id`: the client ran those, such as a shell's.
    """

    type: Text = other_than(*_ITEMS)
    id: Text | None = None
    call_id: Text | None = None
    action: Any = None
    operation: Any = None
    output: ToolOutput = ""

    @field_validator("type")
    @classmethod
    def _refuse_to_compact(cls, kind: str) -> str:
        if kind == "compaction_trigger":
            raise refusal("input", "has a compaction_trigger, which is not supported here; ask the model for a summary instead")
        return kind


Item = MessageItem | CallItem | CustomCallItem | OutputItem | ReasoningItem | ToolsItem | ConfigurationItem | HostedItem
InputItem = Annotated[
    Annotated[MessageItem, Tag("MessageItem")]
    | Annotated[CallItem, Tag("CallItem")]
    | Annotated[CustomCallItem, Tag("CustomCallItem")]
    | Annotated[OutputItem, Tag("OutputItem")]
    | Annotated[ReasoningItem, Tag("ReasoningItem")]
    | Annotated[ToolsItem, Tag("ToolsItem")]
    | Annotated[ConfigurationItem, Tag("ConfigurationItem")]
    | Annotated[HostedItem, Tag("HostedItem")]
    | Annotated[Reference, Tag("Reference")],
    by_type(lambda kind: _ITEMS.get(kind or "message", HostedItem)),
]

_OUTPUT = TypeAdapter(list[Item])


def read_items(output: Sequence[dict[str, Any]]) -> Sequence[Item]:
    """Parse a response's output into input items, as if a client had sent them back."""
    return _OUTPUT.validate_python(output)


def media_of(item: Item) -> list[str]:
    """Return the data of an item's images and files."""
    parts = getattr(item, _parts_field(item), None)
    media = [part.document.data if part.document else part.image for part in parts] if isinstance(parts, list) else []
    return [data for data in media if data and data != DROPPED]


def without_media(item: Item) -> Item:
    """Return an item that has images or files without their data. The model then gets a note for each."""
    field = _parts_field(item)
    return item.model_copy(update={field: [_without_data(part) for part in getattr(item, field)]})


def _without_data(part: TextItemPart) -> TextItemPart:
    if part.document:
        return part.model_copy(update={"document": replace(part.document, data=DROPPED)})
    return part.model_copy(update={"image_url": DROPPED}) if part.image else part


def _parts_field(item: Item) -> str:
    return "content" if isinstance(item, MessageItem) else "output"


def as_messages(items: Sequence[Item]) -> list[dict[str, Any]]:
    """Convert items to chat messages, merging an assistant's consecutive reasoning, text and tool calls into one message."""
    messages: list[dict[str, Any]] = []
    for item in items:
        match item:
            case MessageItem() if item.role == "assistant":
                _assistant(messages, "content")["content"] = item.text
            case MessageItem():
                content: Content = content_of(item.content) if item.role == "user" else item.text
                messages.append({"role": item.role, "content": content})
            case OutputItem() | HostedItem() if _is_result(item):
                content = content_of(item.output, is_result=True)
                messages.append({"role": "tool", "tool_call_id": item.call_id, "content": content})
            case CallItem() | CustomCallItem():
                _add_call(messages, item.call_id, function_name(item.name, item.namespace), item.arguments)
            case HostedItem() if item.call_id and item.type.endswith("_call") and item.type != "tool_search_call":
                _add_call(messages, item.call_id, item.type.removesuffix("_call"), item.action or item.operation)
            case ReasoningItem() if item.text:
                _assistant(messages, "reasoning_content", "content", "tool_calls")["reasoning_content"] = item.text
    return messages


def _is_result(item: Item) -> bool:
    """Return whether `item` becomes a tool message."""
    return isinstance(item, OutputItem) or (
        isinstance(item, HostedItem) and item.type.endswith("_call_output") and item.call_id is not None
    )


def _add_call(messages: list[dict[str, Any]], call_id: str, name: str, arguments: Any) -> None:
    call = {"id": call_id, "function": {"name": name, "arguments": arguments}}
    _assistant(messages).setdefault("tool_calls", []).append(call)


def _assistant(messages: list[dict[str, Any]], *without: str) -> dict[str, Any]:
    """Return the last message if it is the assistant's and has none of the fields `without`; otherwise append a new one."""
    if not (messages and messages[-1]["role"] == "assistant") or any(name in messages[-1] for name in without):
        messages.append({"role": "assistant"})
    return messages[-1]
