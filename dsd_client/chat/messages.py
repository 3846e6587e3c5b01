"""Chat messages and tool definitions, with the field names of OpenAI's API."""

import json
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Discriminator,
    Field,
    StrictBool,
    Tag,
    ValidationInfo,
    field_validator,
)
from pydantic_core import PydanticCustomError

from dsd_core.errors import UsageError


class InvalidRequest(UsageError):
    """A request was rejected because of the field named by `param`."""

    def __init__(self, message: str, param: str | None) -> None:
        super().__init__(message)
        self.param = param


def _reject_surrogates(text: str) -> str:
    """Reject lone surrogates, which JSON can express but no tokenizer accepts."""
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        raise ValueError("a lone surrogate is not valid Unicode")
    return text


Text = Annotated[str, Field(strict=True), AfterValidator(_reject_surrogates)]
ToolName = Annotated[str, Field(strict=True, pattern=r"^[a-zA-Z0-9_.-]{1,128}$")]


IMAGES = frozenset({"image", "image_url", "input_image", "computer_screenshot"})
MEDIA = IMAGES | {"input_audio", "video_url", "file", "input_file", "document"}
"""The multimodal content part types of OpenAI's and Anthropic's APIs, none of which is supported."""


class Body(BaseModel):
    """The base of request bodies. Validation is strict: a string is never coerced to a number."""

    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False, extra="ignore")


def by_type(choose: Callable[[str], type[Body]]) -> Discriminator:
    """Select a union's member by an object's `type`, so that validation errors refer to that member alone.

    `choose` gets "" for an object without one. Each member must be tagged with its class name.
    """

    def member(value: Any) -> str:
        kind = value.get("type") if isinstance(value, dict) else getattr(value, "type", None)
        return choose(kind if isinstance(kind, str) else "").__name__

    return Discriminator(member)


# -- messages ------------------------------------------------------------------------------------------------------------


def _reject_media(kind: Any) -> Any:
    if isinstance(kind, str) and kind in MEDIA:
        raise PydanticCustomError("medium", "{kind} is not supported; send text only", {"kind": kind})
    return kind


TextOnly = BeforeValidator(_reject_media)
"""Validates a content part's type, so that the error for an image or other media names the unsupported type."""


def media_as_notes(parts: Any) -> Any:
    """Replace the media in a tool's result by notes. A refusal would end the session: an agent cannot edit its history."""

    def noted(part: Any) -> Any:
        kind = part.get("type") if isinstance(part, dict) else None
        if not isinstance(kind, str) or kind not in MEDIA:
            return part
        what = "an image" if kind in IMAGES else "a file"
        return {"type": "text", "text": f"[The tool returned {what}, which cannot be shown: this model reads only text.]"}

    return [noted(part) for part in parts] if isinstance(parts, list) else parts


class TextPart(Body):
    type: Annotated[Literal["text"], TextOnly]
    text: Text


class RefusalPart(Body):
    """A content part that holds an assistant's refusal."""

    type: Literal["refusal"]
    refusal: Text

    @property
    def text(self) -> str:
        return self.refusal


Part = Annotated[
    Annotated[TextPart, Tag("TextPart")] | Annotated[RefusalPart, Tag("RefusalPart")],
    by_type(lambda kind: RefusalPart if kind == "refusal" else TextPart),
]


class CalledFunction(Body):
    name: Text
    arguments: Text = Field(description="JSON.")


class ToolCall(Body):
    id: Text
    type: Literal["function"] = "function"
    function: CalledFunction


class Message(Body):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    tool_calls: list[ToolCall] | None = None
    tool_call_id: Text | None = None
    reasoning_content: Text | None = Field(None, description="DSD extension. The assistant's reasoning.")
    reasoning: Text | None = Field(None, description="DSD extension. An alias of reasoning_content.")
    name: Text | None = Field(None, description="The speaker, for templates that show it.")
    refusal: Text | None = Field(None, description="The assistant's refusal message.")
    content: Text | list[Part] | None = Field(
        None, validate_default=True, description="Required, except in assistant and tool messages."
    )

    @field_validator("content", mode="before")
    @classmethod
    def _note_a_tools_media(cls, content: Any, others: ValidationInfo) -> Any:
        return media_as_notes(content) if others.data.get("role") == "tool" else content

    @field_validator("content")
    @classmethod
    def _require_content(cls, content: Any, others: ValidationInfo) -> Any:
        if content is None and others.data.get("role") not in ("assistant", "tool"):
            raise PydanticCustomError("missing", "Field required")
        return content

    @property
    def text(self) -> str:
        content = self.content or self.refusal or ""
        return content if isinstance(content, str) else "\n".join(part.text for part in content)


def to_template_messages(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Convert messages to the dicts that chat templates take. Raises InvalidRequest for a tool result without a call."""
    called = set[str]()
    converted = []
    for place, message in enumerate(messages):
        if message.role == "tool" and message.tool_call_id not in called:
            param = f"messages.{place}.tool_call_id"
            raise InvalidRequest("a tool result matches no earlier tool call; send the call too", param)
        called |= {call.id for call in message.tool_calls or ()}
        converted.append(_message(message))
    return converted


def _message(message: Message) -> dict[str, Any]:
    """Convert one message for a chat template, mapping OpenAI's `developer` role to `system`."""
    converted: dict[str, Any] = {"role": "system" if message.role == "developer" else message.role, "content": message.text}
    if message.tool_calls:
        converted["tool_calls"] = [_call(call) for call in message.tool_calls]
    if message.tool_call_id is not None:
        converted["tool_call_id"] = message.tool_call_id
    if message.name:
        converted["name"] = message.name
    if reasoning := message.reasoning_content or message.reasoning:
        converted["reasoning_content"] = reasoning
    return converted


def _call(call: ToolCall) -> dict[str, Any]:
    function = {"name": call.function.name, "arguments": _read(call.function.arguments)}
    return {"id": call.id, "type": "function", "function": function}


def _read(arguments: str) -> Any:
    """Parse a call's JSON arguments, since templates serialise them again. Truncated JSON stays a string."""
    try:
        return json.loads(arguments or "{}")
    except (ValueError, RecursionError):
        return arguments


# -- tools ---------------------------------------------------------------------------------------------------------------


class Function(Body):
    name: ToolName
    description: Text | None = None
    parameters: dict[str, Any] | None = Field(None, description="A JSON schema.")
    strict: StrictBool | None = Field(None, description="Reject a schema that cannot be fully enforced.")


class FunctionTool(Body):
    type: Literal["function"]
    function: Function

    @property
    def as_templates_read_it(self) -> dict[str, Any]:
        converted = self.function.model_dump(exclude_none=True, exclude={"strict"})
        return {"type": "function", "function": {"parameters": {"type": "object", "properties": {}}, **converted}}
