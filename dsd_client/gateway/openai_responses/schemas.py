"""Response bodies of /v1/responses."""

from typing import Any, Literal, NotRequired

from typing_extensions import TypedDict


class OutputText(TypedDict):
    type: Literal["output_text", "reasoning_text"]
    text: str


class OutputItem(TypedDict):
    """An output item of /v1/responses: a message, reasoning or a tool call."""

    id: str
    type: Literal["message", "reasoning", "function_call", "custom_tool_call"]
    status: Literal["in_progress", "completed", "incomplete"]
    content: NotRequired[list[OutputText]]
    call_id: NotRequired[str]
    name: NotRequired[str]
    namespace: NotRequired[str]
    arguments: NotRequired[str]
    input: NotRequired[str]


class ResponseUsage(TypedDict):
    input_tokens: int
    output_tokens: int
    total_tokens: int


class ResponseBody(TypedDict):
    id: str
    object: Literal["response"]
    created_at: int
    status: Literal["in_progress", "completed", "incomplete"]
    model: str
    output: list[OutputItem]
    usage: ResponseUsage | None
    dsd: NotRequired[dict[str, Any]]


class ForgottenResponse(TypedDict):
    id: str
    object: Literal["response"]
    deleted: bool


class InputTokens(TypedDict):
    object: Literal["response.input_tokens"]
    input_tokens: int
