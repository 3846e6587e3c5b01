"""The SDK's types for messages and tools, in OpenAI's format. Type checkers and pydantic both read them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Never, NotRequired, Protocol, TypeAlias

from typing_extensions import TypedDict  # pydantic refuses that of `typing` before Python 3.12.


class TextPart(TypedDict):
    type: Literal["text"]
    text: str


class ImageUrl(TypedDict):
    url: str
    detail: NotRequired[str]


class ImagePart(TypedDict):
    type: Literal["image_url"]
    image_url: ImageUrl


class FileData(TypedDict):
    file_data: str
    filename: NotRequired[str]


class FilePart(TypedDict):
    type: Literal["file"]
    file: FileData


ContentPart: TypeAlias = TextPart | ImagePart | FilePart


class CalledFunction(TypedDict):
    name: str
    arguments: str


class ToolCall(TypedDict):
    id: str
    type: Literal["function"]
    function: CalledFunction


class Message(TypedDict):
    """One message of a chat. Only an assistant's or a tool's may lack `content`."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: NotRequired[str | list[ContentPart] | None]
    name: NotRequired[str | None]
    reasoning_content: NotRequired[str | None]
    tool_calls: NotRequired[list[ToolCall] | None]
    tool_call_id: NotRequired[str | None]


class FunctionDefinition(TypedDict):
    name: str
    description: NotRequired[str]
    parameters: NotRequired[dict[str, Any]]
    strict: NotRequired[bool]


class ToolDefinition(TypedDict):
    """A tool that is only described, and that the caller runs."""

    type: Literal["function"]
    function: FunctionDefinition


class MessageObject(Protocol):
    """A message as a pydantic model, such as those that OpenAI's client returns."""

    def model_dump(self, *, exclude_none: bool) -> dict[str, Any]: ...


UntypedDict: TypeAlias = Mapping[str, Never]
"""Admits a `dict[str, Any]`, such as parsed JSON. Unlike `Mapping[str, Any]`, it admits no literal with a misspelt key."""
Messages: TypeAlias = str | Sequence[Message | MessageObject | UntypedDict]
"""A user's message as a string, or several messages."""
Tool: TypeAlias = Callable[..., Any] | ToolDefinition | UntypedDict
