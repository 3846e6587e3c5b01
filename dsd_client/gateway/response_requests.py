"""The request body of /v1/responses, and its conversion to a chat request."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, StrictBool, TypeAdapter, model_validator

from dsd_client.chat.messages import Body, InvalidRequest, Text, TextOnly, ToolName
from dsd_client.gateway.requests import MAX_TOOLS, ChatRequest, GenerationFields, JsonSchema, TemplateFields, TokenLimit
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.grammar.schema import Schema

LOGPROBS = "message.output_text.logprobs"


# -- items -----------------------------------------------------------------------------------------------------------------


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
    arguments: Text = Field(description="JSON.")


class OutputItem(Body):
    type: Literal["function_call_output"]
    id: Text | None = None
    call_id: Text
    output: Text | list[TextItemPart] | None = None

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


class Reference(Body):
    """A reference to a stored item from an earlier request or response."""

    type: Literal["item_reference"]
    id: Text


Item = MessageItem | CallItem | OutputItem | ReasoningItem


_ITEMS = TypeAdapter(list[Item])


def read_items(output: Sequence[dict[str, Any]]) -> Sequence[Item]:
    """Parse a response's output into input items, as if a client had sent them back."""
    return _ITEMS.validate_python(output)


def as_messages(items: Sequence[Item]) -> list[dict[str, Any]]:
    """Convert items to chat messages, merging an assistant's consecutive reasoning, text and tool calls into one message."""
    messages: list[dict[str, Any]] = []
    for item in items:
        match item:
            case MessageItem() if item.role == "assistant":
                _assistant(messages, "content")["content"] = item.text
            case MessageItem():
                messages.append({"role": item.role, "content": item.text})
            case OutputItem():
                messages.append({"role": "tool", "tool_call_id": item.call_id, "content": item.text})
            case CallItem():
                call = {"id": item.call_id, "function": {"name": item.name, "arguments": item.arguments}}
                _assistant(messages).setdefault("tool_calls", []).append(call)
            case ReasoningItem() if item.text:
                _assistant(messages, "reasoning_content", "content", "tool_calls")["reasoning_content"] = item.text
    return messages


def _assistant(messages: list[dict[str, Any]], *without: str) -> dict[str, Any]:
    """Return the last message if it is the assistant's and has none of the fields `without`; otherwise append a new one."""
    if not (messages and messages[-1]["role"] == "assistant") or any(name in messages[-1] for name in without):
        messages.append({"role": "assistant"})
    return messages[-1]


# -- the request -----------------------------------------------------------------------------------------------------------


class FlatTool(Body):
    type: Literal["function"]
    name: ToolName
    description: Text | None = None
    parameters: dict[str, Any] | None = Field(None, description="A JSON schema.")
    strict: StrictBool | None = Field(None, description="Reject a schema that cannot be enforced.")


class FlatNamedTool(Body):
    type: Literal["function"]
    name: ToolName


class FlatAllowedTools(Body):
    type: Literal["allowed_tools"]
    mode: Literal["auto", "required"]
    tools: Annotated[list[FlatNamedTool], Field(max_length=MAX_TOOLS)]


class TextFormat(JsonSchema):
    type: Literal["text", "json_object", "json_schema"]

    @model_validator(mode="after")
    def _require_a_schema(self) -> "TextFormat":
        if self.type == "json_schema" and self.definition is None:
            raise ValueError("a format of type json_schema needs a schema")
        return self


class TextOptions(Body):
    format: TextFormat | None = None


class ResponseRequest(GenerationFields, TemplateFields):
    input: Text | list[Item | Reference] = Field(default_factory=list)
    instructions: Text | None = None
    previous_response_id: Text | None = Field(None, description="Response to continue; `input` holds only the new items.")
    store: StrictBool | None = Field(None, description="Whether to store the response for an hour. Defaults to true.")
    tools: Annotated[list[FlatTool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["none", "auto", "required"] | FlatNamedTool | FlatAllowedTools | None = None
    parallel_tool_calls: StrictBool | None = None
    text: TextOptions | None = None
    max_output_tokens: TokenLimit | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    metadata: dict[Text, Text] | None = None
    include: list[Text] | None = Field(None, description=f"{LOGPROBS} adds log-probabilities; other values are ignored.")
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    stream: StrictBool | None = None

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {
        **GenerationFields.unsupported,
        "background": (False,),
        "conversation": (),
        "prompt": (),
    }

    def _schemas(self) -> dict[str, Schema]:
        form = self.text.format if self.text else None
        wanted = form.definition if form and form.type != "text" else None
        return ({} if wanted is None else {"text.format": wanted}) | super()._schemas()

    @property
    def best_tokens(self) -> int | None:
        """Number of top log-probabilities to report per token, or None if log-probabilities were not requested."""
        return self.top_logprobs or 0 if self.top_logprobs or LOGPROBS in (self.include or ()) else None

    @property
    def items(self) -> Sequence[Item | Reference]:
        return [MessageItem(role="user", content=self.input)] if isinstance(self.input, str) else self.input

    def as_chat(self, items: Sequence[Item]) -> ChatRequest:
        """Return the equivalent chat request for the whole conversation `items`. Raises InvalidRequest if it is empty."""
        messages = as_messages(items)
        if not messages:
            raise InvalidRequest("there is nothing to answer; send some input", "input")
        if self.instructions:
            # Many templates take a single system message.
            has_system = messages[0]["role"] in ("system", "developer")
            system_text = f"\n\n{messages.pop(0)['content']}" if has_system else ""
            messages.insert(0, {"role": "developer", "content": f"{self.instructions}{system_text}"})
        form = self.text.format if self.text else None
        fields = {
            **{name: getattr(self, name) for name in GenerationFields.model_fields | TemplateFields.model_fields},
            "messages": messages,
            "tools": [{"type": "function", "function": tool.model_dump(exclude={"type"})} for tool in self.tools or ()],
            "tool_choice": self._tool_choice,
            "parallel_tool_calls": self.parallel_tool_calls,
            "response_format": form and {"type": form.type, "json_schema": form.model_dump(by_alias=True, exclude={"type"})},
            "max_completion_tokens": self.max_output_tokens or self.max_completion_tokens,
            "logprobs": self.best_tokens is not None,
            "top_logprobs": self.best_tokens,
        }
        return ChatRequest.model_validate(fields)

    @property
    def _tool_choice(self) -> Any:
        match self.tool_choice:
            case FlatNamedTool(name=name):
                return {"type": "function", "function": {"name": name}}
            case FlatAllowedTools(mode=mode, tools=tools):
                named = [{"type": "function", "function": {"name": tool.name}} for tool in tools]
                return {"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": named}}
            case choice:
                return choice

    def name_of(self, param: str | None) -> str | None:
        """Translate the name of a chat request field to its /v1/responses equivalent."""
        field = (param or "").partition(".")[0]
        return {"messages": "input", "response_format": "text.format"}.get(field, param)
